"""Checks that run when embedding tables are registered."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ps.config import RunConfig
from ps.config.conflict_features import TABLES, WEIGHT_DECAY
from ps.config.conflicts import check_conflicts
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.tables.id_hashing import export_names


def check_tables(config: RunConfig, options: Mapping[str, Options], tables: Iterable[str]) -> None:
    """Raise ConfigError if a table conflicts with the run. `config` must include the effective optimizer."""
    settings = config.settings()
    for name in tables:
        decay = options[name].weight_decay or settings.optimizer.weight_decay
        check_conflicts({TABLES: True, WEIGHT_DECAY: decay}, settings, prefix=f"table {name!r}")


def check_names(names: Iterable[str], tables: Iterable[str]) -> None:
    """Raise ConfigError if a parameter name collides with a name under which a table is saved."""
    known = set(names)
    for table in tables:
        for saved_name in export_names(table):
            if saved_name in known:
                raise ConfigError(
                    f"parameter {saved_name!r}: --save uses this name for the table {table!r}. Rename the parameter."
                )
