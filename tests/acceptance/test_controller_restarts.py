"""`psctl controller` with `--max-restarts` and `--evaluator`."""

import pytest

from ps.control.admin_client import ask_stop
from tests.integration.launch.test_standalone import DEADLINE_S, cluster, read_until, wait_for_result  # noqa: F401
from tests.integration.processes.helpers import wait_until

EVALUATE = """
import time, ps
with ps.connect(role="reader") as reader:
    open("evaluating", "w").close()
    while not reader.should_stop:
        time.sleep(0.05)
    print("final", reader.state_dict()["w"][0] < 0)
"""


@pytest.mark.acceptance
def test_controller_restarts_its_job_and_runs_an_evaluator(cluster):  # noqa: F811
    (cluster.folder / "evaluate.py").write_text(EVALUATE)
    flags = ["--checkpoint-dir=kept", "--checkpoint-every=20clocks", "--resume=never", "--max-restarts=1"]
    controller = cluster.controller(*flags, "--evaluator=evaluate.py")
    server, _ = cluster.server(), cluster.worker("endless")
    read_until(controller, "(Wrote checkpoint)")
    server.kill()
    read_until(controller, "(Resuming from checkpoint)")
    (cluster.folder / "evaluating").unlink(missing_ok=True)
    assert read_until(controller, r"PS_CONTROLLER=(\S+)") == cluster.address
    cluster.server()
    read_until(cluster.worker("endless"), "(rank 0)")
    wait_until("the evaluator has joined", (cluster.folder / "evaluating").exists, DEADLINE_S)
    ask_stop(cluster.address, "enough")
    code, out = wait_for_result(controller)
    assert code == 0 and "[evaluator] final True\n" in out, out
