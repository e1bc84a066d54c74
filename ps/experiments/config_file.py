"""Schema and validation of TOML experiment files."""

from __future__ import annotations

import math
import re
import tomllib
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, field_validator, model_validator

from ps.config import ALIASES, FLAG_OPTIONS
from ps.errors import ConfigError
from ps.launch.config_file import format_toml_error, format_unknown_key, read_text
from ps.plugins import format_validation_error

World = Literal["virtual", "processes", "netlab"]
Launch = Literal["ps", "ranks"]
Setting = str | int | float | bool
Best = Literal["max", "min"]
TCP_PAYLOAD_FRACTION = 1448 / 1514  # TCP payload as a fraction of a full Ethernet frame
Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]


def _reject_duplicates(values: list[Any]) -> list[Any]:
    duplicate = next((value for index, value in enumerate(values) if value in values[:index]), None)
    if duplicate is not None:
        raise ValueError(f"expected each value once, got {duplicate!r} twice")
    return values


Seeds = Annotated[
    list[Annotated[int, Field(ge=0, lt=1 << 63)]], Field(min_length=1), AfterValidator(_reject_duplicates)
]
GridValues = Annotated[list[Setting], Field(min_length=1), AfterValidator(_reject_duplicates)]
_WORLD = re.compile(r"""(?m)^(\s*world\s*=\s*)("\w*"|'\w*')""")


class Section(BaseModel):
    """Base class for the TOML tables of an experiment file. Unknown keys are rejected."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)


class Link(Section):
    """The bandwidth and latency of a host's network link, equal in both directions."""

    rate_mbit: Positive | None = None  # 10^6 bits per second; None means unlimited
    delay_ms: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0  # one way, between two hosts

    @property
    def bytes_per_s(self) -> float:
        """The TCP payload throughput in bytes per second, or infinity if the link is unlimited."""
        return math.inf if self.rate_mbit is None else self.rate_mbit * 1e6 / 8 * TCP_PAYLOAD_FRACTION

    @property
    def delay_s(self) -> float:
        """This host's half of the one-way delay, in seconds. A path's delay is the sum over its two ends."""
        return self.delay_ms / 2e3


class Links(Link):
    """The default network link, with per-host overrides in `hosts`.

    Hosts are named h1, h2, ...: one per worker, then one per server. With `servers = "colocated"`, server i shares the
    host of worker i.
    """

    hosts: dict[Annotated[str, Field(pattern=r"^h[1-9]\d*$")], Link] = {}

    def of(self, host: str) -> Link:
        """Return the link of a host such as "h3", using the defaults for fields that it does not override."""
        override, default = self.hosts.get(host, Link()), Link(rate_mbit=self.rate_mbit, delay_ms=self.delay_ms)
        return default.model_copy(update={name: getattr(override, name) for name in override.model_fields_set})

    def filled(self) -> Links:
        """Return a copy in which every per-host entry has its defaults filled in."""
        hosts = {host: self.of(host) for host in self.hosts}
        return Links(rate_mbit=self.rate_mbit, delay_ms=self.delay_ms, hosts=hosts)


class Fault(Section):
    """A fault that is injected once every worker has completed `clock` clocks.

    `kill` kills a worker or server. `cut` disconnects it (under netlab, its whole host) for `seconds`.
    """

    clock: Annotated[int, Field(ge=0)]
    kill: Annotated[str, Field(pattern=r"^(worker|server):\d+$")] | None = None
    cut: Annotated[str, Field(pattern=r"^(worker|server):\d+$")] | None = None
    seconds: Positive | None = None  # duration of a cut

    @property
    def killed(self) -> str:
        """The name of the process to kill, such as "worker 1", or "" for a network partition."""
        return (self.kill or "").replace(":", " ")

    @property
    def words(self) -> str:
        """A description of the fault, such as "kill worker:1 at clock 30"."""
        action = f"kill {self.kill}" if self.cut is None else f"cut {self.cut} for {self.seconds:g} s"
        return f"{action} at clock {self.clock}"

    @model_validator(mode="after")
    def _check_action(self) -> Fault:
        if (self.kill is None) == (self.cut is None):
            raise ValueError("faults: Specify exactly one of kill = PEER and cut = PEER.")
        if (self.cut is None) != (self.seconds is None):
            raise ValueError("faults: seconds is required with cut and not allowed with kill.")
        return self


class Tune(Section):
    """A hyperparameter search: each arm picks the point of a shared grid with the best validation metric."""

    metric: str
    best: Best
    seeds: Seeds = [101]
    grid: Annotated[dict[str, GridValues], Field(min_length=1)]
    stop_after: str | None = None  # overrides the experiment's value for tuning runs
    stop_when: str | None = None
    world: World | None = None  # execution mode for tuning runs; arms with launch = "ranks" are never simulated
    at: dict[str, Setting] = {}  # arms that differ only in these grid settings are tuned once, at these values


class Report(Section):
    """The logged metric to report, whether to maximize or minimize it, and an optional target value."""

    metric: str
    best: Best
    target: float | None = None


class Arm(BaseModel):
    """A named training configuration to compare. Any extra key is a setting."""

    model_config = ConfigDict(frozen=True, extra="allow", strict=True)
    __pydantic_extra__: dict[str, Setting]

    name: str
    script: str | None = None
    args: list[str] | None = None
    launch: Launch = "ps"  # "ranks" starts `workers` torch.distributed processes instead of a ps cluster

    @property
    def settings(self) -> dict[str, Setting]:
        """The arm's settings: all keys other than the declared fields."""
        return dict(self.__pydantic_extra__ or {})


class Experiment(Section):
    """A complete experiment file. Paths are relative to the file's folder."""

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", max_length=100)]
    description: str = ""
    script: str
    args: list[str] = []  # {name} is replaced by the setting of that name
    world: World = "virtual"
    seeds: Seeds = [0]
    timeout_s: Positive = 3600.0  # wall-clock limit per cell
    run: dict[str, Any] = {}  # `psctl run` options; may contain {name} placeholders
    stop_after: str | None = None
    stop_when: str | None = None
    patience: str | None = None
    max_restarts: Annotated[int, Field(ge=0)] = 0  # per worker
    links: Links = Links()
    faults: list[Fault] = []
    grid: dict[str, GridValues] = {}
    compare: list[Arm] = []
    exclude: list[str] = []  # glob patterns of arm names that are left out
    tune: Tune | None = None
    report: Report

    @field_validator("run")
    @classmethod
    def _resolve_aliases(cls, run: dict[str, Any]) -> dict[str, Any]:
        for alias, field in ALIASES.items():
            if alias in run and field in run:
                raise ValueError(f"{alias} and {field} are the same option. Set only one of them.")
        return {ALIASES.get(name, name): value for name, value in run.items()}

    @model_validator(mode="after")
    def _check_settings(self) -> Experiment:
        for name in self.run:
            if name == "seed" or name not in (*FLAG_OPTIONS, "parameters"):
                if name == "seed":
                    raise ValueError("run.seed: Use the top-level `seeds` list instead.")
                known = [option for option in FLAG_OPTIONS if option != "seed"]
                raise ValueError(format_unknown_key(("run", name), known, Experiment.model_fields, "option"))
        if self.tune is not None and (overlap := set(self.tune.seeds) & set(self.seeds)):
            raise ValueError(f"tune.seeds: Seed {min(overlap)} is also in `seeds`. Tune with separate seeds.")
        if self.tune is not None and self.tune.metric == self.report.metric:
            raise ValueError(f"tune.metric: {self.tune.metric} is also report.metric. Tune on a validation metric.")
        tuned = self.tune.grid if self.tune is not None else {}
        names_by_section = {"grid": list(self.grid), "tune.grid": list(tuned)}
        for section, names in (
            names_by_section | {f"compare: {arm.name}": list(arm.settings) for arm in self.compare}
        ).items():
            if "seed" in names:
                raise ValueError(f"{section}: seed: Use the top-level `seeds` list instead.")
        for name in tuned:
            if name in self.grid:
                raise ValueError(f"tune.grid.{name}: This setting is also in [grid]. Remove one of them.")
        for name, value in (self.tune.at if self.tune is not None else {}).items():
            if value not in self.grid.get(name, []):
                values = ", ".join(map(repr, self.grid.get(name, []))) or "not defined"
                raise ValueError(f"tune.at.{name}: expected a value of grid.{name} ({values}), got {value!r}")
        names = [arm.name for arm in self.compare]
        for name in names:
            if names.count(name) > 1:
                raise ValueError(f"compare: Two arms are named {name!r}. Arm names must be unique.")
        for arm in self.compare:
            for name in arm.settings:
                if name in self.grid or name in tuned:
                    raise ValueError(f"compare: {arm.name}: {name}: This setting is also in a grid. Remove one.")
        return self


def read_experiment(path: Path) -> Experiment:
    """Read and validate an experiment file.

    Raises:
        ConfigError: The file is invalid. The message names the field, or the line of a TOML syntax error.
    """
    return parse_experiment(path, read_text(str(path)))


def in_virtual_time(path: Path, source: str) -> str:
    """Return an experiment file's text with every `world` set to "virtual".

    Raises:
        ConfigError: A `world` key is not on a line of its own, or the resulting experiment is invalid.
    """
    changed = _WORLD.sub(r'\1"virtual"', source)
    experiment = parse_experiment(path, changed)
    if experiment.world != "virtual" or (
        experiment.tune is not None and experiment.tune.world not in (None, "virtual")
    ):
        raise ConfigError(f'{path}: world: Cannot switch to the simulator. Write each world = "..." on its own line.')
    return changed


def parse_experiment(path: Path, source: str) -> Experiment:
    """Parse and validate the text of an experiment file. `path` is used only in error messages."""
    try:
        return Experiment.model_validate(tomllib.loads(source))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(format_toml_error(str(path), source, str(error))) from None
    except ValidationError as error:
        raise ConfigError(f"{path}: {_with_known_fields(format_validation_error(error), error)}") from None


def _with_known_fields(message: str, error: ValidationError) -> str:
    """Replace pydantic's message for an unknown key with one that lists the valid keys."""
    fields = Experiment.model_fields
    for item in error.errors():
        if item["type"] == "list_type" and item["loc"][0] == "grid" and item["loc"][-1] in fields:
            return format_unknown_key(item["loc"], (), fields)  # a top-level field was placed under [grid]
    extra = [item["loc"] for item in error.errors() if item["type"] == "extra_forbidden"]
    if not extra:
        return message
    tables: dict[str, type[Section]] = {"links": Links, "faults": Fault, "tune": Tune, "report": Report}
    table = tables.get(str(extra[0][0]), Experiment) if len(extra[0]) > 1 else Experiment
    return format_unknown_key(extra[0], table.model_fields, fields)


def schema() -> dict[str, Any]:
    """Return the JSON Schema of experiment files, for editor completion."""
    return Experiment.model_json_schema()
