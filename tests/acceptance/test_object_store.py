"""Checkpoints on a real S3-compatible server: SeaweedFS on loopback, with dummy credentials."""

import os
import signal
import subprocess
import sys
import zlib
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import ps
from benchmarks.seaweedfs import NOT_INSTALLED, find_weed, serve_seaweedfs
from ps.checkpoint.store import CheckpointStore

pytestmark = pytest.mark.acceptance

CHECKOUT = Path(__file__).resolve().parents[2]
WAIT_MAX_S = 200.0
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


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory):
    """Start the server, point this process and its children at it, and return its process."""
    if find_weed() is None:
        pytest.skip(NOT_INSTALLED)
    with serve_seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as (server, _):
        yield server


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
