"""Soak test: one elastic `psctl run --on ssh` job on five emulated hosts, with a fault every minute.

    python -m benchmarks.soak --consistency async

Requires root, OpenSSH's server and SeaweedFS. Hosts are killed, preempted, cut off and added, single processes are
killed, and the checkpoint storage fails. The launcher's host is spared, and a fault waits until every shard has copies
on two hosts. After the last fault, the job trains its remaining examples at full speed.

The last output line is JSON. The exit code is 1 if the job failed or restarted from a checkpoint, lost or doubled an
update, or miscounted its examples.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file

from benchmarks import emulated_hosts, seaweedfs
from benchmarks.emulated_hosts import PSCTL, EmulatedHosts, address, emulate_hosts
from benchmarks.soak import oracle, storage, watch
from benchmarks.soak.faults import HOSTS, LAUNCHER, SCHEDULE, Faults

FLAGS = "--on ssh --hosts hosts.txt --workers 2:8 --servers 2:4 --replicas 2 --checkpoint-dir s3://runs/soak"
TEST_FLAGS = "--checkpoint-every 30s --optimizer add --save model.safetensors --key key"
DATASET_SUMMARY = r"([\d,]+) examples trained, ([\d,]+) skipped, ([\d,]+) repeated"
WAIT_S = 600.0
POLL_S = 0.2
SETTLED_S = 5.0  # without a change of the placement; a replica that moves leaves its shard unprotected for a moment


def unavailable_reason() -> str | None:
    """Return why the soak test cannot run on this machine, or None if it can."""
    return emulated_hosts.unavailable_reason(needs_ssh=True) or (
        None if seaweedfs.find_weed() else seaweedfs.NOT_INSTALLED
    )


class Soak:
    """One job and the faults that hit it."""

    def __init__(self, hosts: EmulatedHosts, options: argparse.Namespace) -> None:
        self._hosts, self._options, self._folder = hosts, options, hosts.folder
        self._faults, self._started_at = Faults(hosts, options.seed, self._log), time.monotonic()
        self._injected = 0

    def run(self) -> dict[str, Any]:
        """Run the job to its end and return the summary."""
        self._launch()
        self._wait("all hosts to train", lambda: len({j.host for j in oracle.read_journals(self._folder)}) == HOSTS)
        controller = re.findall(r"psctl status (\S+) --key", self._output())[-1]
        self._hosts.start(LAUNCHER, sys.executable, "-m", watch.__name__, controller, "key", log="placement.log")
        self._wait("replication", self._is_protected)
        start = self._started_at = time.monotonic()
        self._log("training has begun")
        self._inject_faults(start)
        self._sleep_until(start + self._options.seconds)
        window = start, time.monotonic()
        self._log("training the remaining examples")
        (self._folder / "finish").touch()
        self._wait("the job to finish", lambda: self._launcher.poll() == 0)
        return self._summarize(window)

    def _launch(self) -> None:
        hosts, options, ssh_config = self._hosts, self._options, self._hosts.configure_ssh()
        (self._folder / "journals").mkdir()
        self._launcher = hosts.start(LAUNCHER, sys.executable, "-m", storage.__name__, address(LAUNCHER), log="s3.log")
        for _ in range(HOSTS):
            self._faults.add_host()
        hosts.output(LAUNCHER, *PSCTL, "key", "key")
        self._wait("the storage", (self._folder / storage.READY).exists)
        env = seaweedfs.client_environment(address(LAUNCHER), storage.PORT)
        flags = [*FLAGS.split(), *TEST_FLAGS.split(), f"--consistency={options.consistency}"]
        flags += [f"--engine-args=-F {ssh_config}", *(f"--env={name}" for name in env if name.startswith("AWS_"))]
        examples = round(HOSTS * (options.seconds + 60) / options.step_s)  # more than the job can train in time
        script = [str(Path(__file__).with_name("train.py")), str(examples), str(options.step_s), options.split]
        self._launcher = hosts.start(LAUNCHER, *PSCTL, "run", *flags, *script, log="job.log", env=env)

    def _inject_faults(self, start: float) -> None:
        options = self._options
        due_times = np.arange(start + options.every / 2, start + options.seconds, options.every)
        for due, kind in zip(due_times, itertools.cycle(options.faults)):
            self._sleep_until(due)
            self._wait("replication", self._is_protected)
            self._faults.inject(kind)
            self._injected += 1
            self._sleep_until(time.monotonic() + min(options.every / 2, 10))  # until the status shows the fault

    def _output(self) -> str:
        return (self._folder / "job.log").read_text()

    def _placements(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self._folder / "placement.log").read_text().split("\n")[:-1]]

    def _is_protected(self) -> bool:
        latest = self._placements()[-1:]
        return any(not state["unprotected"] and time.monotonic() > state["at"] + SETTLED_S for state in latest)

    def _sleep_until(self, moment: float) -> None:
        self._wait("the next fault", lambda: time.monotonic() >= moment, timeout_s=math.inf)

    def _wait(self, what: str, is_met: Callable[[], bool], timeout_s: float = WAIT_S) -> None:
        deadline = time.monotonic() + timeout_s
        while not is_met():
            if (code := self._launcher.poll()) is not None and not is_met():
                sys.exit(f"soak: Exit code {code} while waiting for {what}. Use --folder to keep the logs.")
            if time.monotonic() > deadline:
                sys.exit(f"soak: Waited {timeout_s:g} s for {what}. Use --folder to keep the logs.")
            self._faults.repair_due()
            time.sleep(POLL_S)

    def _log(self, message: str) -> None:
        print(f"{time.strftime('%X')} {time.monotonic() - self._started_at:6.1f} s: {message}", flush=True)

    def _summarize(self, window: oracle.Interval) -> dict[str, Any]:
        journals, output = oracle.read_journals(self._folder), self._output()
        counts_SE = np.stack(list(load_file(self._folder / "model.safetensors").values()))
        totals = [int(number.replace(",", "")) for number in re.findall(DATASET_SUMMARY, output)[-1]]
        changes = itertools.pairwise(state for state in self._placements() if state["at"] < window[1])
        return {
            "faults": self._injected,
            "seconds": round(window[1] - window[0]),
            **oracle.count_updates(counts_SE, journals),
            "reported": dict(zip(("trained", "skipped", "repeated"), totals, strict=True)),
            "job_restarts": output.count("Restarting all processes"),
            "last_checkpoint": int(re.findall(r"Wrote checkpoint (\d+)", output)[-1]),
            "storage_errors": (self._folder / "s3.log").read_text().count("Failed a request"),
            "unprotected_s": round(sum(b["at"] - a["at"] for a, b in changes if a["unprotected"])),
            **oracle.measure_training(journals, self._faults.outages, window),
        }


def is_correct(summary: dict[str, Any]) -> bool:
    """Return whether every update counted once, and the job's own totals account for every example."""
    reported = summary["reported"]
    is_counted = reported["trained"] == summary["examples"] and reported["repeated"] >= summary["repeated"]
    return is_counted and not (summary["lost"] or summary["doubled"] or summary["job_restarts"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--consistency", default="async", metavar="SPEC", help="bsp or async (default %(default)s)")
    add("--seconds", type=float, default=900.0, help="duration of fault injection (default %(default)g)")
    add("--every", type=float, default=60.0, metavar="SECONDS", help="time between faults (default %(default)g)")
    add("--faults", nargs="+", choices=SCHEDULE, default=SCHEDULE, help="faults to repeat in order (default: all)")
    add("--step-s", type=float, default=2.0, help="compute time of a step (default %(default)g)")
    add("--split", choices=("shard", "leased"), default="leased", help="function of ps.data (default %(default)s)")
    add("--seed", type=int, default=1, help="random seed for the choice of hosts (default %(default)s)")
    add("--folder", type=Path, help="new folder in which to keep all files (default: a temporary folder)")
    options = parser.parse_args()
    if (reason := unavailable_reason()) is not None:
        parser.error(reason)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # remove the network
    rounds = math.ceil(options.seconds / options.every / len(options.faults))
    with tempfile.TemporaryDirectory(prefix="soak-") as temporary:
        (folder := (options.folder or Path(temporary)).resolve()).mkdir(parents=True, exist_ok=True)
        with emulate_hosts(HOSTS + rounds * options.faults.count("new-host"), folder) as hosts:
            summary = Soak(hosts, options).run()
    print(json.dumps(summary))
    sys.exit(not is_correct(summary))


if __name__ == "__main__":
    main()
