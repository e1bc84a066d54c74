"""The entry points `LocalCluster`, which runs a whole cluster in one process, and `connect`, which joins one."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from difflib import get_close_matches
from html import escape
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any, Literal, Protocol, overload

from ps.client.aio import AsyncClient
from ps.client.client import Client
from ps.client.reader import Reader
from ps.client.reader_snapshot import Snapshot, SnapshotCache
from ps.cluster.colocated_server_counts import resolve_counts
from ps.config import ALIASES, FLAG_OPTIONS, RunConfig
from ps.controller.resume import resolve_resume
from ps.errors import ConfigError, DeadlineError, StoppedError
from ps.metrics import MetricsSnapshot
from ps.server.replay_log.format import create_recording_dir
from ps.server.storage.values import checksum
from ps.types import Array, Float32, Int64

if TYPE_CHECKING:
    from types import TracebackType

    from ps.sim.network import Network

SyncTrain = Callable[[Client], Any]
# returned by `connect` in an in-process script
CURRENT_CLIENT: ContextVar[Client | None] = ContextVar("client", default=None)
Train = SyncTrain | Callable[[AsyncClient], Awaitable[Any]]


class Backend(Protocol):
    """The execution mode of a local cluster: threads in real time, or the simulator in virtual time."""

    failures: list[BaseException]  # worker exceptions in chronological order

    def start(self, train: SyncTrain) -> None: ...
    def join(self, timeout: float | None) -> bool: ...
    def running(self) -> dict[int, int]: ...  # rank -> clock of the workers that have not returned
    def results(self) -> list[Any]: ...  # in rank order; None for a worker without a result
    def read(self, task: Callable[[Reader], Any]) -> Any: ...
    def kill(self, kind: str, number: int) -> None: ...
    def stop(self, reason: str) -> None: ...
    def status(self) -> dict[str, Any]: ...
    def metrics(self) -> list[tuple[str, MetricsSnapshot]]: ...
    def contents(self) -> list[bytes]: ...
    def close(self) -> None: ...


class LocalCluster:
    """A cluster whose servers, controller and workers all run in this process.

    Args:
        servers: The number of servers, or "colocated" for one per worker.
        workers: The number of workers.
        seed: If set, run in a deterministic simulator with virtual time, with bitwise reproducible results. Otherwise
            each component runs in its own thread.
        record: A new directory in which the servers record all updates for `psctl replay`. The recording is complete
            after `close`.
        network: Simulated transfer and compute costs (`ps.sim.network.Network`). By default a message takes 1 to 2 ms.
            Requires `seed`.
        staleness: Exact staleness, in commits, to impose on the pushes of a single asynchronous worker; see
            `ps.sim.imposed_staleness`. Requires `seed`.
        **options: Other `ps.config.RunConfig` options, named like the flags of `psctl run`.

    Example:
        with ps.LocalCluster(servers=2, workers=4, consistency="ssp:staleness=3", seed=1) as cluster:
            results = cluster.run(train)
    """

    def __init__(
        self,
        servers: int | Literal["colocated"] = 1,
        workers: int = 1,
        *,
        seed: int | None = None,
        record: str | os.PathLike[str] | None = None,
        network: Network | None = None,
        staleness: str | None = None,
        **options: Any,
    ) -> None:
        self.config = RunConfig.check(resolve_counts({"servers": servers, "workers": workers, "seed": seed, **options}))
        self._pid = os.getpid()
        self._started = self._closed = False
        self._snapshot_cache, self._snapshot_lock = SnapshotCache(), Lock()  # shared by all readers
        self._aborted_ranks: list[int] = []  # ranks that were still running when the cluster was closed
        self._backend: Backend
        self.config = _resolve_resume(self.config, recording=record is not None)
        folder = None if record is None else create_recording_dir("record", Path(record))
        if seed is None:
            replicas = None if self.config.replicas == 1 else self.config.replicas
            for name, value in (("network", network), ("staleness", staleness), ("replicas", replicas)):
                if value is not None:
                    raise ConfigError(
                        f"{name}: LocalCluster supports this option only in the simulator. Also pass seed=0."
                    )
            from ps.cluster.threads import ThreadBackend

            self._backend = ThreadBackend(self.config, folder)
        else:
            from ps.sim.local_cluster_backend import VirtualBackend

            self._backend = VirtualBackend(self.config, network, staleness, folder)

    def run(self, train: Train, *, timeout: float | None = None) -> list[Any]:
        """Run `train(client)` on every worker and wait for all of them to finish.

        If workers raise exceptions, the earliest one is re-raised.

        Args:
            train: A regular or async function that takes a client.
            timeout: Wall-clock seconds to wait. By default there is no limit.

        Returns:
            The return values in rank order, with None for killed workers.

        Raises:
            StoppedError: The job ended for another reason, such as a lost server.
            DeadlineError: The timeout expired.
        """
        _check_timeout("run", timeout)
        self.start(train)
        return self.results(timeout=timeout)

    def start(self, train: Train) -> None:
        """Start `train(client)` on every worker without blocking. Follow up with `status`, `results` or `stop`."""
        self._check_usable("start")
        if self._started:
            raise ConfigError("LocalCluster: A cluster can run only one job. Create a new cluster.")
        if not callable(train):
            raise ConfigError(f"run: expected a function that takes a client, got {train!r}")
        self._started = True
        self._backend.start(_as_sync(train))

    def results(self, *, timeout: float | None = None) -> list[Any]:
        """Wait for all workers to finish and return their results in rank order. See `run`."""
        self._check_started("results")
        _check_timeout("results", timeout)
        if not self._backend.join(timeout):
            running = ", ".join(f"worker {rank} (at clock {clock})" for rank, clock in self._backend.running().items())
            when = "The simulation has no events left, but" if timeout is None else f"After {timeout:g} s,"
            raise DeadlineError(f"results: {when} train has not returned in {running}. Wait longer, or call close().")
        failures = self._backend.failures
        root_causes = [error for error in failures if not isinstance(error, StoppedError)]
        for error in root_causes or failures:
            raise error
        if self._aborted_ranks:
            raise StoppedError(
                f"The cluster was closed while workers {self._aborted_ranks} were running, so they have no results."
            )
        return self._backend.results()

    def pull(
        self,
        names: list[str] | None = None,
        *,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Return the servers' current values, during or after the run.

        Waits until parameters are registered. See `Reader.pull` for the arguments and errors.
        """
        self._check_usable("pull")
        self._check_started("pull")
        _check_timeout("pull", timeout)
        values: dict[str, Array] = self._backend.read(lambda reader: reader.pull(names, rows=rows, timeout=timeout))
        return values

    def state_dict(self, *, timeout: float | None = None) -> dict[str, Array]:
        """Return the whole model, including a PyTorch model's buffers. See `Reader.state_dict`."""
        self._check_usable("state_dict")
        self._check_started("state_dict")
        _check_timeout("state_dict", timeout)
        values: dict[str, Array] = self._backend.read(lambda reader: reader.state_dict(timeout=timeout))
        return values

    def table(self, name: str, *, timeout: float | None = None) -> tuple[Int64, Float32]:
        """Return `(ids, rows)` for all stored rows of a table, sorted by id. Raises the same errors as `pull`."""
        self._check_usable("table")
        self._check_started("table")
        _check_timeout("table", timeout)
        result: tuple[Int64, Float32] = self._backend.read(lambda reader: reader.table(name, timeout=timeout))
        return result

    @overload
    def snapshot(
        self, *, max_age: float | None = None, have: None = None, timeout: float | None = None
    ) -> Snapshot: ...
    @overload
    def snapshot(
        self, *, max_age: float | None = None, have: int | None, timeout: float | None = None
    ) -> Snapshot | None: ...
    def snapshot(
        self, *, max_age: float | None = None, have: int | None = None, timeout: float | None = None
    ) -> Snapshot | None:
        """Return a versioned snapshot of the latest values, for programs that poll.

        See `Reader.snapshot`. In a seeded cluster, `max_age` is in virtual seconds.
        """
        self._check_usable("snapshot")
        self._check_started("snapshot")

        def read_snapshot(reader: Reader) -> Snapshot | None:
            with self._snapshot_lock:
                reader.kept = self._snapshot_cache
                return reader.snapshot(max_age=max_age, have=have, timeout=timeout)

        result: Snapshot | None = self._backend.read(read_snapshot)
        return result

    def status(self) -> dict[str, Any]:
        """Return the state and progress of all workers and servers as built-in types. See `ps.controller.status`."""
        return self._backend.status()

    def metrics(self) -> list[tuple[str, MetricsSnapshot]]:
        """Return the metrics of each peer, paired with its name, such as "worker:0" or "server:1"."""
        return self._backend.metrics()

    def kill(self, peer: str) -> None:
        """Simulate a crash of a peer, such as "worker:1" or "server:0"."""
        self._check_usable("kill")
        self._check_started("kill")
        kind, _, number = peer.partition(":")
        limit = {"worker": self.config.workers, "server": self.config.servers}.get(kind, 0)
        if not number.isdecimal() or int(number) >= limit:
            peers = f"worker:0 to worker:{self.config.workers - 1}, server:0 to server:{self.config.servers - 1}"
            raise ConfigError(f"kill: expected one of {peers}, got {peer!r}")
        self._backend.kill(kind, int(number))

    def stop(self, reason: str = "stopped by its owner") -> None:
        """Stop the job gracefully: `client.should_stop` becomes true on every worker."""
        self._check_usable("stop")
        self._backend.stop(reason)

    def checksum(self) -> str:
        """Return a checksum of all values and optimizer state, for comparing runs bitwise."""
        return f"{checksum(self._backend.contents()):08x}"

    def close(self) -> None:
        """Shut down the cluster. Workers that are still running exit at their next client call."""
        if self._pid == os.getpid():
            if not self._closed:
                self._closed = True
                self._aborted_ranks = sorted(self._backend.running())
            self._backend.close()  # runs on every call: a close from inside `train` cannot join the threads

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def _check_usable(self, call: str) -> None:
        if self._pid != os.getpid():
            raise ConfigError(
                f"{call}: This cluster was created before a fork and belongs to the parent process. Create a "
                "LocalCluster in the child, or start children with 'spawn'."
            )
        if self._closed:
            raise ConfigError(f"{call}: This cluster is closed. Make the call before close() or inside the with block.")

    def _check_started(self, call: str) -> None:
        if not self._started:
            raise ConfigError(f"{call}: No job has started. Call run(train) or start(train) first.")

    def _repr_html_(self) -> str:
        status = self.status()
        rows = [
            (f"worker {w['rank']}", w["state"], f"clock {w['clock']}", _format_metrics(w["logged"]))
            for w in status["workers"]
        ] + [
            (f"server {s['shard']}", f"{s['slices']} slices", f"{s['bytes']:,} bytes", f"version {s['version']}")
            for s in status["servers"]
        ]
        state = (status["stopped"] or ("running" if self._started else "not started")).partition("\n")[0]
        caption = escape(f"ps.LocalCluster: {self.config.consistency}, {self.config.optimizer_in_words}, {state}")
        cells = ("".join(f"<td>{escape(cell)}</td>" for cell in row) for row in rows)
        return f"<table><caption>{caption}</caption>{''.join(f'<tr>{row}</tr>' for row in cells)}</table>"


def _format_metrics(logged: dict[str, float]) -> str:
    return ", ".join(f"{name}={value:.4g}" for name, value in logged.items())


def _check_timeout(call: str, timeout: float | None) -> None:
    if timeout is not None and not timeout > 0:
        raise ConfigError(f"{call}: timeout: expected seconds > 0, or None for no limit, got {timeout!r}")


def _as_sync(train: Any) -> SyncTrain:
    """Wrap an async training function so that it runs in its own event loop. Other functions are returned as is."""
    if not (inspect.iscoroutinefunction(train) or inspect.iscoroutinefunction(type(train).__call__)):
        sync_train: SyncTrain = train
        return sync_train

    def run(client: Client) -> Any:
        async_client = AsyncClient(client)
        try:
            return asyncio.run(train(async_client))
        finally:
            async_client.end_thread()

    return run


@overload
def connect(role: Literal["worker"] = "worker", *, key: str | None = None) -> Client: ...
@overload
def connect(role: Literal["reader"], *, key: str | None = None) -> Reader: ...
def connect(role: str = "worker", *, key: str | None = None) -> Client | Reader:
    """Connect this process to the cluster at PS_CONTROLLER, which `psctl run` sets.

    Without PS_CONTROLLER, start an embedded single-worker cluster and print a notice to stderr. Its options come from
    variables named after the `RunConfig` fields, such as PS_CONSISTENCY and PS_OPTIMIZER.

    In a script that `psctl` has not started, connecting to PS_CONTROLLER from the main thread makes SIGTERM set
    `client.should_stop` until the client is closed, unless the script has its own handler.

    Args:
        role: "worker" returns a `Client`, and "reader" returns a read-only `Reader`.
        key: Path of the cluster's key file. Defaults to PS_KEY. An embedded cluster ignores it.

    Raises:
        ConfigError: The role or a variable is invalid, or the controller rejected the connection.
        DeadlineError: A peer did not respond in time.
    """
    if role not in ("worker", "reader"):
        raise ConfigError(f"connect: role: expected 'worker' or 'reader', got {role!r}")
    if role == "worker" and (client := CURRENT_CLIENT.get()) is not None:
        return client
    if os.environ.get("PS_CONTROLLER"):
        from ps.cluster import join_cluster

        return join_cluster.join_worker(key) if role == "worker" else join_cluster.join_reader(key)
    if role != "worker":
        raise ConfigError(
            "connect: A reader needs a running cluster, but PS_CONTROLLER is not set. Set it, or use "
            "LocalCluster.pull to read from a cluster in this process."
        )
    from ps.cluster.threads import start_embedded_cluster

    return start_embedded_cluster(
        _resolve_resume(RunConfig.check(resolve_counts(options_from_environment())), recording=False)
    )


def options_from_environment() -> dict[str, Any]:
    """Read and validate the run options in PS_<NAME> variables. A ConfigError names the responsible variables."""
    known = {f"PS_{name.upper()}": name for name in (*FLAG_OPTIONS, *ALIASES)}
    options: dict[str, Any] = {}
    for variable, value in sorted(os.environ.items()):
        if variable in known:
            options[known[variable]] = value
        elif variable.startswith("PS_") and (similar := get_close_matches(variable, known, 1, cutoff=0.85)):
            if not (similar[0].startswith(variable) or variable.startswith(similar[0])):
                raise ConfigError(f"environment variable {variable}: Unknown run option. Did you mean {similar[0]}?")
            # Probably another system's variable, such as ps-lite's PS_RESEND, rather than a typo.
            print(f"ps: Ignoring {variable}. If you meant the run option, set {similar[0]}.", file=sys.stderr)
    if message := _validation_error(options):
        raise ConfigError(f"environment variable {_responsible_variables(options, message)}: {message}")
    if options.get("workers", "1") != "1":
        raise ConfigError(
            f"environment variable PS_WORKERS: expected 1 for an embedded cluster, got "
            f"{options['workers']}; use ps.LocalCluster(workers={options['workers']})"
        )
    return options


def _resolve_resume(config: RunConfig, recording: bool) -> RunConfig:
    """Select the checkpoint to resume from, if any, and report the choice on stderr."""
    config, messages = resolve_resume(config, records=recording)
    for message in messages:
        print(f"ps: {message}", file=sys.stderr)
    return config


def _validation_error(options: Mapping[str, Any]) -> str:
    try:
        RunConfig.check(resolve_counts(options))
    except ConfigError as error:
        return str(error)
    return ""


def _responsible_variables(options: Mapping[str, Any], message: str) -> str:
    """Return the variables that cause a validation error: those whose removal changes or fixes it."""
    names = [name for name in options if _validation_error({k: v for k, v in options.items() if k != name}) != message]
    return ", ".join(f"PS_{name.upper()}" for name in names or options)
