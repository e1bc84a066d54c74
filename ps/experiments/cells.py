"""Expansion of an experiment into cells: fully specified runs, one per arm, seed and tuning candidate."""

from __future__ import annotations

import fnmatch
import hashlib
import itertools
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, ValidationError

from ps.cluster.colocated_server_counts import is_colocated, resolve_counts
from ps.config import FLAG_OPTIONS, RunConfig
from ps.errors import ConfigError
from ps.experiments.config_file import Arm, Experiment, Fault, Launch, Links, Setting, World
from ps.launch.config_file import format_unknown_key
from ps.launch.options import add_script_dir_to_path, parse_stop_rules
from ps.launch.stop_rules import StopAfter
from ps.plugins import format_validation_error

Phase = Literal["tune", "final"]
Settings = dict[str, Setting]

_PLACEHOLDER = re.compile(r"\{([A-Za-z_][A-Za-z0-9_]*)\}")
_LINK_SETTINGS = ("rate_mbit", "delay_ms")  # settings that change the links
_MAX_ARMS_SHOWN = 4  # arm names listed in an error message
_SEED = "seed"  # the {seed} placeholder is always available
_DIGITS = 12  # significant digits of numbers in arm names
_WORKERS = "workers"  # the only run option that applies with launch = "ranks"


class Cell(BaseModel):
    """One fully specified run of a sweep. Cells with the same `id` are interchangeable."""

    model_config = ConfigDict(frozen=True)

    id: str  # hash of the other fields
    arm: str
    phase: Phase
    seed: int
    settings: Settings  # values from [grid], [[compare]] and [tune]
    tuned: Settings  # the subset that comes from [tune]
    world: World
    launch: Launch
    script: str  # an absolute path
    script_sha256: str
    args: list[str]
    options: dict[str, Any]  # `psctl run` options
    stop_after: str | None
    stop_when: str | None
    patience: str | None
    max_restarts: int
    links: Links
    faults: list[Fault]
    timeout_s: float

    def with_isolated_checkpoints(self) -> Cell:
        """Return a copy that checkpoints to its own subfolder and never resumes, so that the whole run is measured."""
        if (checkpoint_dir := self.options.get("checkpoint_dir")) is None:
            return self
        overrides = {"checkpoint_dir": f"{checkpoint_dir}/{self.id}", "resume": "never"}
        return self.model_copy(update={"options": {**self.options, **overrides}})

    @property
    def run_options(self) -> dict[str, Any]:
        """The options to run with. By default divergence is a result to report, so it does not fail the run."""
        return {"max_skipped_steps": 0, **self.options}

    @property
    def config(self) -> RunConfig:
        """The run configuration, with `servers = "colocated"` resolved to a number."""
        return RunConfig.check(resolve_counts(self.run_options))

    @property
    def hosts(self) -> dict[str, str]:
        """The host of each worker and server, such as worker:0 -> h1. Followers share their primary's host."""
        config = self.config
        worker_hosts = {f"worker:{rank}": f"h{rank + 1}" for rank in range(config.workers)}
        server_offset = 0 if is_colocated(self.options) else config.workers
        servers = range(config.servers * config.replicas)
        return worker_hosts | {
            f"server:{number}": f"h{server_offset + number % config.servers + 1}" for number in servers
        }


def expand_arms(experiment: Experiment) -> dict[str, tuple[Arm, Settings]]:
    """Return each arm and its settings by name. Arms are the product of the `compare` entries and the grid."""
    by_name: dict[str, tuple[Arm, Settings]] = {}
    varied = {name for name, values in experiment.grid.items() if len(values) > 1}
    for arm in experiment.compare or [Arm.model_validate({"name": ""})]:
        for settings in expand_grid(experiment.grid):
            labels = [arm.name, *(format_setting(name, value) for name, value in settings.items() if name in varied)]
            name = ", ".join(filter(None, labels)) or experiment.name
            if name in by_name:
                raise ConfigError(
                    f"grid: Two arms would both be named {name!r}. Use grid values that distinguish them."
                )
            by_name[name] = (arm, arm.settings | settings)
    excluded: set[str] = set()
    for pattern in experiment.exclude:
        if not (matches := fnmatch.filter(by_name, pattern)):
            raise ConfigError(f"exclude: No arm matches {pattern!r}. Arms have names such as {next(iter(by_name))!r}.")
        excluded.update(matches)
    if excluded == by_name.keys():
        raise ConfigError("exclude: Every arm is excluded. Remove a pattern.")
    return {name: arm for name, arm in by_name.items() if name not in excluded}


def tuning_sources(experiment: Experiment) -> dict[str, str]:
    """Map each arm to the arm whose tuning result it uses: itself, unless `tune.at` shares the tuning."""
    tuning_point = experiment.tune.at if experiment.tune is not None else {}
    all_arms = expand_arms(experiment)
    names = {(arm.name, frozenset(settings.items())): name for name, (arm, settings) in all_arms.items()}
    sources = {}
    for name, (arm, settings) in all_arms.items():
        if (key := (arm.name, frozenset((settings | tuning_point).items()))) not in names:
            raise ConfigError(f"exclude: {name!r} shares the tuning of an excluded arm. Change `exclude` or `tune.at`.")
        sources[name] = names[key]
    return sources


def match_arms(experiment: Experiment, pattern: str) -> list[str]:
    """Return the arm names that match a glob pattern. Raise ConfigError if none does."""
    all_arms = list(expand_arms(experiment))
    matches = fnmatch.filter(all_arms, pattern)
    if not matches:
        examples = "; ".join(all_arms[:_MAX_ARMS_SHOWN]) + (
            f"; ... ({len(all_arms)} in total)" if len(all_arms) > _MAX_ARMS_SHOWN else ""
        )
        raise ConfigError(f"--only: No arm matches {pattern!r}. Use a glob such as '*onebit*'. Arms: {examples}")
    return matches


def tuning_cells(experiment: Experiment, folder: Path, names: Sequence[str] | None = None) -> list[Cell]:
    """Return the hyperparameter tuning runs for the named arms (default: all). Empty without [tune]."""
    if experiment.tune is None:
        return []
    all_arms = expand_arms(experiment)
    return [
        make_cell(experiment, folder, name, *all_arms[name], settings, "tune", seed)
        for name in _arms_to_tune(experiment, names)
        for settings in expand_grid(experiment.tune.grid)
        for seed in experiment.tune.seeds
    ]


def final_cells(experiment: Experiment, folder: Path, chosen: Mapping[str, Settings]) -> list[Cell]:
    """Return the runs whose results are reported, ordered by seed so that an interrupted sweep covers every arm.

    Args:
        experiment: The parsed experiment file.
        folder: Base folder for script paths.
        chosen: The tuned settings of each arm to run; each is {} without [tune].
    """
    all_arms = expand_arms(experiment)
    return [
        make_cell(experiment, folder, name, *all_arms[name], tuned, "final", seed)
        for seed in experiment.seeds
        for name, tuned in chosen.items()
    ]


def check_cells(experiment: Experiment, folder: Path) -> None:
    """Validate an experiment by building its cells. Raise ConfigError naming the invalid arm and field."""
    tuning_cells(experiment, folder)
    untuned_cells(experiment, folder)


def count_cells(experiment: Experiment, names: Sequence[str] | None = None) -> int:
    """Return the number of tuning and final runs for the named arms (default: all)."""
    tune = experiment.tune
    tuning_runs_per_arm = 0 if tune is None else len(list(expand_grid(tune.grid))) * len(tune.seeds)
    num_arms = len(expand_arms(experiment)) if names is None else len(names)
    return len(_arms_to_tune(experiment, names)) * tuning_runs_per_arm + num_arms * len(experiment.seeds)


def _arms_to_tune(experiment: Experiment, names: Sequence[str] | None) -> list[str]:
    sources = tuning_sources(experiment)
    return list(dict.fromkeys(sources[name] for name in (sources if names is None else names)))


def untuned_cells(experiment: Experiment, folder: Path) -> list[Cell]:
    """Return the final runs with the first tuning candidate substituted for the tuned settings."""
    first = next(expand_grid(experiment.tune.grid)) if experiment.tune is not None else {}
    return final_cells(experiment, folder, dict.fromkeys(expand_arms(experiment), first))


def execution_modes(experiment: Experiment) -> set[World]:
    """Return the execution modes that the experiment uses, including those for tuning."""
    modes: set[World] = {experiment.world}
    if (tune := experiment.tune) is not None:
        modes |= {_tuning_world(tune.world or experiment.world, arm) for arm, _ in expand_arms(experiment).values()}
    return modes


def expand_grid(grid: Mapping[str, list[Setting]]) -> Iterator[Settings]:
    """Yield every combination of the grid's values. An empty grid yields one empty combination."""
    return (dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values()))


def format_setting(name: str, value: Setting) -> str:
    """Format a setting for an arm name: strings appear alone, other values as `name=value`."""
    if isinstance(value, str):
        return value
    return f"{name}={value}" if isinstance(value, bool) else f"{name}={value:.{_DIGITS}g}"


def make_cell(
    experiment: Experiment,
    folder: Path,
    name: str,
    arm: Arm,
    arm_settings: Settings,
    tuned: Settings,
    phase: Phase,
    seed: int,
) -> Cell:
    """Build and validate one run of an arm. Raise ConfigError, prefixed with the arm's name, if it is invalid."""
    try:
        script = _resolve_script(folder / (arm.script or experiment.script))
        cell = _build_cell(experiment, script, name, arm, arm_settings, tuned, phase, seed)
        _validate_cell(cell)
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from None
    return cell


def belongs_to(cell: Cell, experiment: Experiment) -> bool:
    """Return whether the current experiment definition could produce this cell. Does not access any files."""
    arm, arm_settings = expand_arms(experiment).get(cell.arm, (None, {}))
    tune = experiment.tune
    tuned = [{}] if tune is None else list(expand_grid(tune.grid))
    seeds = experiment.seeds if cell.phase == "final" else tune.seeds if tune is not None else []
    if arm is None or cell.seed not in seeds or cell.tuned not in tuned:
        return False
    if (
        cell.phase == "tune"
        and tune is not None
        and any(arm_settings[name] != value for name, value in tune.at.items())
    ):
        return False  # this arm reuses another arm's tuning
    if Path(cell.script).name != Path(arm.script or experiment.script).name:
        return False
    try:
        expected = _build_cell(
            experiment,
            (cell.script, cell.script_sha256),
            cell.arm,
            arm,
            arm_settings,
            cell.tuned,
            cell.phase,
            cell.seed,
        )
    except ConfigError:
        return False
    return expected.model_dump(exclude={"id"}) == cell.model_dump(exclude={"id"})


def _build_cell(
    experiment: Experiment,
    script: tuple[str, str],
    name: str,
    arm: Arm,
    arm_settings: Settings,
    tuned: Settings,
    phase: Phase,
    seed: int,
) -> Cell:
    settings = arm_settings | tuned
    world, stop_after, stop_when = experiment.world, experiment.stop_after, experiment.stop_when
    if phase == "tune" and (tune := experiment.tune) is not None:
        world, stop_after, stop_when = (
            _tuning_world(tune.world or world, arm),
            tune.stop_after or stop_after,
            tune.stop_when,
        )
    substitutions = {**settings, _SEED: seed}
    template = _Substituter(substitutions)
    run = {**experiment.run, **{key: value for key, value in settings.items() if key in FLAG_OPTIONS}}
    options = template.fill_all(run, "run")
    if arm.launch == "ranks":
        # reset `used`: the worker count is the only option that these processes see
        template = _Substituter(substitutions)
        template.fill(run.get(_WORKERS), f"run.{_WORKERS}")
    if experiment.max_restarts:
        options.setdefault("on_worker_loss", "wait")  # same default as `psctl run --max-restarts`
    args = experiment.args if arm.args is None else arm.args
    links = _apply_link_settings(experiment.links, settings)
    if phase == "tune" and arm.launch == "ranks" and world == "processes":
        links = Links()  # their traffic cannot be shaped in this mode
    fields = {
        "arm": name,
        "phase": phase,
        "seed": seed,
        "settings": settings,
        "tuned": tuned,
        "world": world,
        "launch": arm.launch,
        "script": script[0],
        "script_sha256": script[1],
        "args": [template.fill(arg, "args") for arg in args],
        "options": {**options, "seed": seed},
        "stop_after": template.fill(stop_after, "stop_after"),
        "stop_when": template.fill(stop_when, "stop_when"),
        "patience": template.fill(experiment.patience, "patience"),
        "max_restarts": experiment.max_restarts,
        "links": links.filled().model_dump(),
        "faults": [fault.model_dump() for fault in experiment.faults],
        "timeout_s": experiment.timeout_s,
    }
    _check_used(arm.launch, set(settings) - template.used)
    digest = hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:12]
    return Cell(id=digest, **fields)


def _check_used(launch: Launch, unreferenced: set[str]) -> None:
    """Reject settings without effect: those used by no placeholder that are neither run nor link options."""
    unused = unreferenced - set(_LINK_SETTINGS) - ({_WORKERS} if launch == "ranks" else set(FLAG_OPTIONS))
    if not unused:
        return
    name = min(unused)
    if launch == "ranks":
        raise ConfigError(
            f'{name}: This setting has no effect with launch = "ranks", which uses only workers, rate_mbit and '
            f"delay_ms. Reference it in args as {{{name}}}, or set it only for other arms under [[compare]]."
        )
    if name in Experiment.model_fields:
        raise ConfigError(format_unknown_key(("grid", name), (), Experiment.model_fields))
    raise ConfigError(
        f"{name}: This setting has no effect because it is not a run option, rate_mbit or delay_ms. "
        f"Check its spelling, or reference it as {{{name}}} in args or an option."
    )


def _apply_link_settings(links: Links, settings: Settings) -> Links:
    """Return `links` with the rate and delay settings applied. Raise ConfigError if one is invalid."""
    overrides = {key: settings[key] for key in _LINK_SETTINGS if key in settings}
    try:
        Links.model_validate(overrides)
    except ValidationError as error:
        raise ConfigError(format_validation_error(error)) from None
    return links.model_copy(update=overrides)


def _tuning_world(world: World, arm: Arm) -> World:
    """Return an arm's execution mode for tuning. Arms with launch = "ranks" cannot be simulated."""
    return "processes" if world == "virtual" and arm.launch == "ranks" else world


class _Substituter:
    """A substituter for {name} placeholders that records which settings were used."""

    def __init__(self, settings: Mapping[str, Setting]) -> None:
        self._settings = settings
        self.used: set[str] = set()

    def fill(self, text: Any, where: str) -> Any:
        """Fill the placeholders of a string; return other types unchanged. Raise ConfigError for unknown names."""
        if not isinstance(text, str):
            return text

        def lookup(match: re.Match[str]) -> str:
            if match[1] not in self._settings:
                names = ", ".join(sorted(self._settings))
                raise ConfigError(f"{where}: Unknown placeholder {match[0]}. Available settings: {names}")
            self.used.add(match[1])
            return str(self._settings[match[1]])

        return _PLACEHOLDER.sub(lookup, text)

    def fill_all(self, options: Mapping[str, Any], where: str) -> dict[str, Any]:
        """Fill the placeholders in every value of `options`."""
        return {name: self.fill(value, f"{where}.{name}") for name, value in options.items()}


def _resolve_script(script: Path) -> tuple[str, str]:
    """Return the script's absolute path and content hash. Editing the script therefore changes the cell ids."""
    if not script.is_file():
        raise ConfigError(f"script: File not found: {str(script)!r}")
    return str(script.resolve()), file_sha256(script)


def file_sha256(script: Path) -> str:
    """Return the SHA-256 hex digest of a file's contents."""
    return hashlib.sha256(script.read_bytes()).hexdigest()


def _validate_cell(cell: Cell) -> None:
    add_script_dir_to_path(cell.script)
    config = cell.config
    rules = parse_stop_rules(cell.stop_after, cell.stop_when, cell.patience)
    if cell.faults and cell.launch == "ranks":
        raise ConfigError('faults: Fault injection is not supported for arms with launch = "ranks".')
    for fault in cell.faults:
        peer = fault.kill or fault.cut or ""
        if peer not in cell.hosts:
            raise ConfigError(f"faults: expected one of {', '.join(cell.hosts)}, got {peer!r}")
        for rule in rules:
            if isinstance(rule, StopAfter) and rule.unit == "clocks" and fault.clock >= rule.amount:
                last = f"{rule.amount:g}, where stop_after ends the run"
                raise ConfigError(f"faults: expected a clock below {last}, got {fault.clock}")
    for host in cell.links.hosts:
        if host not in cell.hosts.values():
            last = f"h{len(set(cell.hosts.values()))}"
            raise ConfigError(f"links.hosts: expected h1 to {last}, got {host!r}")
    if cell.world == "virtual" and config.stragglers not in (None, "none") and config.compute_s is None:
        raise ConfigError("stragglers: Set compute_s as well. Without it, simulated steps take no time to slow down.")
    if cell.world == "processes" and cell.launch == "ranks" and cell.links != Links():
        raise ConfigError(
            'links: Arms with launch = "ranks" use their own transport, which cannot be rate-limited with '
            'world = "processes". Use world = "netlab".'
        )
    if cell.world == "netlab" and any(link.delay_ms != cell.links.delay_ms for link in cell.links.hosts.values()):
        raise ConfigError('links.hosts: All hosts must have the same delay_ms with world = "netlab".')
    if cell.world == "processes" and any(fault.cut for fault in cell.faults):
        raise ConfigError('faults: Network partitions (cut) require world = "virtual" or "netlab".')
    if cell.world == "virtual" and cell.launch == "ranks":
        raise ConfigError('launch: "ranks" cannot be simulated. Use world = "processes" or "netlab".')
