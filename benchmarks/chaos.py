"""Servers and workers are killed, stopped and cut off while a network learns: is the result still the same?

    python -m benchmarks.chaos --seconds 600 --consistency bsp --data DIR

Two servers with a follower each, and three workers, on this machine. Every few seconds somebody is hurt, at random: a
worker at any time, a server, leading or following, once no shard has a copy less. The same clocks are then trained
again in peace (a tenth of them unless it is `bsp`). The last line is JSON. `lost` and `doubled` count pushes: each is
entered in a table on every server, each worker keeps a file of those that it was told were applied, and every clock of
every worker must be in the tables once. Exit code 1 if one is not, or if under `bsp` a byte of the values differs.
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

from benchmarks.chaos_worker import PARTS, SIDE, TOLD, name_of, place_of
from examples.digits import load
from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
from ps.experiments import netlab
from ps.launch.options import Place, RunOptions
from ps.launch.run import run_cluster

SERVERS, WORKERS = 2, 3
HOSTS = WORKERS + 2 * SERVERS
NAME = "CHAOS_NAME"  # in the environment of each process: who it is
HOW = {"worker": ["kill", "stop"], "server": ["kill", "stop", "hang"]}  # who hangs is stopped for ever
RESTARTS = 1_000_000
PAUSE_S = (0.1, 4.0)  # of a stop or a cut: shorter and longer than a server's lease
SETTLE_S = 0.5  # until the controller has noticed what became of a server
LOOK_S = 0.05
AHEAD = 200  # clocks: who reads where to stop has not been there yet
Array = np.ndarray[Any, Any]


# ---- who is there ---------------------------------------------------------------------------------------------------


def host_of(name: str) -> int:
    """Each process has its own, with --cuts: h1 is that of worker 0."""
    kind, _, number = name.partition(" ")
    return int(number) + (1 if kind == "worker" else 1 + WORKERS)


def place_here(name: str) -> Place:
    """On this machine."""
    return Place(env={NAME: name})


def place_apart(name: str) -> Place:
    """On a host of its own."""
    if name == "controller":
        return Place((), netlab.ADDRESS.format(number=HOSTS + 1))
    number = host_of(name)
    return Place((netlab.COMMAND, "run", f"h{number}", "--"), netlab.ADDRESS.format(number=number), {NAME: name})


def children() -> dict[int, str]:
    """The worker and server processes of this one, by pid: "worker 2", "server 0"."""
    found = {}
    for task in Path("/proc/self/task").iterdir():
        for pid in map(int, (task / "children").read_text().split()):
            with suppress(OSError):
                for entry in Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0"):
                    if entry.startswith(f"{NAME}="):
                        found[pid] = entry.partition("=")[2]
    return found


# ---- who hurts them -------------------------------------------------------------------------------------------------


@dataclass
class Chaos:
    """Hurts the processes of one run for so many seconds, in a thread of its own; then says where training ends.

    Processes are held by pidfds: a signal never gets to another one that was given the same number.
    """

    folder: Path
    seconds: float
    every_s: float
    random: random.Random
    cuts: bool
    faults: Counter[str] = field(default_factory=Counter)
    stopped: dict[float, int] = field(default_factory=dict)  # when it goes on -> who
    server: int | None = None  # that was hurt last
    settled_at: float = 0.0  # others have seen what became of it
    began: float = 0.0

    def __post_init__(self) -> None:
        self.thread = threading.Thread(target=self.work)

    def start(self, control: ControlServer) -> None:
        self.control = control
        self.thread.start()

    def work(self) -> None:
        while not self.is_over() and min(self.clocks()) == 0:
            time.sleep(LOOK_S)
        self.began = time.monotonic()
        next_at = self.began + self.every_s
        while not self.is_over() and (now := time.monotonic()) < self.began + self.seconds:
            self.go_on(now)
            if now >= next_at:
                next_at = now + self.every_s * self.random.uniform(0.2, 1.8)
                self.hurt(now)
            time.sleep(LOOK_S)
        self.go_on(float("inf"))
        (self.folder / "until.part").write_text(str(max(self.clocks()) + AHEAD))
        (self.folder / "until.part").rename(self.folder / "until")

    def is_over(self) -> bool:
        return self.control.outcome is not None

    def clocks(self) -> list[int]:
        """That each worker has finished, by its own file."""
        return [int(told(self.folder, rank, last=True)["clock"].max(initial=-1)) + 1 for rank in range(WORKERS)]

    def say(self, what: str) -> None:
        print(f"{time.monotonic() - self.began:6.1f} s, clock {max(self.clocks())}: {what}", flush=True)

    def hurt(self, now: float) -> None:
        """A worker, or a server if each has a follower that is ready."""
        there = children()
        leading = self.leading(there, now)
        kind = self.random.choice(["worker", "server"] if leading else ["worker"])
        if not (found := [pid for pid, name in there.items() if name.startswith(kind)]):
            return
        pid = self.random.choice(found)
        how = self.random.choice([*HOW[kind], *["cut"] * self.cuts])
        role = kind if kind == "worker" else "leader" if pid in leading else "follower"
        seconds = self.random.uniform(*PAUSE_S)
        self.faults[f"{how} {role}"] += 1
        told = there[pid] if kind == "worker" else f"{there[pid]}, which {'leads' if pid in leading else 'follows'}"
        self.say(f"{how} {told}" + (f": {seconds:.1f} s" if how in ("stop", "cut") else ""))
        victim = os.pidfd_open(pid)
        if how == "cut":
            netlab.cut(f"h{host_of(there[pid])}", seconds)
        else:
            signal.pidfd_send_signal(victim, signal.SIGKILL if how == "kill" else signal.SIGSTOP)
        if kind == "server":
            self.server, self.settled_at = victim, float("inf") if how == "hang" else now + seconds + SETTLE_S
        if how == "stop":
            self.stopped[now + seconds] = victim

    def go_on(self, now: float) -> None:
        """Those that were stopped for long enough."""
        for at in [at for at in self.stopped if at <= now]:
            with suppress(ProcessLookupError):
                signal.pidfd_send_signal(self.stopped.pop(at), signal.SIGCONT)

    def leading(self, there: dict[int, str], now: float) -> dict[int, int]:
        """The leading server of each shard, by pid; nobody while one could not be spared."""
        if self.server is not None and select.select([self.server], [], [], 0)[0]:  # it has ended
            self.server, self.settled_at = None, now + SETTLE_S
        if now < self.settled_at or sum(name.startswith("server") for name in there.values()) < 2 * SERVERS:
            return {}
        servers = self.control.status()["servers"]
        if any(server["follower"] != "ready" for server in servers):
            return {}
        return {server["pid"]: server["shard"] for server in servers}


# ---- one run, and what is left of it --------------------------------------------------------------------------------


def told(folder: Path, rank: int, last: bool = False) -> Array:
    """What the worker was told was applied, in the order in which it was."""
    path = folder / f"told-{rank}"
    if not path.exists() or not (size := path.stat().st_size):
        return np.empty(0, TOLD)
    return np.fromfile(path, TOLD, offset=size - TOLD.itemsize if last else 0)


def run(folder: Path, consistency: str, place: Callable[[str], Place], chaos: Chaos | None) -> None:
    """Raises: SystemExit when it has failed."""

    def control(config: RunConfig) -> ControlServer:
        made = ControlServer(config, host=place("controller").address, hold=True)
        if chaos is not None:
            chaos.start(made)
        return made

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
    if chaos is not None and chaos.thread.ident is not None:  # else the run did not begin
        chaos.thread.join()
    if code:
        sys.exit(f"chaos: the run has failed with exit code {code}; --folder keeps its files")


def counted(folder: Path) -> dict[str, Any]:
    """What the tables of all servers and the workers' own files say of the pushes.

    lost: were told to be applied, or belong to a clock that was finished, and are not in the values. doubled: are in
    them more than once. unheard: their worker died before it was told.
    """
    until = int((folder / "until").read_text())
    columns = [np.bincount(cells, minlength=SIDE) for cells in place_of(np.arange(until))[1]]
    lost = doubled = 0
    with np.load(folder / "values.npz") as values:
        for server in range(SERVERS):
            over = (values[name_of(server)] - columns).astype(int)
            lost += int(-over.clip(max=0).sum(axis=2).min(axis=1).sum())
            doubled += int(over.clip(min=0).sum(axis=2).max(axis=1).sum())
        for version in values["versions"]:  # each push makes one, on every slice
            lost += max(WORKERS * until + 1 - int(version), 0)
            doubled += max(int(version) - WORKERS * until - 1, 0)
    heard = [np.unique(told(folder, rank)["clock"]) for rank in range(WORKERS)]
    unheard = WORKERS * until - sum(map(len, heard))
    return {"clocks": until, "pushes": WORKERS * until, "unheard": unheard, "lost": lost, "doubled": doubled}


def pace(folder: Path) -> tuple[float, float]:
    """Clocks a second, and the longest time in which no worker has finished one."""
    ns = np.sort(np.concatenate([told(folder, rank)["ns"] for rank in range(WORKERS)]))
    return len(ns) / WORKERS / float(ns[-1] - ns[0]) * 1e9, float(np.diff(ns).max()) / 1e9


def same_bytes(left: Path, right: Path) -> bool:
    with np.load(left / "values.npz") as one, np.load(right / "values.npz") as other:
        return one.files == other.files and all(one[name].tobytes() == other[name].tobytes() for name in one.files)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--seconds", type=float, default=60.0, help="of trouble (default %(default)g)")
    add("--every", type=float, default=4.0, metavar="SECONDS", help="between two faults, in the mean (%(default)g)")
    add("--consistency", default="bsp", metavar="SPEC", help="bsp, ssp:staleness=3, async (default %(default)s)")
    add("--data", type=Path, metavar="DIR", help="MNIST: its folder, or the one above (default: scikit-learn's digits)")
    add("--seed", type=int, default=1, help="of who is hurt, how and when (default %(default)s)")
    add("--folder", type=Path, help="a new one, for all files (default: a temporary one, which is removed)")
    add("--cuts", action="store_true", help="each process on a host of its own, which may be cut off; needs root")
    add("--inside", action="store_true", help=argparse.SUPPRESS)  # the hosts are made already
    options = parser.parse_args()
    if options.cuts and not options.inside:
        if (why := netlab.missing()) is not None:
            parser.error(f"--cuts: {why}")
        command = [sys.executable, "-m", "benchmarks.chaos", *sys.argv[1:], "--inside"]
        sys.exit(netlab.on_hosts({f"h{n + 1}": None for n in range(HOSTS)}, f"chaos{os.getpid()}", command))
    with tempfile.TemporaryDirectory(prefix="chaos-") as temporary:
        folder = options.folder or Path(temporary)
        troubled, calm = folder / "troubled", folder / "calm"
        troubled.mkdir(parents=True)
        calm.mkdir()
        data = load(options.data)
        for part, array in zip(PARTS, (*data.train, *data.test), strict=True):
            np.save(folder / part, array)
        place = place_apart if options.cuts else place_here
        chaos = Chaos(troubled, options.seconds, options.every, random.Random(options.seed), options.cuts)
        run(troubled, options.consistency, place, chaos)
        found = counted(troubled)
        is_exact = options.consistency == "bsp"
        print(f"the same in peace, {found['clocks']} clocks" if is_exact else "in peace", flush=True)
        (calm / "until").write_text(str(found["clocks"] if is_exact else found["clocks"] // 10))
        run(calm, options.consistency, place, None)
        (steps, standstill_s), (steps_in_peace, _) = pace(troubled), pace(calm)
        same = same_bytes(troubled, calm) if is_exact else None
    speeds = {"steps/s": round(steps, 1), "in peace": round(steps_in_peace, 1), "standstill_s": round(standstill_s, 2)}
    print(json.dumps({"faults": dict(sorted(chaos.faults.items())), **found, **speeds, "same bytes": same}))
    sys.exit(found["lost"] > 0 or found["doubled"] > 0 or same is False)


if __name__ == "__main__":
    main()
