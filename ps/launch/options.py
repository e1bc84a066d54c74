"""Options of a run, their validation, and the environment variables of the run's processes."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from difflib import get_close_matches
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, NamedTuple

from ps.cluster.colocated_server_counts import is_colocated, resolve_counts
from ps.config import ALIASES, FLAG_OPTIONS, RunConfig
from ps.config.conflict_features import RECORDING, RESTART_AFTER_DROP
from ps.config.conflicts import check_conflicts
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import ConfigError
from ps.launch.config_file import STORED_NAMES, flag_names
from ps.launch.job.system_metrics import METRICS_INTERVAL_S
from ps.launch.process.cpu_memory_preflight import check_capacity
from ps.launch.process.supervisor import GRACE_S, Supervisor
from ps.launch.save import check_output_path
from ps.launch.sinks import DEFAULT_SINKS, Sink, create_sinks
from ps.launch.stop_rules import StopRule, parse_patience, parse_stop_after, parse_stop_when
from ps.server.replay_log.format import create_recording_dir
from ps.transport.key import KEY_ENV, Key, key_in

LOG_DIR = "ps-logs"
# PS_* variables that the launcher controls. Inherited values are dropped.
_MANAGED_VARIABLES = (
    "CONTROLLER", "JOB", "RANK", "LOCAL_RANK", "SIZE", "LOCAL_SIZE", "ROLE", "SHARD", "KEY", "FIGURES_S", "LINKS",
    "LEAVES", "HTTP", "PROCESS",
)  # fmt: skip


@dataclass(frozen=True)
class ProcessPlacement:
    """Placement of one process on a host.

    Attributes:
        command: Prefix that runs the process's command line on that host. Empty for a local process.
        address: Address on which the process listens.
        env: Additional host-specific environment variables.
    """

    command: tuple[str, ...] = ()
    address: str = "127.0.0.1"
    env: Mapping[str, str] = field(default_factory=dict)


class ScheduledFault(NamedTuple):
    """A fault to inject once every worker has completed `clock` clocks."""

    clock: int
    description: str
    inject: Callable[[Supervisor], None]


@dataclass(frozen=True)
class RunOptions:
    """The unvalidated options of `psctl run`. `config` holds the `RunConfig` fields that the user set."""

    script: str
    args: tuple[str, ...] = ()
    config: Mapping[str, Any] = field(default_factory=dict)
    save: str | None = None
    record: str | None = None  # recording directory; must not exist yet
    stop_after: str | None = None
    stop_when: str | None = None
    patience: str | None = None
    evaluator: str | None = None
    max_restarts: int | None = None  # per worker, and of the whole job; see `RestartBudget`
    log_dir: str = LOG_DIR
    log_to: str = DEFAULT_SINKS
    quiet: bool = False
    key: str | None = None
    http: str | None = None  # HOST:PORT of the dashboard and metrics
    page: bool | None = None  # open the dashboard in a browser
    on: str | None = None  # launcher backend; None runs everything locally
    hosts: str | None = None
    engine_args: str | None = None
    engine: Callable[[Any], Any] | None = None  # custom factory for the `on` backend, such as Spark with a DataFrame
    grace_s: float = GRACE_S  # delay between SIGTERM and SIGKILL
    metrics_interval_s: float = METRICS_INTERVAL_S  # interval between system metric reports
    faults: tuple[ScheduledFault, ...] = ()  # for experiments
    # maps a process name, or "controller" for this process, to its placement
    place: Callable[[str], ProcessPlacement] = lambda name: ProcessPlacement()
    locations: Mapping[str, str] = field(default_factory=dict)  # "FILE:LINE" of options set in a config file
    module: bool = False  # run `script` as a module, like `python -m`
    state: str | None = None  # path of the state file
    is_torchrun: bool = False  # run a DDP script through `ps.torch.ddp.runner`; its workers restart only together
    attempt: int = 0  # the number of restarts of the whole job so far

    @property
    def is_colocated(self) -> bool:
        """Whether each worker has a server on its own host."""
        return is_colocated(self.config)

    @property
    def command(self) -> list[str]:
        """The command line of a worker process."""
        runner = []
        if self.is_torchrun:
            is_model_read = self.save is not None or self.evaluator is not None
            numbers = self.attempt, self.max_restarts or 0, int(is_model_read)
            runner = ["-P", "-m", "ps.torch.ddp.runner", *map(str, numbers)]
        return [sys.executable, *runner, *(["-m"] if self.module else []), self.script, *self.args]

    @property
    def subcommand(self) -> str:
        """The `psctl` command that launches this run."""
        return "torchrun" if self.is_torchrun else "run"

    @property
    def module_name(self) -> str:
        """The script's dotted module name relative to the working directory, for suggesting `-m`."""
        path = Path(os.path.relpath(self.script)).with_suffix("")
        return "PACKAGE.MODULE" if ".." in path.parts else ".".join(path.parts)

    @property
    def folder(self) -> Path:
        """The directory from which the script imports its own modules."""
        return Path.cwd() if self.module else Path(self.script).resolve().parent

    def check(self) -> tuple[RunConfig, list[StopRule]]:
        """Validate the options and return the run config and stop rules. Raise ConfigError for an invalid option."""
        with locate_errors(self.locations):
            return self._validate()

    def read_key(self) -> Key | None:
        """Load the cluster key, if one is configured. Raise ConfigError if the key file is invalid."""
        with locate_errors(self.locations):
            return key_in(self.key)

    def make_record_dir(self) -> None:
        """Create the `--record` directory, if requested. Raise ConfigError if it exists or cannot be created."""
        if self.record is not None:
            with locate_errors(self.locations):
                create_recording_dir("--record", Path(self.record))

    def make_sinks(self) -> dict[str, Sink]:
        """Create the metric sinks named by `--log-to`. Raise ConfigError if one is unknown or not installed."""
        with locate_errors(self.locations):
            return create_sinks(self.log_to)

    def _validate(self) -> tuple[RunConfig, list[StopRule]]:
        check_not_nested(os.environ)
        (check_module if self.module else check_script)("SCRIPT", self.script)
        rules = parse_stop_rules(self.stop_after, self.stop_when, self.patience)
        if not self.module:  # the working directory is always searched
            add_script_dir_to_path(self.script)
        checked = validate_job(self.config, self.save, self.evaluator, self.max_restarts)
        features = {
            RESTART_AFTER_DROP: bool(self.max_restarts) and checked.on_worker_loss == "drop",
            RECORDING: self.record is not None,
        }
        check_conflicts(features, checked.settings())
        if self.on is None:
            check_capacity(checked)
        return checked, rules


@dataclass(frozen=True)
class ControllerOptions:
    """Options of `psctl controller` that are not part of `RunConfig`."""

    host: str = "127.0.0.1"
    port: int = 0
    save: str | None = None
    log_dir: str = LOG_DIR
    quiet: bool = False
    key: Key | None = None
    http: str | None = None  # HOST:PORT of the dashboard and metrics
    state: WriteAheadLog | None = None  # write-ahead log for controller crash recovery
    evaluator: str | None = None
    max_restarts: int | None = None  # of the whole job; see `RestartBudget`


def validate_job(
    options: Mapping[str, Any], save: str | None, evaluator: str | None, max_restarts: int | None
) -> RunConfig:
    """Validate the options that every way of starting a job has. Raise ConfigError for an invalid one."""
    if evaluator is not None:
        check_script("--evaluator", evaluator)
    if max_restarts is not None and max_restarts < 0:
        raise ConfigError(f"--max-restarts: expected a number >= 0, got {max_restarts}")
    if save is not None:
        check_output_path(save)
    config = validate_config(dict(options), ranges=True)
    if max_restarts and not config.workers_max and "on_worker_loss" not in options:
        return validate_config({**options, "on_worker_loss": "wait"}, ranges=True)  # for the restarted worker
    return config


def parse_stop_rules(after: str | None, when: str | None, patience_spec: str | None) -> list[StopRule]:
    """Parse `--stop-after`, `--stop-when` and `--patience` into stop rules. Raise ConfigError if one is invalid."""
    specs = ((after, parse_stop_after), (when, parse_stop_when), (patience_spec, parse_patience))
    return [parse(text) for text, parse in specs if text is not None]


@contextmanager
def locate_errors(locations: Mapping[str, str]) -> Iterator[None]:
    """Rewrite a ConfigError's leading `--flag:` to `FILE:LINE: key:` if the option came from a config file."""
    try:
        yield
    except ConfigError as error:
        flag, _, rest = str(error).partition(":")
        name = flag.removeprefix("--").replace("-", "_")
        if flag.startswith("--") and (location := locations.get(STORED_NAMES.get(name, name))):
            raise ConfigError(f"{location}: {name}:{rest}") from None
        raise


ANY_CHECKPOINT_DIR = {"checkpoint_dir": "."}
PREREQUISITES: dict[str, dict[str, Any]] = {
    "stragglers": {"compute_s": 0.0},
    "checkpoint_every": ANY_CHECKPOINT_DIR,
    "checkpoint_keep": ANY_CHECKPOINT_DIR,
    "resume": ANY_CHECKPOINT_DIR,
}


def validate_config(options: dict[str, Any], ranges: bool = False) -> RunConfig:
    """Validate options into a `RunConfig`, naming the offending flag in any ConfigError.

    If `ranges` is true, elastic counts such as `2:4` are accepted.
    """
    try:
        return RunConfig.check(resolve_counts(options, ranges))
    except ConfigError:
        for name, value in options.items():  # find the invalid option by validating each with only its prerequisites
            prerequisites = (
                {"workers": value}
                if name == "parts" and str(value).isdecimal() and int(value)
                else PREREQUISITES.get(name, {})
            )
            _check_single_option(name, value, prerequisites, ranges)
        raise


def _check_single_option(name: str, value: Any, prerequisites: dict[str, Any], ranges: bool) -> None:
    try:
        RunConfig.check(resolve_counts({**prerequisites, name: value}, ranges))
    except ConfigError as error:
        message = str(error).removeprefix(f"{name}: ")
        raise ConfigError(f"{flag_names(name)[0]}: {message}") from None


def check_script(label: str, path: str) -> None:
    """Raise ConfigError, prefixed with `label`, unless `path` is a readable file."""
    if not os.path.exists(path):
        directory = Path(path).parent
        names = [entry.name for entry in directory.iterdir()] if directory.is_dir() else []
        similar = get_close_matches(Path(path).name, names, 1, cutoff=0.75)
        hint = f"; did you mean {directory / similar[0]}?" if similar else ""
        raise ConfigError(f"{label}: expected a Python file, got {path!r}, which does not exist{hint}")
    if os.path.isdir(path):
        raise ConfigError(f"{label}: expected a Python file, got the folder {path!r}")
    if not os.access(path, os.R_OK):
        raise ConfigError(f"{label}: expected a Python file, got {path!r}, which is not readable")


def check_module(label: str, name: str) -> None:
    """Raise ConfigError unless `python -m name` would find something to run. Nothing is imported."""
    path: Iterable[str] | None = ["", *sys.path]
    spec, parts = None, name.split(".")
    for count in range(1, len(parts) + 1):
        spec = None if path is None else PathFinder.find_spec(".".join(parts[:count]), list(path))
        path = None if spec is None else spec.submodule_search_locations
    if spec is not None and path is not None:
        spec = PathFinder.find_spec(f"{name}.__main__", list(path))
    if spec is None:
        file = name.removesuffix(".py")
        hint = f"; omit -m, or use the module name {file.replace('/', '.')}" if file != name else ""
        raise ConfigError(f"{label}: expected a module that python -m can run from here, got {name!r}{hint}")


def check_not_nested(environ: Mapping[str, str]) -> None:
    """Raise ConfigError if this process is a worker, because launching from a worker would recurse forever."""
    if environ.get("PS_JOB") and "PS_RANK" in environ:
        raise ConfigError(
            f"Cannot start a cluster from inside a worker (PS_RANK={environ['PS_RANK']}). "
            "Call ps.connect() to join the existing cluster."
        )


def add_script_dir_to_path(script: str) -> None:
    """Add the script's directory to `sys.path`, so that custom plug-ins (`package.module:Class`) there are found."""
    folder = str(Path(script).resolve().parent)
    if folder not in sys.path:
        sys.path.append(folder)


def ignored_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the PS_* run options set in `environ`. They are ignored, because the controller supplies the config."""
    return sorted(name for name in (f"PS_{field.upper()}" for field in (*FLAG_OPTIONS, *ALIASES)) if name in environ)


def threads_per_worker(workers: int) -> str:
    """Return the default OMP_NUM_THREADS, which divides this machine's cores among its workers."""
    return str(max(1, len(os.sched_getaffinity(0)) // workers))


def cluster_environment(
    environ: Mapping[str, str], controller: str, job: bytes, workers: int, key: Key | None
) -> dict[str, str]:
    """Return the environment shared by all processes of a run. The key is passed by path, not by content."""
    unwanted = {f"PS_{name}" for name in _MANAGED_VARIABLES} | set(ignored_variables(environ))
    env = {name: value for name, value in environ.items() if name not in unwanted}
    env.setdefault("OMP_NUM_THREADS", threads_per_worker(workers))
    key_env = {} if key is None else {KEY_ENV: key.path}
    return {**env, **key_env, "PYTHONUNBUFFERED": "1", "PS_CONTROLLER": controller, "PS_JOB": job.hex()}


def worker_environment(
    env: Mapping[str, str], rank: int, size: int, local: tuple[int, int] | None = None
) -> dict[str, str]:
    """Return `env` with a worker's rank variables added.

    `local` is the worker's (rank, size) on its host, or None if all workers share one host. RANK and WORLD_SIZE are
    deliberately not set, because PyTorch would read them.
    """
    local_rank, local_size = (rank, size) if local is None else local
    rank_env = {"PS_RANK": rank, "PS_LOCAL_RANK": local_rank, "PS_SIZE": size, "PS_LOCAL_SIZE": local_size}
    # Without PS_LEAVES, the worker would assume that it has no launcher.
    return {"PS_LEAVES": "0", **env, **{name: str(value) for name, value in rank_env.items()}}


def server_environment(env: Mapping[str, str], shard: int, folder: Path) -> dict[str, str]:
    """Return a server's environment, with `folder` on PYTHONPATH so that it can import the script's plug-ins."""
    path = [part for part in (env.get("PYTHONPATH"), str(folder)) if part]
    return {**env, "PS_SHARD": str(shard), "PYTHONPATH": os.pathsep.join(path)}
