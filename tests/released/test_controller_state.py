"""The controller recovers jobs from released `--state` files and keeps the released keys of `psctl status --json`.

The stored job ran three workers and one replicated shard. It restarted its controller, registered two parameters,
leased data, wrote checkpoints, passed two barriers, failed over to the follower, lost worker 2 and requested a final
checkpoint. `peers.json` lists the surviving connections and the sequence numbers of the messages sent to them.

The compacted sample holds the same job, with a snapshot in place of all but its last three events. `state_minimizing`
is the snapshot of two workers that have read a sharded and a leased dataset and are in the third step of `minimize`.
"""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.control.admin_client import fetch_status
from ps.control.handshake import Hello
from ps.control.job_submission_client import AgentLink, submit
from ps.controller.rpc.service import ControlServer
from ps.controller.rpc.wal import WriteAheadLog
from ps.messages import Barrier, BarrierOpen, CaptureState, CheckpointCut, PrimaryChanged, WorkerLost
from ps.metrics import Metrics
from ps.types import WorkerId
from tests.integration.control.peers import WAIT_S, ScriptedPeer, send_done

SAMPLE = Path(__file__).parent / "5cbee20" / "controller"
COMPACTED = Path(__file__).parent / "694a3f2" / "controller"
CONFIG = RunConfig(
    workers=3,
    replicas=2,
    server_lease_s=30,
    timeout_s=200,
    optimizer="sgd:lr=0.1",
    checkpoint_dir="/mnt/checkpoints",
    checkpoint_every="2clocks",
)


@pytest.fixture
def recovered(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ControlServer]:
    log = WriteAheadLog(Path(shutil.copy(getattr(request, "param", SAMPLE) / "state", tmp_path)), CONFIG)
    config = log.config.model_copy(update={"checkpoint_dir": str(tmp_path / "checkpoints")})
    with closing(ControlServer(config, job=log.job, log=log)) as controller:
        controller.start()
        yield controller


@pytest.fixture
def peers(recovered: ControlServer) -> Iterator[dict[int, ScriptedPeer]]:
    """The reconnected peers by rank (-1 for the server), each of which has missed its last message."""
    by_rank = {}
    with ExitStack() as stack:
        for stored in json.loads((SAMPLE / "peers.json").read_text("utf-8")):
            hello = Hello(stored["role"], recovered.job, line=stored["line"], got=stored["sent"][-2])
            by_rank[stored["rank"]] = peer = ScriptedPeer(recovered.address, recovered.job, hello)
            stack.callback(peer.link.close)
        yield by_rank
    by_rank.clear()  # pytest keeps fixture values, and gRPC keeps its thread while any link exists


def next_message(peer: ScriptedPeer) -> Any:
    """Return the peer's next message that is not a checkpoint request."""
    while isinstance(message := peer.inbox.get(timeout=WAIT_S), CaptureState | CheckpointCut):
        pass
    return message


@pytest.mark.parametrize("recovered", [SAMPLE, COMPACTED], ids=["events", "compacted"], indirect=True)
def test_job_recovers_from_released_state_file(recovered: ControlServer, peers: dict[int, ScriptedPeer]) -> None:
    status = recovered.status()
    assert [worker["state"] for worker in status["workers"]] == ["running", "running", "lost"]
    assert (status["stopped"], status["rejected"], status["refused"]) == (None, 0, 0)
    assert {parameter.name: parameter.shape for parameter in recovered.parameters()} == {"w": (4, 6), "b": (3,)}
    assert next_message(peers[-1]) == WorkerLost(WorkerId(2), 1, False)
    for rank in (0, 1):
        assert next_message(peers[rank]) == PrimaryChanged(0, 1, status["servers"][0]["address"])
        peers[rank].send(Barrier(WorkerId(rank), 1, 3, True))
    for rank in (0, 1):
        assert next_message(peers[rank]) == BarrierOpen(3)
        peers[rank].incarnation = 1
        send_done(peers[rank], rank)
    assert [peer.wait_for_end() for peer in peers.values()] == [("all workers are done", False)] * 3


def test_datasets_and_minimization_recover_from_released_snapshot(tmp_path: Path) -> None:
    log = WriteAheadLog(Path(shutil.copy(COMPACTED / "state_minimizing", tmp_path)), RunConfig(workers=2, seed=0))
    with closing(ControlServer(log.config, job=log.job, log=log)) as controller:
        controller.start()
        status = controller.status()
    assert status["minimises"] and [worker["clock"] for worker in status["workers"]] == [10, 10]
    assert [(data["name"], data["trained"]) for data in status["data"]] == [("shard", 8), ("leased", 12)]


def test_recovered_job_refuses_peer_with_other_arithmetic(recovered: ControlServer) -> None:
    with pytest.raises(ps.ConfigError, match=r"numerics_id: expected '1', got '2'.*same ps release"):
        ScriptedPeer(recovered.address, recovered.job, Hello("worker", recovered.job))


def key_paths(value: Any, prefix: str = "") -> set[str]:
    """Return the dotted path of every nested key. Peer names under `metrics` become `*`."""
    if isinstance(value, list):
        return {path for item in value for path in key_paths(item, prefix)}
    paths = set()
    for key, item in value.items() if isinstance(value, dict) else ():
        path = prefix + ("*" if prefix == "metrics." else key)
        paths |= {path} | key_paths(item, f"{path}.")
    return paths


def train(client: ps.Client) -> None:
    client.register({"w": np.zeros(2, np.float32)})
    for _ in range(8):
        client.push_pull({"w": np.ones(2, np.float32)})


def test_released_status_keys_are_kept(
    recovered: ControlServer, peers: dict[int, ScriptedPeer], tmp_path: Path
) -> None:
    peers[0].link.send_metrics(json.dumps(Metrics().snapshot().to_dict()))
    deadline = time.monotonic() + WAIT_S
    while not (status := fetch_status(recovered.address, WAIT_S))["metrics"]:
        assert time.monotonic() < deadline
    keys = key_paths(status)
    # A recovered job has no agents, submission or completed checkpoint, so other jobs supply those sections.
    with (
        closing(ControlServer(RunConfig(), accepts_jobs=True)) as idle,
        closing(AgentLink(idle.start(), b"", "/scripts", WAIT_S)),
    ):
        next(submit(idle.address, "train.py", []))
        keys |= key_paths(fetch_status(idle.address, WAIT_S))
    with ps.LocalCluster(
        seed=1, compute_s=0.2, checkpoint_dir=str(tmp_path / "local"), checkpoint_every="4clocks"
    ) as cluster:
        cluster.run(train)
        keys |= key_paths(cluster.status()["checkpoint"], "checkpoint.")
    assert not set((SAMPLE / "status_keys.txt").read_text("utf-8").split()) - keys
