"""SeaweedFS as a real S3-compatible server on loopback, with dummy credentials and without telemetry."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from unittest import mock

from ps.checkpoint.store import CheckpointStore

CHECKOUT = Path(__file__).resolve().parents[1]
NOT_INSTALLED = "SeaweedFS is not installed. `make acceptance` installs it with micromamba, mamba or conda."
SERVICES = ("master", "volume", "filer", "s3")
START_S = 200.0
ACCESS_KEY, SECRET_KEY = "dummy", "dummy-secret"


def find_weed() -> str | None:
    """Return the path of the SeaweedFS program, or None if it is not installed."""
    return shutil.which("weed", path=f"{CHECKOUT}/build/seaweedfs/bin{os.pathsep}{os.environ['PATH']}")


def client_environment(host: str, port: int) -> dict[str, str]:
    """Return this process's environment for the server at an address. With it, no client looks for other settings."""
    kept = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    kept = {name: value for name, value in kept.items() if not name.startswith("AWS_")}
    keys = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY, "AWS_REGION": "us-east-1"}
    return {**kept, **keys, "AWS_ENDPOINT_URL": f"http://{host}:{port}"}


@contextmanager
def serve_seaweedfs(folder: Path) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Serve the bucket "runs" from `folder`, point this process at it, and yield the server and its port."""
    names = [f"{service}.{port}" for service in SERVICES for port in ("port", "port.grpc")]
    ports = dict(zip(names, _free_ports(len(names)), strict=True))
    keys = {"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}
    user = {"name": "test", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    command = [find_weed() or "weed", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
    command += ["-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=100"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", *(f"-{name}={n}" for name, n in ports.items())]
    env = client_environment("127.0.0.1", ports["s3.port"])
    with (folder / "log").open("w") as log, mock.patch.dict(os.environ, env, clear=True):
        server = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
        try:
            _await_bucket(server, folder / "log")
            yield server, ports["s3.port"]
        finally:
            server.kill()
            server.wait()


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def _await_bucket(server: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until the server accepts a write, which also creates the bucket."""
    deadline = time.monotonic() + START_S
    while server.poll() is None and time.monotonic() < deadline:
        with suppress(OSError):
            CheckpointStore("s3://runs/ready", timeout_s=0).put("x", [b"x"])
            return
        time.sleep(0.5)
    raise RuntimeError(f"SeaweedFS did not start:\n{log.read_text()[-2000:]}")
