"""Admission of agents and submitted jobs by a real controller, without running any script."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

from ps import wire
from ps.config import RunConfig
from ps.control import control_pb2 as pb
from ps.control.controller_connection import ControlLink
from ps.control.grpc_channels import SERVICE, grpc
from ps.control.handshake import Hello, LinkEnd
from ps.control.job_submission_client import AgentLink, submit
from ps.controller.rpc.job_submission import ARGS_MAX, JOB_BYTES_MAX
from ps.controller.rpc.service import ControlServer
from ps.errors import ConfigError, DeadlineError, StoppedError
from ps.messages import Enroll
from ps.types import WorkerId

WAIT_S = 60.0  # timeout only; replies normally take milliseconds


class Job:
    """A controller that accepts submissions, with a scripted server and agents."""

    def __init__(self, workers: int = 1, accepts_jobs: bool = True, **options: Any) -> None:
        self.control = ControlServer(RunConfig(workers=workers, **options), accepts_jobs=accepts_jobs)
        self.address = self.control.start()
        self.links: list[ControlLink | AgentLink] = []

    def server(self) -> ControlLink:
        hello = Hello("server", data_address="tcp://127.0.0.1:9")
        self.links.append(link := ControlLink(self.address, hello, lambda raw: None, self.ended, WAIT_S))
        return link

    def ended(self, end: LinkEnd) -> None: ...

    def agent(self, job: bytes = b"") -> AgentLink:
        self.links.append(link := AgentLink(self.address, job, "/scripts", WAIT_S))
        return link

    def submit(self, *argv: str) -> Iterator[pb.SubmitReply]:
        return submit(self.address, argv[0], list(argv[1:]))

    def close(self) -> None:
        self.control.close()
        for link in self.links:
            link.close()


@pytest.fixture
def jobs() -> Iterator[list[Job]]:
    created: list[Job] = []
    yield created
    for job in created:
        job.close()


def expect_frame(link: AgentLink, kind: str) -> Any:
    """Return the agent's next frame, asserting that it is of this kind."""
    frame = link.receive(WAIT_S)
    assert frame is not None and frame.HasField(kind), (frame, link.close_reason)
    return getattr(frame, kind)


def test_job_starts_when_all_peers_connect_and_reports_its_end(jobs: list[Job]) -> None:
    jobs.append(job := Job(workers=2))
    first = job.agent()
    replies = job.submit("train.py", "--x", "1")
    accepted = next(replies).accepted
    assert accepted.job == job.control.job and accepted.waits_for.startswith("server 0 missing and 1 of 2 agents (")
    job.server()
    second = job.agent(job.control.job)
    assert job.control.poll_job() == []
    for rank, link in enumerate((first, second)):
        start = expect_frame(link, "start")
        assert (start.script, list(start.args), start.rank, start.size) == ("train.py", ["--x", "1"], rank, 2)
        assert (start.local_rank, start.local_size) == (rank, 2)
    status = job.control.status()
    assert [(agent["rank"], agent["state"]) for agent in status["agents"]] == [(0, "running"), (1, "running")]
    assert status["submitted"]["script"] == "train.py" and status["submitted"]["begun"]
    second.report_exit(pb.Exited(code=3, tail=["boom"], cpu_s=0.5))
    while not (exits := job.control.poll_job()):
        pass
    assert (exits[0].rank, exits[0].code, exits[0].tail, exits[0].lost) == (1, 3, ("boom",), False)
    job.control.notify_submitter("12 s, clock 3", progress=True)
    assert next(replies).progress == "12 s, clock 3"
    job.control.stop("boom", failed=True)
    job.control.end_job("boom", True, 3, 1.5, ["boom"])
    end = next(replies).ended
    assert (end.reason, end.exit_code, end.seconds, list(end.last_words)) == ("boom", 3, 1.5, ["boom"])
    assert [expect_frame(link, "goodbye").reason for link in (first, second)] == ["boom"] * 2


def test_disconnected_agent_is_lost_and_spare_takes_its_rank(jobs: list[Job]) -> None:
    jobs.append(job := Job())
    job.server()
    agent, spare = job.agent(), job.agent()
    next(job.submit("train.py"))
    job.control.poll_job()
    expect_frame(agent, "start")
    agent.close()
    while not (exits := job.control.poll_job()):
        pass
    assert (exits[0].rank, exits[0].lost) == (0, True)
    job.control.requeue_rank(0)
    job.control.poll_job()
    assert expect_frame(spare, "start").rank == 0


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (("",), "SCRIPT: expected a file name and arguments without NUL, got ''"),
        (("a.py", "a\0b"), "SCRIPT: expected a file name and arguments without NUL"),
        (("a.py", *["x"] * (ARGS_MAX + 1)), f"ARGS: expected at most {ARGS_MAX} arguments and {JOB_BYTES_MAX} bytes"),
        (("a.py", "x" * JOB_BYTES_MAX), f"ARGS: expected at most {ARGS_MAX} arguments and {JOB_BYTES_MAX} bytes"),
    ],
)
def test_invalid_submission_is_refused(jobs: list[Job], argv: tuple[str, ...], message: str) -> None:
    jobs.append(job := Job())
    with pytest.raises(ConfigError, match=re.escape(message)):
        next(job.submit(*argv))
    assert job.control.status()["submitted"] is None


def test_cluster_with_its_own_workers_refuses_submissions(jobs: list[Job]) -> None:
    jobs.append(run := Job(accepts_jobs=False))
    with pytest.raises(
        ConfigError, match="job: expected a controller that accepts jobs, got one started by `psctl run`"
    ):
        next(run.submit("a.py"))
    with pytest.raises(ConfigError, match="agents: expected a controller that accepts agents, got one started by"):
        run.agent()
    jobs.append(manual := Job())
    manual.server()
    worker = ControlLink(manual.address, Hello("worker"), lambda raw: None, manual.ended, WAIT_S)
    manual.links.append(worker)
    worker.send(wire.encode(manual.control.job, Enroll(WorkerId(-1), False, 1)))
    while manual.control.status()["workers"][0]["state"] == "expected":
        pass
    with pytest.raises(ConfigError, match="job: expected an idle cluster, got one whose worker 0 was started"):
        next(manual.submit("a.py"))


def test_submission_times_out_and_finished_job_refuses_newcomers(jobs: list[Job]) -> None:
    jobs.append(job := Job(timeout_s=0.05))
    replies = job.submit("a.py")
    next(replies)
    while job.control.status()["submitted"] is not None:
        job.control.poll_job()
    with pytest.raises(ConfigError, match=r"agents: expected 1, got server 0 missing and 0 of 1 agents, none for work"):
        next(replies)
    job.control.stop("enough")
    job.control.end_job("enough", False, 0, 1.0, [])
    with pytest.raises(ConfigError, match=r"job: expected a cluster that accepts jobs, got one whose job has ended"):
        next(job.submit("a.py"))
    with pytest.raises(StoppedError, match=f"The job at {job.address} has already ended: enough"):
        job.agent()


def test_wrong_job_id_and_unreachable_controller_raise(jobs: list[Job]) -> None:
    jobs.append(job := Job())
    with pytest.raises(ConfigError, match="the agent belongs to another job"):
        job.agent(b"x" * 16)
    with pytest.raises(DeadlineError, match=r"Cannot reach a controller at 127.0.0.1:1 after 0.1 s"):
        AgentLink("127.0.0.1:1", b"", "/", 0.1)
    with pytest.raises(DeadlineError, match=r"Cannot reach a controller at 127.0.0.1:1\. Start it"):
        next(submit("127.0.0.1:1", "a.py", []))


@pytest.mark.parametrize(
    "frames",
    [
        [b"\xff\xff"],
        [b""],
        [pb.FromAgent(exited=pb.Exited(code=1)).SerializeToString()],
        [pb.FromAgent(hello=pb.AgentHello(host="x" * 5000)).SerializeToString()],
        [pb.FromAgent(hello=pb.AgentHello(wire_version_min=900, wire_version_max=901)).SerializeToString()],
        [pb.FromAgent(hello=pb.AgentHello()).SerializeToString()],
    ],
)
def test_invalid_agent_hello_is_refused_and_counted(jobs: list[Job], frames: list[bytes]) -> None:
    jobs.append(job := Job())
    with grpc.insecure_channel(job.address) as channel:
        call = channel.stream_stream(f"/{SERVICE}/Agent")(iter(frames), timeout=WAIT_S)
        (reply,) = [pb.ToAgent.FromString(raw) for raw in call]
    assert reply.HasField("refusal") and reply.refusal.remedy
    assert job.control.status()["refused"] == 1 and job.control.status()["agents"] == []


def test_unexpected_exit_reports_are_rejected(jobs: list[Job]) -> None:
    """An agent reports an exit before it has a worker, and later reports the same worker twice."""
    jobs.append(job := Job())
    job.server()
    agent = job.agent()
    agent.report_exit(pb.Exited(code=1))
    while job.control.status()["rejected"] < 1:
        pass
    next(job.submit("a.py"))
    job.control.poll_job()
    expect_frame(agent, "start")
    agent.report_exit(pb.Exited(code=1))
    agent.report_exit(pb.Exited(code=0))
    while job.control.status()["rejected"] < 2:
        pass
    assert [end.code for end in job.control.poll_job()] == [1]


def test_leaving_server_fails_job_with_its_reason(jobs: list[Job]) -> None:
    jobs.append(job := Job())
    job.server().announce_leaving("it was asked to stop by SIGTERM")
    assert job.control.wait(WAIT_S)
    lost = "server 0 was lost (it was asked to stop by SIGTERM) before it held any parameters; restart the job"
    assert job.control.outcome == (lost, True)
