"""With `hold`, servers keep running after training so that the weights can be saved."""

from __future__ import annotations

import pytest

from ps.errors import StoppedError
from ps.messages import Enroll, Enrolled, Place, Register, Stop
from ps.types import WorkerId
from tests.integration.control.peers import SPEC, WAIT_S, Cluster, done, place


def test_held_weights_stay_readable_until_release() -> None:
    with Cluster(workers=1, hold=True) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        early = cluster.join("reader")
        early.say(Enroll(WorkerId(-1), True, 0))
        early.expect(Enrolled)
        worker.say(Register(WorkerId(0), 1, 0, (SPEC,)))
        place(server, 0)
        done(worker, 0)
        assert worker.end() == ("all workers are done", False)  # workers are not held
        assert isinstance(early.expect(Place), Place) and early.expect(Stop).reason == "all workers are done"
        late = cluster.join("reader")
        late.say(Enroll(WorkerId(-1), True, 0))
        late.expect(Place)
        late.expect(Enrolled)
        assert not late.expect(Stop).failed
        with pytest.raises(StoppedError, match="all workers are done"):
            cluster.join("worker")
        status = cluster.server.status()
        assert (status["stopped"], status["servers"][0]["state"]) == ("all workers are done", "running")
        assert cluster.server.outcome is None and server.ends.empty() and not cluster.server.wait(0)
        cluster.server.release()
        assert [peer.end() for peer in (server, early, late)] == [("all workers are done", False)] * 3
        assert cluster.server.wait(WAIT_S) and cluster.server.outcome == ("all workers are done", False)


def test_graceful_stop_is_held_but_failure_is_not() -> None:
    for failed in (False, True):
        with Cluster(workers=1, hold=True) as cluster:
            (server,), (worker,) = cluster.servers(), cluster.workers(1)
            cluster.server.stop("enough", failed)
            worker.expect(Stop)
            done(worker, 0)
            assert worker.end() == ("enough", failed)
            assert (cluster.server.outcome is None) == (not failed)
            cluster.server.release()
            assert server.end() == ("enough", failed)


def test_release_before_job_end_disables_hold() -> None:
    with Cluster(workers=1, hold=True) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        cluster.server.release()
        done(worker, 0)
        assert server.end() == ("all workers are done", False)


def test_server_lost_during_hold_fails_job() -> None:
    with Cluster(servers=2, workers=1, hold=True) as cluster:
        servers, (worker,) = cluster.servers(), cluster.workers(1)
        done(worker, 0)
        worker.end()
        servers[1].link.close()
        reason, failed = servers[0].end()
        assert failed and reason == "server 1 was lost (its connection ended) before the weights were saved"


def test_signal_to_all_processes_keeps_weights_readable() -> None:
    """A scheduler signals every process: the worker dies and the server gives notice before the launcher reacts."""
    with Cluster(workers=1, hold=True) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        worker.say(Register(WorkerId(0), 1, 0, (SPEC,)))
        place(server, 0)
        server.link.leaving("it was asked to stop by SIGTERM")
        worker.link.close()
        assert cluster.until(lambda status: status["stopped"] is not None)["failed"]
        cluster.server.interrupt("interrupted by SIGTERM")
        reader = cluster.join("reader")
        reader.say(Enroll(WorkerId(-1), True, 0))
        assert isinstance(reader.expect(Place), Place)
        reader.expect(Enrolled)
        cluster.server.release()
        assert server.end() == reader.end() == ("interrupted by SIGTERM", False)
