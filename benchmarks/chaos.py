"""Chaos test: kill, pause and partition servers and workers during training, and verify the result.

    python -m benchmarks.chaos --seconds 600 --consistency bsp --data DIR

Runs two replicated servers and three workers on this machine, and injects a random fault every few seconds. Workers
may be hit at any time; a primary or follower only while every shard is fully replicated. Training is then repeated
without faults (for a tenth of the clocks, unless the consistency model is `bsp`).

Every server counts each push, and each worker logs its acknowledged pushes. The last output line is JSON, in which
`lost` and `doubled` count pushes that were not applied exactly once. The exit code is 1 if there are any, or if under
`bsp` the parameters of the two runs are not bitwise identical.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import select
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.chaos_worker import ACK, DATA_FILES, SIDE, counter_index, counter_name
from examples.digits import load
from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
from ps.experiments import netlab
from ps.launch.options import ProcessPlacement, RunOptions
from ps.launch.run import run_cluster

SERVERS, WORKERS = 2, 3
HOSTS = WORKERS + 2 * SERVERS
NAME = "CHAOS_NAME"  # environment variable that identifies each child process
FAULTS = {"worker": ["kill", "stop"], "server": ["kill", "stop", "hang"]}  # "hang" is a permanent SIGSTOP
RESTARTS = 1_000_000
PAUSE_S = (0.1, 4.0)  # duration range of pauses and partitions; spans the server lease timeout
SETTLE_S = 0.5  # time for the controller to notice a server's new state
POLL_S = 0.05
STOP_MARGIN = 200  # clocks added to the final clock, so that no worker passes it before reading it
Array = np.ndarray[Any, Any]


# ---- Process placement ----


def host_number(name: str) -> int:
    """Return the number of a process's dedicated netlab host under --cuts. Worker 0 is on h1."""
    kind, _, number = name.partition(" ")
    return int(number) + (1 if kind == "worker" else 1 + WORKERS)


def place_locally(name: str) -> ProcessPlacement:
    return ProcessPlacement(env={NAME: name})


def place_on_netlab(name: str) -> ProcessPlacement:
    if name == "controller":
        return ProcessPlacement((), netlab.ADDRESS.format(number=HOSTS + 1))
    number = host_number(name)
    prefix = (*netlab.executable(), "run", f"h{number}", "--")
    return ProcessPlacement(prefix, netlab.ADDRESS.format(number=number), {NAME: name})


def children() -> dict[int, str]:
    """Return the names of the worker and server child processes by pid, such as "worker 2"."""
    names = {}
    for task in Path("/proc/self/task").iterdir():
        for pid in map(int, (task / "children").read_text().split()):
            with suppress(OSError):
                for entry in Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0"):
                    if entry.startswith(f"{NAME}="):
                        names[pid] = entry.partition("=")[2]
    return names


# ---- Fault injection ----


@dataclass
class FaultInjector:
    """A thread that injects faults for `seconds` and then publishes the clock at which training ends.

    Signals are sent through pidfds, so they cannot reach an unrelated process that reuses a pid.
    """

    folder: Path
    seconds: float
    every_s: float
    random: random.Random
    cuts: bool
    faults: Counter[str] = field(default_factory=Counter)
    stopped: dict[float, int] = field(default_factory=dict)  # resume time -> pidfd
    server: int | None = None  # pidfd of the server that was hit last
    settled_at: float = 0.0  # time by which the cluster has noticed that fault
    started_at: float = 0.0

    def __post_init__(self) -> None:
        self.thread = threading.Thread(target=self.run)

    def start(self, control: ControlServer) -> None:
        self.control = control
        self.thread.start()

    def run(self) -> None:
        while not self.is_over() and min(self.clocks()) == 0:
            time.sleep(POLL_S)
        self.started_at = time.monotonic()
        next_at = self.started_at + self.every_s
        while not self.is_over() and (now := time.monotonic()) < self.started_at + self.seconds:
            self.resume_paused(now)
            if now >= next_at:
                next_at = now + self.every_s * self.random.uniform(0.2, 1.8)
                self.inject_fault(now)
            time.sleep(POLL_S)
        self.resume_paused(float("inf"))
        (self.folder / "until.part").write_text(str(max(self.clocks()) + STOP_MARGIN))
        (self.folder / "until.part").rename(self.folder / "until")

    def is_over(self) -> bool:
        return self.control.outcome is not None

    def clocks(self) -> list[int]:
        """Return each worker's completed clocks, from its acknowledgment log."""
        return [int(read_acks(self.folder, rank, last=True)["clock"].max(initial=-1)) + 1 for rank in range(WORKERS)]

    def log(self, message: str) -> None:
        print(f"{time.monotonic() - self.started_at:6.1f} s, clock {max(self.clocks())}: {message}", flush=True)

    def inject_fault(self, now: float) -> None:
        """Inject one fault into a random worker or, if every shard has a ready follower, possibly a server."""
        processes = children()
        primaries = self.primaries(processes, now)
        kind = self.random.choice(["worker", "server"] if primaries else ["worker"])
        if not (candidates := [pid for pid, name in processes.items() if name.startswith(kind)]):
            return
        pid = self.random.choice(candidates)
        fault = self.random.choice([*FAULTS[kind], *["cut"] * self.cuts])
        role = kind if kind == "worker" else "leader" if pid in primaries else "follower"
        seconds = self.random.uniform(*PAUSE_S)
        self.faults[f"{fault} {role}"] += 1
        label = (
            processes[pid]
            if kind == "worker"
            else f"{processes[pid]} ({'primary' if pid in primaries else 'follower'})"
        )
        self.log(f"{fault} {label}" + (f": {seconds:.1f} s" if fault in ("stop", "cut") else ""))
        victim = os.pidfd_open(pid)
        if fault == "cut":
            netlab.partition_host(f"h{host_number(processes[pid])}", seconds)
        else:
            signal.pidfd_send_signal(victim, signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
        if kind == "server":
            self.server, self.settled_at = victim, float("inf") if fault == "hang" else now + seconds + SETTLE_S
        if fault == "stop":
            self.stopped[now + seconds] = victim

    def resume_paused(self, now: float) -> None:
        """Resume the processes whose pause has expired."""
        for deadline in [deadline for deadline in self.stopped if deadline <= now]:
            with suppress(ProcessLookupError):
                signal.pidfd_send_signal(self.stopped.pop(deadline), signal.SIGCONT)

    def primaries(self, processes: dict[int, str], now: float) -> dict[int, int]:
        """Return {pid: shard} of the primaries, or {} while the cluster could not survive losing a server."""
        if self.server is not None and select.select([self.server], [], [], 0)[0]:  # it has exited
            self.server, self.settled_at = None, now + SETTLE_S
        if now < self.settled_at or sum(name.startswith("server") for name in processes.values()) < 2 * SERVERS:
            return {}
        servers = self.control.status()["servers"]
        if any(server["follower"] != "ready" for server in servers):
            return {}
        return {server["pid"]: server["shard"] for server in servers}


# ---- Running and verification ----


def read_acks(folder: Path, rank: int, last: bool = False) -> Array:
    """Return a worker's acknowledged pushes in order, or only the latest if `last` is set."""
    path = folder / f"acks-{rank}"
    if not path.exists() or not (size := path.stat().st_size):
        return np.empty(0, ACK)
    return np.fromfile(path, ACK, offset=size - ACK.itemsize if last else 0)


def run(folder: Path, consistency: str, place: Callable[[str], ProcessPlacement], chaos: FaultInjector | None) -> None:
    """Run the cluster, with faults if `chaos` is given. Exit if the run fails."""

    def control(config: RunConfig) -> ControlServer:
        controller = ControlServer(config, host=place("controller").address, hold=True)
        if chaos is not None:
            chaos.start(controller)
        return controller

    config = {"servers": SERVERS, "workers": WORKERS, "replicas": 2, "consistency": consistency, "optimizer": "add"}
    options = RunOptions(
        str(Path(__file__).with_name("chaos_worker.py")),
        (str(folder),),
        {**config, "on_worker_loss": "wait"},
        max_restarts=RESTARTS,
        log_dir=str(folder / "logs"),
        quiet=True,
        place=place,
    )
    code = run_cluster(options, make_control=control)
    if chaos is not None and chaos.thread.ident is not None:  # the thread never starts if startup fails
        chaos.thread.join()
    if code:
        sys.exit(f"chaos: The run failed with exit code {code}. Use --folder to keep its files.")


def count_pushes(folder: Path) -> dict[str, Any]:
    """Verify exactly-once delivery using the servers' counters and the workers' logs.

    In the result, `lost` counts pushes of completed clocks that were not applied, `doubled` counts pushes applied more
    than once, and `unheard` counts pushes whose worker died before the acknowledgment.
    """
    until = int((folder / "until").read_text())
    columns = [np.bincount(cells, minlength=SIDE) for cells in counter_index(np.arange(until))[1]]
    lost = doubled = 0
    with np.load(folder / "values.npz") as values:
        for server in range(SERVERS):
            excess = (values[counter_name(server)] - columns).astype(int)
            lost += int(-excess.clip(max=0).sum(axis=2).min(axis=1).sum())
            doubled += int(excess.clip(min=0).sum(axis=2).max(axis=1).sum())
        for version in values["versions"]:  # every push increments the version of every slice
            lost += max(WORKERS * until + 1 - int(version), 0)
            doubled += max(int(version) - WORKERS * until - 1, 0)
    acked = [np.unique(read_acks(folder, rank)["clock"]) for rank in range(WORKERS)]
    unacked = WORKERS * until - sum(map(len, acked))
    return {"clocks": until, "pushes": WORKERS * until, "unheard": unacked, "lost": lost, "doubled": doubled}


def measure_progress(folder: Path) -> tuple[float, float]:
    """Return the clocks per second, and the longest time in seconds during which no worker completed a clock."""
    ns = np.sort(np.concatenate([read_acks(folder, rank)["ns"] for rank in range(WORKERS)]))
    return len(ns) / WORKERS / float(ns[-1] - ns[0]) * 1e9, float(np.diff(ns).max()) / 1e9


def bitwise_equal(left: Path, right: Path) -> bool:
    with np.load(left / "values.npz") as a, np.load(right / "values.npz") as b:
        return a.files == b.files and all(a[name].tobytes() == b[name].tobytes() for name in a.files)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--seconds", type=float, default=60.0, help="duration of fault injection (default %(default)g)")
    add("--every", type=float, default=4.0, metavar="SECONDS", help="mean time between faults (default %(default)g)")
    add("--consistency", default="bsp", metavar="SPEC", help="bsp, ssp:staleness=3, async (default %(default)s)")
    add("--data", type=Path, metavar="DIR", help="MNIST folder or its parent (default: scikit-learn's digits)")
    add("--seed", type=int, default=1, help="random seed for the fault schedule (default %(default)s)")
    add("--folder", type=Path, help="new folder in which to keep all files (default: a temporary folder)")
    add("--cuts", action="store_true", help="also inject network partitions; requires root")
    add("--inside", action="store_true", help=argparse.SUPPRESS)  # already inside the netlab network
    options = parser.parse_args()
    if options.cuts and not options.inside:
        if (reason := netlab.unavailable_reason()) is not None:
            parser.error(f"--cuts: {reason}")
        command = [sys.executable, "-m", "benchmarks.chaos", *sys.argv[1:], "--inside"]
        sys.exit(netlab.run_on_hosts({f"h{n + 1}": None for n in range(HOSTS)}, f"chaos{os.getpid()}", command))
    with tempfile.TemporaryDirectory(prefix="chaos-") as temporary:
        folder = options.folder or Path(temporary)
        faulty, baseline = folder / "troubled", folder / "calm"
        faulty.mkdir(parents=True)
        baseline.mkdir()
        data = load(options.data)
        for name, array in zip(DATA_FILES, (*data.train, *data.test), strict=True):
            np.save(folder / name, array)
        place = place_on_netlab if options.cuts else place_locally
        chaos = FaultInjector(faulty, options.seconds, options.every, random.Random(options.seed), options.cuts)
        run(faulty, options.consistency, place, chaos)
        counts = count_pushes(faulty)
        is_exact = options.consistency == "bsp"
        print(f"Repeating {counts['clocks']} clocks without faults" if is_exact else "Fault-free run", flush=True)
        (baseline / "until").write_text(str(counts["clocks"] if is_exact else counts["clocks"] // 10))
        run(baseline, options.consistency, place, None)
        (steps, standstill_s), (baseline_steps, _) = measure_progress(faulty), measure_progress(baseline)
        same = bitwise_equal(faulty, baseline) if is_exact else None
    speeds = {"steps/s": round(steps, 1), "in peace": round(baseline_steps, 1), "standstill_s": round(standstill_s, 2)}
    print(json.dumps({"faults": dict(sorted(chaos.faults.items())), **counts, **speeds, "same bytes": same}))
    sys.exit(counts["lost"] > 0 or counts["doubled"] > 0 or same is False)


if __name__ == "__main__":
    main()
