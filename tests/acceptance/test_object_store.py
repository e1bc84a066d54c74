"""Checkpoints on a real S3-compatible server: SeaweedFS on loopback, with dummy credentials."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import zlib
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from safetensors.numpy import load_file

import ps
from ps.checkpoint.store import CheckpointStore
from tests.fake_s3 import s3_environment

pytestmark = pytest.mark.acceptance

CHECKOUT = Path(__file__).resolve().parents[2]
WAIT_MAX_S = 200.0
SERVICES = ("master", "volume", "filer", "s3")
# Each clock subtracts 1 from 12 MB, which takes a multipart upload.
TRAIN = """
import sys, time
import numpy as np
import ps

with ps.connect() as client:
    client.register({"w": np.arange(3_000_000, dtype=np.float32)})
    print("starts at clock", client.clock)
    while client.clock < int(sys.argv[1]):
        client.push_pull({"w": np.ones(3_000_000, np.float32)})
        time.sleep(0.05)
"""
# Like a real one, this host does not inherit the launcher's keys. It has others, which the server rejects.
SSH = '#!/bin/sh\nfor last; do :; done\nAWS_ACCESS_KEY_ID=other AWS_SECRET_ACCESS_KEY=other exec sh -c "$last"\n'


def free_ports(count):
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory):
    """Start the server, point this process and its children at it, and return its process."""
    weed = shutil.which("weed", path=f"{CHECKOUT}/build/seaweedfs/bin{os.pathsep}{os.environ['PATH']}")
    if weed is None:
        pytest.skip("SeaweedFS is not installed. `make acceptance` installs it with micromamba, mamba or conda.")
    folder = tmp_path_factory.mktemp("seaweedfs")
    names = [f"{service}.{port}" for service in SERVICES for port in ("port", "port.grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    env = s3_environment(ports["s3.port"])
    keys = {"accessKey": env["AWS_ACCESS_KEY_ID"], "secretKey": env["AWS_SECRET_ACCESS_KEY"]}
    user = {"name": "test", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    command = [weed, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    command += ["-master.volumeSizeLimitMB=64", "-volume.max=100", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    command += [f"-{name}={port}" for name, port in ports.items()]
    with (folder / "log").open("w") as log, mock.patch.dict(os.environ, env, clear=True):
        server = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
        try:
            await_bucket(server, folder / "log")
            yield server
        finally:
            server.kill()
            server.wait()


def await_bucket(server, log):
    """Wait until the server accepts a write, which also creates the bucket."""
    deadline = time.monotonic() + WAIT_MAX_S
    while True:
        assert server.poll() is None and time.monotonic() < deadline, log.read_text()[-2000:]
        with suppress(OSError):
            CheckpointStore("s3://runs/ready", timeout_s=0).put("x", [b"x"])
            return
        time.sleep(0.5)


@pytest.fixture
def job(seaweedfs, tmp_path):
    """Return a function that runs the script up to a clock, and returns the exit code and the output."""
    (tmp_path / "train.py").write_text(TRAIN)
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    env = {**os.environ, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": str(CHECKOUT)}

    def run(clocks, *flags):
        command = [sys.executable, "-m", "ps.cli.main", "run", "--optimizer", "sgd:lr=1", "--save", "model.safetensors"]
        command += ["--checkpoint-dir", f"s3://runs/{tmp_path.name}", "--checkpoint-every", "10clocks", *flags]
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        result = subprocess.run(
            [*command, "train.py", str(clocks)], cwd=tmp_path, env=env, timeout=WAIT_MAX_S, **streams
        )
        return result.returncode, result.stdout

    return run


def assert_trained(folder, clocks):
    assert np.array_equal(load_file(folder / "model.safetensors")["w"], np.arange(3_000_000) - clocks)


def test_store_operations(seaweedfs):
    store, data = CheckpointStore("s3://runs/store"), np.random.default_rng(1).bytes(30 << 20)
    assert store.put("1/large", [data]) == (len(data), zlib.crc32(data)) and store.checksum("1/large") == zlib.crc32(
        data
    )
    store.read_into("1/large", [(7, memoryview(copy := bytearray(len(data) - 7)))])
    assert copy == data[7:] and store.get("1/large", len(data) - 2, len(data) + 9) == data[-2:]
    store.put("1/empty", [])
    assert store.get("1/empty", 0, 8) == store.get("1/large", len(data), len(data) + 1) == b""
    store.create("1/marker", b"mine")
    store.create("1/marker", b"mine")
    with pytest.raises(FileExistsError):
        store.create("1/marker", b"another")
    store.delete(["1/large", "1/never"])
    assert store.names() == {"1/empty": 0, "1/marker": 4}


def test_frozen_server_times_out_and_recovers(seaweedfs):
    store = CheckpointStore("s3://runs/frozen", timeout_s=8)
    store.put("a", [b"old"])
    seaweedfs.send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(OSError, match=r"^s3://runs/frozen/a: "):
            store.get("a")
    finally:
        seaweedfs.send_signal(signal.SIGCONT)
    assert store.get("a") == b"old"


def test_job_resumes_and_its_rollback_holds(job, tmp_path):
    code, output = job(35, "--checkpoint-keep", "10")
    assert code == 0 and "No checkpoint to resume" in output and "Wrote checkpoint 1: clock 10," in output, output
    ps.LocalCluster(seed=1, checkpoint_dir=f"s3://runs/{tmp_path.name}", resume="1").close()  # ends before training
    code, output = job(15, "--servers", "2")
    assert code == 0 and "starts at clock 10" in output and "abandoned" in output, output
    assert_trained(tmp_path, 15)


def test_host_needs_credentials_and_gets_them_from_env(job, tmp_path):
    remote = ("--on", "ssh", "--hosts", "h1")
    code, output = job(12, *remote)
    assert code and "starts at" not in output and "InvalidAccessKeyId" in output and "--env" in output, output
    code, output = job(12, *remote, "--env", "AWS_ACCESS_KEY_ID", "--env", "AWS_SECRET_ACCESS_KEY")
    assert code == 0 and "Wrote checkpoint" in output, output
    assert_trained(tmp_path, 12)
    logs = [path.read_text() for path in (tmp_path / "ps-logs").rglob("*") if path.is_file()]
    assert logs and os.environ["AWS_SECRET_ACCESS_KEY"] not in "".join([output, *logs])
