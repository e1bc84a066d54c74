"""Unchanged scripts under `psctl torchrun`, compared with the same files under `torchrun` and gloo."""

import os
import signal
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file

from ps.cli.main import main
from ps.torch.ddp.runner import torchrun_variables
from tests.integration.processes.helpers import ProcessHarness
from tests.pytorch.launchers import DEADLINE_S, DILOCO, SCRIPTS, await_pause, finish, kill_primary, start

EVALUATOR = """
import ps
with ps.connect("reader") as reader:
    clocks = set()
    while not reader.should_stop:
        clocks.add(reader.snapshot().clock)
    print("evaluated", len(clocks) > 2, sorted(reader.pull())[0])
"""


@pytest.fixture
def harness(tmp_path):
    with closing(ProcessHarness(tmp_path)) as harness:
        yield harness


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    with closing(ProcessHarness(tmp_path_factory.mktemp("gloo"))) as harness:
        finish(start(harness, "gloo", "plain.py", uses_ps=False))
        return saved(harness, "gloo")


def saved(harness, name):
    state = torch.load(harness.folder / name / "model.pt")
    return {"model": state["model"], "moments": state["optimizer"]["state"], "loss": state["loss"]}


def test_bsp_is_bitwise_ddp_across_a_failover_and_gives_current_weights_to_readers(harness, expected):
    (evaluator := harness.folder / "evaluate.py").write_text(EVALUATOR)
    flags = ["--replicas=2", "--save=saved", f"--evaluator={evaluator}", "--standalone"]
    running = start(harness, "ps", "plain.py", "--pause-at=2", flags=flags)
    kill_primary(harness, "ps", running)
    assert "evaluated True 0.bias" in finish(running)
    torch.testing.assert_close(saved(harness, "ps"), expected, rtol=0, atol=0)
    torch.testing.assert_close(load_file(harness.folder / "ps/saved"), expected["model"], rtol=0, atol=0)


def test_group_restarts_from_the_scripts_own_checkpoint(harness, expected):
    output = finish(start(harness, "ps", "plain.py", "--crash-at=2", flags=["--max_restarts=1"]))
    assert "Restarting all processes (restart 1 of 1)" in output
    torch.testing.assert_close(saved(harness, "ps"), expected, rtol=0, atol=0)


def test_collectives_match_gloo(harness):
    for running in [start(harness, name, "collectives.py", uses_ps=name == "ps") for name in ("gloo", "ps")]:
        finish(running)
    for rank in range(2):
        got, want = (torch.load(harness.folder / name / f"{rank}.pt") for name in ("ps", "gloo"))
        torch.testing.assert_close(got, want, rtol=0, atol=0)


def test_unsupported_features_and_lockstep_are_named(harness):
    output = finish(start(harness, "ps", "unsupported.py", flags=["--consistency=ssp:staleness=2"]))
    for feature in ("FSDP is", "fully_shard", "DeviceMesh", "only some workers", "Point-to-point"):
        assert output.count(feature) == 2, output
    line = (SCRIPTS / "unsupported.py").read_text().partition("# lockstep")[0].count("\n") + 1
    assert output.count(f"unsupported.py:{line}) calls all_reduce in every step") == 1, output


@pytest.mark.acceptance
def test_outer_momentum_survives_a_restart_of_the_group(harness):
    """The oracle is a job that finishes after two epochs and is then continued, with or without its ps checkpoint."""
    flags = [*DILOCO, "--max-restarts=1", "--checkpoint-dir=checkpoints", "--save=saved"]
    finish(start(harness, "restarted", "plain.py", "--crash-at=2", flags=flags))
    finish(start(harness, "split", "plain.py", "--epochs=2", flags=flags))
    (harness.folder / "forgetful").mkdir()
    (harness.folder / "forgetful/model.pt").write_bytes((harness.folder / "split/model.pt").read_bytes())
    for name in ("split", "forgetful"):
        finish(start(harness, name, "plain.py", flags=flags))
    restarted, split, forgetful = (saved(harness, name)["model"] for name in ("restarted", "split", "forgetful"))
    torch.testing.assert_close(restarted, split, rtol=0, atol=0)
    assert not torch.equal(restarted["0.weight"], forgetful["0.weight"])


@pytest.mark.acceptance
@pytest.mark.parametrize("policy", [[], ["--on-worker-loss=drop"]], ids=["fail", "drop"])
def test_lost_worker_fails_the_job_unless_dropping_is_chosen(harness, policy):
    running = start(harness, "ps", "plain.py", "--pause-at=2", flags=policy)
    os.kill(await_pause(harness, "ps", running)[0], signal.SIGKILL)
    (harness.folder / "ps/go").touch()
    assert running.wait(DEADLINE_S).code and "worker 1" in running.output()
    assert torch.load(harness.folder / "ps/model.pt")["epoch"] == (3 if policy else 1), running.output()


@pytest.mark.acceptance
@pytest.mark.parametrize("checkpoints", [[], ["--checkpoint-dir=checkpoints"]], ids=["plain", "checkpoints"])
def test_interrupted_job_saves_its_latest_weights(harness, checkpoints):
    running = start(harness, "ps", "plain.py", "--epochs=9999", "--pause-at=2", flags=["--save=saved", *checkpoints])
    await_pause(harness, "ps", running)
    running.process.send_signal(signal.SIGINT)
    (harness.folder / "ps/go").touch()
    assert running.wait(DEADLINE_S).code == 130 and "Traceback" not in running.output(), running.output()
    steps = load_file(harness.folder / "ps/saved")["1.num_batches_tracked"]
    assert steps >= saved(harness, "ps")["model"]["1.num_batches_tracked"] >= 24


@pytest.mark.acceptance
def test_compressed_replicas_agree_after_a_failover(harness, expected):
    running = start(harness, "ps", "plain.py", "--pause-at=2", flags=["--replicas=2", "--compression=int8"])
    kill_primary(harness, "ps", running)
    finish(running)
    torch.testing.assert_close(
        *(torch.load(harness.folder / f"ps/parameters{rank}.pt") for rank in range(2)), rtol=0, atol=0
    )
    assert saved(harness, "ps")["loss"] < 1.2 * expected["loss"]


def test_variables_follow_the_hosts():
    variables = torchrun_variables(3, ["b", "a", "b", "a", "a"])
    assert [variables[name] for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "WORLD_SIZE")] == list("1315")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--nnodes=1:4"], "size of a DDP job is fixed"),
        (["--workers=2:4"], "size of a DDP job is fixed"),
        (["--nnodes=2"], "Run this command once"),
        (["--node_rank=1"], "Run this command once"),
        (["--nproc_per_node=two"], "expected a number >= 1"),
        (["--on=ssh", "--hosts=a,b", "--nnodes=3"], "expected the number of --hosts, 2"),
        (["--workers=2", "--nproc-per-node=2"], "either this option"),
        (["--optimizer=adam:lr=0.1"], "only average gradients"),
        (["--consistency=downpour"], "Use async_local"),
        ([*DILOCO, "--max-restarts=1"], "Add --checkpoint-dir"),
    ],
)
def test_bad_flags_are_refused_before_anything_starts(flags, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["torchrun", *flags, str(SCRIPTS / "plain.py")])
    assert message in capsys.readouterr().err


def test_workers_are_spread_over_the_hosts(capsys, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with pytest.raises(SystemExit, match="0"):
        main(["torchrun", "--on=ssh", "--hosts=a,b", "--nproc-per-node=2", "--dry-run", str(SCRIPTS / "plain.py")])
    lines = [line.partition(":")[0] for line in capsys.readouterr().out.splitlines() if line.startswith("worker")]
    assert lines == [f"worker {rank} on {host}" for rank, host in enumerate("aabb")]
