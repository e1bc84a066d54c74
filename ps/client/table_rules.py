"""In which runs tables come out as dense parameters would: the others are refused by name, before anything starts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ps.config import RunConfig
from ps.config.conflicts import check_conflicts
from ps.config.features import TABLES, WEIGHT_DECAY
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.tables.keys import names_in_files


def check_tables(config: RunConfig, options: Mapping[str, Options], tables: Iterable[str]) -> None:
    """config: with the optimizer in force. Raises: ConfigError naming a table, what was expected, what came."""
    settings = config.settings()
    for name in tables:
        decay = options[name].weight_decay or settings.optimizer.weight_decay
        check_conflicts({TABLES: True, WEIGHT_DECAY: decay}, settings, prefix=f"table {name!r}")


def check_names(names: Iterable[str], tables: Iterable[str]) -> None:
    """names: of all parameters. Raises: ConfigError where one has the name that a part of a table has in files."""
    known = set(names)
    for table in tables:
        for part in names_in_files(table):
            if part in known:
                raise ConfigError(f"parameter {part!r}: expected another name: --save writes the table {table!r} there")
