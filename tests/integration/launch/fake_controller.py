"""A fake `ControlServer`, with minimal worker and server scripts that talk to it.

Workers send lines such as `RANK clock 5`, `RANK log loss 0.5`, `RANK done` or `RANK failed TEXT`, one per connection.
Servers use rank -1. The reply is sent after the line has taken effect, so tests need no sleeps.
"""

from __future__ import annotations

import socketserver
import sys
import threading
import time
from pathlib import Path
from typing import Any

from ps.config import RunConfig
from ps.controller.rpc.metric_queue import LoggedMetrics

CHECKOUT = Path(__file__).resolve().parents[3]

# Prepended to every worker script.
WORKER_PRELUDE = """
import os, signal, socket, sys
rank = int(os.environ["PS_RANK"])
def send(*fields):
    host, port = os.environ["PS_CONTROLLER"].split(":")
    with socket.create_connection((host, int(port)), timeout=60) as link:
        link.sendall(" ".join([str(rank), *map(str, fields)]).encode() + b"\\n")
        return link.makefile().readline().strip()
def until_stopped():
    while send("stopped?") != "yes":
        pass
"""

# A server that exits when the controller reports the end of the job.
SERVER_SCRIPT = """
import os, socket, time
host, port = os.environ["PS_CONTROLLER"].split(":")
print("shard", os.environ["PS_SHARD"], flush=True)
while True:
    with socket.create_connection((host, int(port)), timeout=60) as link:
        link.sendall(b"-1 stopped?\\n")
        if link.makefile().readline().strip() == "yes":
            break
    time.sleep(0.02)
"""
SERVER = (sys.executable, "-S", "-c", SERVER_SCRIPT)


class FakeControl:
    """A controller that models only the membership and outcome that the launcher reads."""

    def __init__(self, config: RunConfig) -> None:
        self.config, self.job = config, bytes(range(16))
        self.outcome: tuple[str, bool] | None = None
        self.culprit: str | None = None
        self.calls: list[str] = []
        self.logs: list[LoggedMetrics] = []
        self.released = False
        self.workers: list[dict[str, Any]] = [
            {"rank": rank, "state": "expected", "clock": 0, "logged": {}} for rank in range(config.workers)
        ]
        self._lock = threading.Lock()
        control = self

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                line = self.rfile.readline().decode()
                if line.endswith("\n"):  # otherwise the sender died mid-line
                    self.wfile.write(control.handle_line(line.split(" ", 2)).encode() + b"\n")

        self._server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,), name="fake control")

    def start(self) -> str:
        self._thread.start()
        return f"127.0.0.1:{self._server.server_address[1]}"

    def handle_line(self, fields: list[str]) -> str:
        rank, command, rest = int(fields[0]), fields[1].strip(), fields[2].strip() if len(fields) > 2 else ""
        with self._lock:
            while len(self.workers) <= rank:
                self.workers.append({"rank": len(self.workers), "state": "expected", "clock": 0, "logged": {}})
            worker = self.workers[max(rank, 0)]
            if command == "stopped?":
                failed = self.outcome is not None and self.outcome[1]
                return "yes" if self.outcome is not None and (failed or self.released or rank >= 0) else "no"
            if command == "states?":
                return " ".join(str(member["state"]) for member in self.workers)
            worker["state"] = "done" if command in ("done", "failed") else "running"
            if command == "clock":
                worker["clock"] = int(rest)
            elif command == "log":
                name, value = rest.split()
                self.logs.append(LoggedMetrics(time.monotonic(), rank, worker["clock"], {name: float(value)}))
            elif command == "server":
                reason = f"server {rest} was lost (its connection ended) with the only copy of its slices"
                self._stop(reason, True, f"server:{rest}")
            elif command == "failed":
                self._stop(f"worker {rank} failed at clock {worker['clock']}:\n{rest}", True, f"worker:{rank}")
            final_states = ("done",) if self.config.on_worker_loss == "wait" else ("done", "lost")
            if all(member["state"] in final_states for member in self.workers):
                self._stop("all workers are done", False)
        return "ok"

    def status(self) -> dict[str, Any]:
        with self._lock:
            workers = [{**worker, "logged": dict(worker["logged"])} for worker in self.workers]
            servers = [{"shard": shard, "address": "", "state": "up"} for shard in range(self.config.servers)]
            stopped, failed = self.outcome or (None, False)
        return {
            "workers": workers,
            "servers": servers,
            "stopped": stopped,
            "failed": failed,
            "culprit": self.culprit,
            "metrics": {},
            "began_at": None,
            "minimises": False,
            "given_up_names": [],
        }

    def stop(self, reason: str, failed: bool = False) -> None:
        with self._lock:
            self.calls.append(f"stop {reason} {failed}")
            self._stop(reason, failed)

    def interrupt(self, reason: str) -> None:
        self.stop(reason)

    def release(self) -> None:
        with self._lock:
            self.calls.append("release")
            self.released = True

    def take_logs(self) -> list[LoggedMetrics]:
        with self._lock:
            logs, self.logs = self.logs, []
        return logs

    def worker_lost(self, rank: int, reason: str) -> None:
        with self._lock:
            self.calls.append(f"lost {rank}: {reason}")
            self.workers[rank]["state"] = "lost"
            if self.config.on_worker_loss == "drop" and all(member["state"] == "lost" for member in self.workers):
                self._stop(f"worker {rank} was lost ({reason}), and no workers remain", True, f"worker:{rank}")

    def server_lost(self, shard: int, reason: str) -> None:
        with self._lock:
            self._stop(f"server {shard} was lost ({reason}) with the only copy of its slices", True, f"server:{shard}")

    def close(self) -> None:
        if self._thread.is_alive():
            self._server.shutdown()
            self._thread.join()
        self._server.server_close()

    def _stop(self, reason: str, failed: bool, culprit: str | None = None) -> None:
        if self.outcome is None:
            self.outcome, self.culprit = (reason, failed), culprit
