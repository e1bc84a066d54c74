"""What a run is asked to be, and the environments of its processes."""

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

from ps.cluster.colocated import counted, is_colocated
from ps.config import SPELLED, RunConfig
from ps.errors import ConfigError
from ps.launch.config_file import STORED_NAMES, flag_names
from ps.launch.job.system_metrics import FIGURES_S
from ps.launch.process.preflight import check_room
from ps.launch.process.supervisor import GRACE_S, Supervisor
from ps.launch.save import check_target
from ps.launch.sinks import LOG_TO, Sink, sinks_of
from ps.launch.stop_rules import Rule, patience, stop_after, stop_when
from ps.server.replay_log.format import new_folder
from ps.transport.key import VARIABLE, Key, key_in

LOG_DIR = "ps-logs"
# ours to set
_OURS = (
    "CONTROLLER", "JOB", "RANK", "LOCAL_RANK", "SIZE", "LOCAL_SIZE", "ROLE", "SHARD", "KEY", "FIGURES_S", "LINKS",
    "LEAVES", "HTTP", "PROCESS",
)  # fmt: skip


@dataclass(frozen=True)
class Place:
    """Where a process is started: by a command of its host's, which its own follows; where it listens there; and what
    its environment says of the place."""

    command: tuple[str, ...] = ()
    address: str = "127.0.0.1"
    env: Mapping[str, str] = field(default_factory=dict)


class Deed(NamedTuple):
    """A fault that a run is to have: when all workers have finished so many clocks."""

    clock: int
    words: str
    do: Callable[[Supervisor], None]


@dataclass(frozen=True)
class RunOptions:
    """The flags of `psctl run`, unchecked; `config` holds those of RunConfig that were given.

    places: which of all these a file has given, and its line: name -> "FILE:LINE".
    """

    script: str
    args: tuple[str, ...] = ()
    config: Mapping[str, Any] = field(default_factory=dict)
    save: str | None = None
    record: str | None = None  # a new folder
    stop_after: str | None = None
    stop_when: str | None = None
    patience: str | None = None
    evaluator: str | None = None
    max_restarts: int = 0  # of each worker
    log_dir: str = LOG_DIR
    log_to: str = LOG_TO
    quiet: bool = False
    key: str | None = None
    http: str | None = None  # HOST:PORT of the page and the metrics
    page: bool | None = None  # it is opened in a browser
    on: str | None = None  # an engine whose hosts the processes run on; None: this machine
    hosts: str | None = None
    engine_args: str | None = None
    engine: Callable[[Any], Any] | None = None  # makes that of `on`, for a caller that has one with data in it
    grace_s: float = GRACE_S  # from SIGTERM to SIGKILL
    figures_s: float = FIGURES_S  # between two reports of our own figures
    faults: tuple[Deed, ...] = ()  # for experiments
    place: Callable[[str], Place] = lambda name: Place()  # for experiments: of a process; "controller" is this one
    places: Mapping[str, str] = field(default_factory=dict)
    module: bool = False  # `script` names one, package.train, as for `python -m`

    @property
    def is_colocated(self) -> bool:
        """One server beside each worker, reached without the network."""
        return is_colocated(self.config)

    @property
    def command(self) -> list[str]:
        """Of a worker."""
        return [sys.executable, *(["-m"] if self.module else []), self.script, *self.args]

    @property
    def as_module(self) -> str:
        """What -m would call the script, from the current folder."""
        path = Path(os.path.relpath(self.script)).with_suffix("")
        return "PACKAGE.MODULE" if ".." in path.parts else ".".join(path.parts)

    @property
    def folder(self) -> Path:
        """Where the script's own modules are."""
        return Path.cwd() if self.module else Path(self.script).resolve().parent

    def check(self) -> tuple[RunConfig, list[Rule]]:
        """The run's config and its stop rules. Raises: ConfigError naming the flag, or the line of the file."""
        with naming_lines(self.places):
            return self._checked()

    def read_key(self) -> Key | None:
        """Raises: ConfigError naming the flag, or the line of the file."""
        with naming_lines(self.places):
            return key_in(self.key)

    def make_record(self) -> None:
        """Makes the folder of the recording, if there is to be one. Raises: as `read_key`."""
        if self.record is not None:
            with naming_lines(self.places):
                new_folder("--record", Path(self.record))

    def make_sinks(self) -> dict[str, Sink]:
        """Raises: ConfigError naming the flag, or the line of the file."""
        with naming_lines(self.places):
            return sinks_of(self.log_to)

    def _checked(self) -> tuple[RunConfig, list[Rule]]:
        check_not_nested(os.environ)
        (check_module if self.module else check_script)("SCRIPT", self.script)
        if self.evaluator is not None:
            check_script("--evaluator", self.evaluator)
        if self.max_restarts < 0:
            raise ConfigError(f"--max-restarts: expected a number >= 0, got {self.max_restarts}")
        if self.save is not None:
            check_target(self.save)
        config = dict(self.config)
        if self.max_restarts and "on_worker_loss" not in config:
            config["on_worker_loss"] = "wait"  # else the others would not wait for the one that is restarted
        rules = rules_of(self.stop_after, self.stop_when, self.patience)
        if not self.module:  # the current folder is looked in anyway
            look_beside(self.script)
        checked = checked_config(config)
        if checked.parts > 1 and self.max_restarts and checked.on_worker_loss == "drop":
            raise ConfigError(
                "--on-worker-loss: expected wait beside --parts and --max-restarts, got drop; leave it out"
            )
        if self.record is not None and checked.replicas > 1:
            raise ConfigError("--record: expected --replicas 1 beside it, got 2; leave one of them out")
        if self.on is None:
            check_room(checked)
        return checked, rules


def rules_of(after: str | None, when: str | None, patient: str | None) -> list[Rule]:
    """The stop rules that were given. Raises: ConfigError naming the flag."""
    given = ((after, stop_after), (when, stop_when), (patient, patience))
    return [parse(text) for text, parse in given if text is not None]


@contextmanager
def naming_lines(places: Mapping[str, str]) -> Iterator[None]:
    """Errors that begin with the flag of an option that a file has given begin with its line instead."""
    try:
        yield
    except ConfigError as error:
        flag, _, rest = str(error).partition(":")
        name = flag.removeprefix("--").replace("-", "_")
        if flag.startswith("--") and (place := places.get(STORED_NAMES.get(name, name))):
            raise ConfigError(f"{place}: {name}:{rest}") from None
        raise


PLACE = {"checkpoint_dir": "."}
BESIDE: dict[str, dict[str, Any]] = {"stragglers": {"compute_s": 0.0}, "checkpoint_every": PLACE, "resume": PLACE}


def checked_config(options: dict[str, Any], ranges: bool = False) -> RunConfig:
    """As RunConfig.check, with the flag's name in the error. ranges: see `counted`."""
    try:
        return RunConfig.check(counted(options, ranges))
    except ConfigError:
        for name, value in options.items():  # but for BESIDE, no option looks at another: one is wrong by itself
            beside = (
                {"workers": value}
                if name == "parts" and str(value).isdecimal() and int(value)
                else BESIDE.get(name, {})
            )
            _check_alone(name, value, beside, ranges)
        raise


def _check_alone(name: str, value: Any, beside: dict[str, Any], ranges: bool) -> None:
    try:
        RunConfig.check(counted({**beside, name: value}, ranges))
    except ConfigError as error:
        words = str(error).removeprefix(f"{name}: ")
        raise ConfigError(f"{flag_names(name)[0]}: {words}") from None


def check_script(what: str, path: str) -> None:
    """Raises: ConfigError unless it is a file that can be read."""
    if not os.path.exists(path):
        near = Path(path).parent
        names = [entry.name for entry in near.iterdir()] if near.is_dir() else []
        meant = get_close_matches(Path(path).name, names, 1, cutoff=0.75)
        hint = f"; did you mean {near / meant[0]}?" if meant else ""
        raise ConfigError(f"{what}: expected a Python file, got {path!r}, which does not exist{hint}")
    if os.path.isdir(path):
        raise ConfigError(f"{what}: expected a Python file, got the folder {path!r}")
    if not os.access(path, os.R_OK):
        raise ConfigError(f"{what}: expected a Python file, got {path!r}, which may not be read")


def check_module(what: str, name: str) -> None:
    """Looks for a module, or a package with `__main__.py`, as `python -m` does, but imports nothing.

    Raises: ConfigError.
    """
    path: Iterable[str] | None = ["", *sys.path]
    spec, parts = None, name.split(".")
    for count in range(1, len(parts) + 1):
        spec = None if path is None else PathFinder.find_spec(".".join(parts[:count]), list(path))
        path = None if spec is None else spec.submodule_search_locations
    if spec is not None and path is not None:
        spec = PathFinder.find_spec(f"{name}.__main__", list(path))
    if spec is None:
        file = name.removesuffix(".py")
        hint = f"; a file goes without -m, a module without .py: {file.replace('/', '.')}" if file != name else ""
        raise ConfigError(f"{what}: expected a module that python -m can run from here, got {name!r}{hint}")


def check_not_nested(environ: Mapping[str, str]) -> None:
    """A script that starts its own cluster, each of whose workers does, has no end. Raises: ConfigError."""
    if environ.get("PS_JOB") and "PS_RANK" in environ:
        raise ConfigError(
            f"expected to be started outside of a cluster, got PS_RANK={environ['PS_RANK']}: this is a worker "
            "already, whose script calls ps.connect() and starts no other"
        )


def look_beside(script: str) -> None:
    """The script's folder is where plug-ins of one's own, `package.module:Class`, are looked for, too."""
    folder = str(Path(script).resolve().parent)
    if folder not in sys.path:
        sys.path.append(folder)


def ignored_variables(environ: Mapping[str, str]) -> list[str]:
    """Run options in the environment, which a cluster's processes must not see: the controller is the authority."""
    return sorted(name for name in (f"PS_{field.upper()}" for field in SPELLED) if name in environ)


def threads_of(workers: int) -> str:
    """OMP_NUM_THREADS of each worker of this machine, where the user has set none: else each takes all cores."""
    return str(max(1, len(os.sched_getaffinity(0)) // workers))


def cluster_environment(
    environ: Mapping[str, str], controller: str, job: bytes, workers: int, key: Key | None
) -> dict[str, str]:
    """What all processes of the run get; of the key its path."""
    unwanted = {f"PS_{name}" for name in _OURS} | set(ignored_variables(environ))
    env = {name: value for name, value in environ.items() if name not in unwanted}
    env.setdefault("OMP_NUM_THREADS", threads_of(workers))
    named = {} if key is None else {VARIABLE: key.path}
    return {**env, **named, "PYTHONUNBUFFERED": "1", "PS_CONTROLLER": controller, "PS_JOB": job.hex()}


def worker_environment(
    env: Mapping[str, str], rank: int, size: int, local: tuple[int, int] | None = None
) -> dict[str, str]:
    """local: rank and size on this machine; None: all run here. Never RANK or WORLD_SIZE: PyTorch reads those."""
    local_rank, local_size = (rank, size) if local is None else local
    own = {"PS_RANK": rank, "PS_LOCAL_RANK": local_rank, "PS_SIZE": size, "PS_LOCAL_SIZE": local_size}
    return {**env, **{name: str(value) for name, value in own.items()}}


def server_environment(env: Mapping[str, str], shard: int, folder: Path) -> dict[str, str]:
    """Servers make the same plug-ins as the script, so they look for modules where it does."""
    path = [part for part in (env.get("PYTHONPATH"), str(folder)) if part]
    return {**env, "PS_SHARD": str(shard), "PYTHONPATH": os.pathsep.join(path)}
