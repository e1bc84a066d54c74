"""`ps.connect()` without a controller: the embedded cluster, environment variables and forks."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import ps
from tests.integration.helpers import live_ps_threads

CHECKOUT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _no_options(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in [name for name in os.environ if name.startswith("PS_")]:
        monkeypatch.delenv(variable)


def test_connect_starts_embedded_cluster_and_prints_notice(capsys: pytest.CaptureFixture[str]) -> None:
    with ps.connect() as client:
        output = capsys.readouterr()
        assert output.out == "" and "Starting an embedded one-worker cluster (bsp, sgd:lr=0.1 or " in output.err
        assert (client.rank, client.size, client.seed) == (0, 1, 0)
        client.register({"w": np.zeros(3, np.float32)})
        assert client.push_pull({"w": np.ones(3, np.float32)})["w"] == pytest.approx([-0.1] * 3)
        assert {"ps controller", "ps server 0"} <= set(live_ps_threads())
    assert live_ps_threads() == []


def test_options_come_from_the_environment(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    options = {"SERVERS": "2", "OPTIMIZER": "sgd:lr=0.5", "CONSISTENCY": "async", "SEED": "9", "WORKERS": "1"}
    for name, value in {**options, "ERROR_FEEDBACK": "true", "DATA": "/data"}.items():
        monkeypatch.setenv(f"PS_{name}", value)
    with ps.connect() as client:
        assert "(async, sgd:lr=0.5)" in capsys.readouterr().err
        assert client.seed == 9 and "ps server 1" in live_ps_threads()
        client.register({"w": np.zeros(3, np.float32)})
        assert (client.push_pull({"w": np.ones(3, np.float32)})["w"] == -0.5).all()


@pytest.mark.parametrize(
    ("variable", "value", "text"),
    [
        ("PS_OPTIMIZER", "sdg", "environment variable PS_OPTIMIZER: optimizer: expected one of adagrad, .*, got 'sdg'"),
        ("PS_SERVERS", "0", "environment variable PS_SERVERS: servers: expected greater than or equal to 1, got '0'"),
        ("PS_SEED", "", "environment variable PS_SEED: seed: expected a valid integer.*, got ''"),
        ("PS_WORKERS", "4", r"variable PS_WORKERS: expected 1 .*, got 4; use ps.LocalCluster\(workers=4\)"),
        ("PS_CONSISTANCY", "ssp", "PS_CONSISTANCY: Unknown run option. Did you mean PS_CONSISTENCY?"),
    ],
)
def test_invalid_option_error_names_variable(
    monkeypatch: pytest.MonkeyPatch, variable: str, value: str, text: str
) -> None:
    monkeypatch.setenv(variable, value)
    with pytest.raises(ps.ConfigError, match=text):
        ps.connect()
    assert live_ps_threads() == []


def test_variables_of_other_systems_are_ignored(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """ps-lite uses PS_RESEND, and Kubernetes sets PS_PORT for a service named ps."""
    monkeypatch.setenv("PS_RESEND", "1")
    monkeypatch.setenv("PS_PORT", "tcp://127.0.0.1:2222")
    with ps.connect():
        output = capsys.readouterr().err
    assert (
        "ps: Ignoring PS_RESEND. If you meant the run option, set PS_RESEND_S.\n" in output and "PS_PORT" not in output
    )


def test_reader_requires_controller() -> None:
    with pytest.raises(ps.ConfigError, match=r"connect: A reader needs a running cluster, .*LocalCluster"):
        ps.connect(role="reader")


def test_exception_in_with_block_stops_threads() -> None:
    with pytest.raises(ZeroDivisionError), ps.connect() as client:
        client.register({"w": np.zeros(3, np.float32) / (1 // 0)})
    assert live_ps_threads() == []


def test_embedded_clusters_are_independent_and_close_is_idempotent() -> None:
    first, second = ps.connect(), ps.connect()
    first.register({"w": np.zeros(3, np.float32)})
    second.register({"w": np.ones(3, np.float32)})
    assert (first.pull()["w"] == 0).all() and (second.pull()["w"] == 1).all()
    for client in (first, first, second):
        client.close()
    assert live_ps_threads() == []


FORK = """
import os, sys, traceback
import numpy as np
import ps

values = {"w": np.zeros(3, np.float32)}
client = ps.connect()
client.register(values)
future = client.push({"w": np.ones(3, np.float32)})
cluster = ps.LocalCluster(workers=1)
child = os.fork()
if child == 0:
    calls = dict(
        pull=client.pull, push=lambda: client.push(values), tick=client.tick, barrier=client.barrier,
        push_pull=lambda: client.push_pull(values), register=lambda: client.register({"v": np.zeros(3)}),
        log=lambda: client.log(loss=1), stop=lambda: client.stop("now"), set_lr=lambda: client.set_lr(1),
        should_stop=lambda: client.should_stop, epoch_ended=lambda: client.epoch_ended(0), result=future.result,
        cluster_run=lambda: cluster.run(len), cluster_stop=cluster.stop, cluster_pull=cluster.pull,
    )
    for name, call in calls.items():
        try:
            print(name, "returned", call())
        except ps.ConfigError as error:
            print(name, error)
    with client, cluster:
        pass  # closes nothing, because both belong to the parent
    with ps.connect() as own:
        own.register(values)
        print("own client pulls", own.pull()["w"].tolist())
    sys.stdout.flush()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
client.tick()
print("parent pulls", client.pull()["w"].tolist(), cluster.run(lambda client: client.rank))
client.close()
cluster.close()
"""


def test_client_raises_in_forked_child_and_parent_continues() -> None:
    environment = {**os.environ, "PYTHONPATH": str(CHECKOUT), "PS_OPTIMIZER": "sgd:lr=1"}
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK]
    process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert process.returncode == 0, process.stdout + process.stderr
    *calls, child, parent = process.stdout.splitlines()
    assert len(calls) == 15
    for line in calls:
        assert "before a fork" in line and "in the child, or start children with 'spawn'" in line, line
    assert child == "own client pulls [0.0, 0.0, 0.0]"
    assert parent == "parent pulls [-1.0, -1.0, -1.0] [0]"


def test_script_exits_without_closing_client() -> None:
    script = (
        "import ps, numpy as np\nclient = ps.connect()\nclient.register({'w': np.zeros(3)})\nprint(client.pull()['w'])"
    )
    environment = {**os.environ, "PYTHONPATH": str(CHECKOUT)}
    process = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True, timeout=60
    )
    assert (process.returncode, process.stdout) == (0, "[0. 0. 0.]\n"), process.stderr


def test_embedded_cluster_resumes_from_checkpoint(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PS_CHECKPOINT_DIR", str(tmp_path))
    monkeypatch.setenv("PS_CHECKPOINT_EVERY", "5clocks")
    monkeypatch.setenv("PS_OPTIMIZER", "add")
    with ps.connect() as client:
        client.register({"w": np.zeros(1)})
        while client.clock < 6000 and not any(tmp_path.rglob("manifest*")):
            client.push_pull({"w": np.ones(1)})
            client.spend(0.01)
    monkeypatch.setenv("PS_RESUME", "must")
    with ps.connect() as client:
        assert client.register({"w": np.zeros(1)})["w"][0] == client.clock > 0
