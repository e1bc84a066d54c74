"""The same framework scripts under `torchrun` and `psctl torchrun`. `make test-backends` installs the frameworks."""

from contextlib import closing
from pathlib import Path

import pytest
import torch

from tests.integration.processes.helpers import ProcessHarness
from tests.pytorch.launchers import DILOCO, finish, kill_primary, start

pytestmark = pytest.mark.acceptance

FOLDER = Path(__file__).with_name("scripts")
SCRIPTS = {
    "accelerate": [FOLDER / "with_accelerate.py"],
    "lightning": [FOLDER / "with_lightning.py"],
    "lightning_manual": [FOLDER / "with_lightning.py", "--manual"],
    "trainer": [FOLDER / "with_trainer.py"],
    "peft": [FOLDER / "with_trainer.py", "--lora"],
    "trl": [FOLDER / "with_trl.py"],
}


@pytest.fixture
def harness(tmp_path):
    with closing(ProcessHarness(tmp_path)) as harness:
        yield harness


def result(harness, name):
    return torch.load(harness.folder / name / "result.pt")


@pytest.mark.parametrize("workers", [2, 3, 4])
@pytest.mark.parametrize("name", SCRIPTS)
def test_bsp_matches_ddp_across_a_failover(harness, name, workers):
    """With more than two workers, the order of summation differs, and AdamW magnifies that in tiny gradients."""
    finish(start(harness, "gloo", *SCRIPTS[name], workers=workers, uses_ps=False))
    running = start(harness, "ps", *SCRIPTS[name], "--pause", workers=workers, flags=["--replicas=2"])
    kill_primary(harness, "ps", running)
    finish(running)
    tolerance = 0 if workers == 2 else 1e-3
    torch.testing.assert_close(result(harness, "ps"), result(harness, "gloo"), rtol=0, atol=tolerance)
    assert result(harness, "ps")["progress"] < 0.8


@pytest.mark.parametrize("flags", [["--consistency=ssp:staleness=2"], DILOCO], ids=["ssp", "diloco"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_trains_under_relaxed_consistency_across_a_failover(harness, name, flags):
    running = start(harness, "ps", *SCRIPTS[name], "--pause", flags=[*flags, "--replicas=2"])
    kill_primary(harness, "ps", running)
    output = finish(running)
    assert result(harness, "ps")["progress"] < 0.8
    assert ("in every step" in output) == (name == "trl"), output  # SFTTrainer gathers its token counts
