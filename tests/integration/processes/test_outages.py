"""A worker process that the job has dropped during an outage continues without a supervisor."""

from __future__ import annotations

from contextlib import closing

import pytest
from safetensors.numpy import load_file

from ps.control.addresses import split_address
from tests.integration.processes.helpers import SCRIPTS, status, wait_until
from tests.integration.processes.test_submit import PSCTL, Cluster
from tests.integration.transport.proxy import Proxy


@pytest.mark.parametrize("batches", [1, 2], ids=["rejoins", "restarts in place"])
def test_dropped_worker_continues_in_the_same_process(harness, batches):
    cluster, script = Cluster(harness, "--save", "model"), [SCRIPTS / "outage.py", harness.folder, batches]
    first = harness.start("first", [*PSCTL, "worker", "--controller", cluster.address, *script])
    wait_until("worker 0 has joined", lambda: status(cluster.address)["workers"][0]["state"] == "running", 60.0)
    with closing(Proxy(split_address("controller", cluster.address)[1])) as proxy:
        second = harness.start("second", [*PSCTL, "worker", "--controller", proxy.address, *script])
        harness.wait_for_event("trains 1", second)
        proxy.cut(resets=True)
        wait_until("worker 1 is dropped", lambda: status(cluster.address)["workers"][1]["state"] == "lost", 60.0)
        harness.events.clear()
        proxy.repair()
        event = harness.wait_for_event("skips 1" if batches == 1 else "starts 1", second)
        assert event == ([] if batches == 1 else [str(second.pid)])
        (harness.folder / "hurry").touch()
        assert [process.wait(120).code for process in (first, second, cluster.controller)] == [0, 0, 0]
    assert set(load_file(harness.folder / "controller" / "model")["counts"]) == {1}
