"""With `hold`, servers keep running after training so that the weights can be saved."""

from __future__ import annotations

import pytest

from ps.errors import StoppedError
from ps.messages import Enroll, EnrollReply, PlaceSlices, Register, Stop
from ps.types import WorkerId
from tests.integration.control.peers import SPEC, WAIT_S, ScriptedCluster, confirm_placement, send_done


def test_held_weights_stay_readable_until_release() -> None:
    with ScriptedCluster(workers=1, hold=True) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        early = cluster.join("reader")
        early.send(Enroll(WorkerId(-1), True, 0))
        early.expect(EnrollReply)
        worker.send(Register(WorkerId(0), 1, 0, (SPEC,)))
        confirm_placement(server, 0)
        send_done(worker, 0)
        assert worker.wait_for_end() == ("all workers are done", False)  # workers are not held
        assert (
            isinstance(early.expect(PlaceSlices), PlaceSlices) and early.expect(Stop).reason == "all workers are done"
        )
        late = cluster.join("reader")
        late.send(Enroll(WorkerId(-1), True, 0))
        late.expect(PlaceSlices)
        late.expect(EnrollReply)
        assert not late.expect(Stop).failed
        with pytest.raises(StoppedError, match="all workers are done"):
            cluster.join("worker")
        status = cluster.server.status()
        assert (status["stopped"], status["servers"][0]["state"]) == ("all workers are done", "running")
        assert cluster.server.outcome is None and server.ends.empty() and not cluster.server.wait(0)
        cluster.server.release()
        assert [peer.wait_for_end() for peer in (server, early, late)] == [("all workers are done", False)] * 3
        assert cluster.server.wait(WAIT_S) and cluster.server.outcome == ("all workers are done", False)


def test_graceful_stop_is_held_but_failure_is_not() -> None:
    for failed in (False, True):
        with ScriptedCluster(workers=1, hold=True) as cluster:
            (server,), (worker,) = cluster.servers(), cluster.workers(1)
            cluster.server.stop("enough", failed)
            worker.expect(Stop)
            send_done(worker, 0)
            assert worker.wait_for_end() == ("enough", failed)
            assert (cluster.server.outcome is None) == (not failed)
            cluster.server.release()
            assert server.wait_for_end() == ("enough", failed)


def test_release_before_job_end_disables_hold() -> None:
    with ScriptedCluster(workers=1, hold=True) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        cluster.server.release()
        send_done(worker, 0)
        assert server.wait_for_end() == ("all workers are done", False)


def test_server_lost_during_hold_fails_job() -> None:
    with ScriptedCluster(servers=2, workers=1, hold=True) as cluster:
        servers, (worker,) = cluster.servers(), cluster.workers(1)
        send_done(worker, 0)
        worker.wait_for_end()
        servers[1].link.close()
        reason, failed = servers[0].wait_for_end()
        assert failed and reason == "server 1 was lost (its connection ended) before the weights were saved"


def test_signal_to_all_processes_keeps_weights_readable() -> None:
    """A scheduler signals every process: the worker dies and the server gives notice before the launcher reacts."""
    with ScriptedCluster(workers=1, hold=True) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        worker.send(Register(WorkerId(0), 1, 0, (SPEC,)))
        confirm_placement(server, 0)
        server.link.announce_leaving("it was asked to stop by SIGTERM")
        worker.link.close()
        assert cluster.wait_for_status(lambda status: status["stopped"] is not None)["failed"]
        cluster.server.interrupt("interrupted by SIGTERM")
        reader = cluster.join("reader")
        reader.send(Enroll(WorkerId(-1), True, 0))
        assert isinstance(reader.expect(PlaceSlices), PlaceSlices)
        reader.expect(EnrollReply)
        cluster.server.release()
        assert server.wait_for_end() == reader.wait_for_end() == ("interrupted by SIGTERM", False)
