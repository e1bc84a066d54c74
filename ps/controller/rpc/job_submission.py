"""Job submission: accept one job and assign its ranks to connected agents. Runs on the event loop thread."""

from __future__ import annotations

import asyncio
import shlex
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from ps.control import control_pb2 as pb
from ps.control.bounded_send_queue import FrameQueue
from ps.control.handshake import TEXT_BYTES_MAX, Refusal
from ps.controller.rpc.connection_table import FLUSH_S
from ps.controller.rpc.router import Router
from ps.version import __version__
from ps.wire import WIRE_VERSION

JOB_BYTES_MAX = 64 << 10  # limit for the script name and arguments together
ARGS_MAX = 1000

Write = Callable[[bytes], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class AgentWorkerExit:
    """The outcome of a worker that was assigned to an agent."""

    rank: int
    agent: str  # the agent's host and pid
    lost: bool = False  # the agent disconnected without reporting an exit
    refused: str = ""  # why the agent could not start the script
    code: int = 0  # exit code, or the negated signal number
    terminated: bool = False  # the agent terminated the process
    cpu_s: float = 0.0
    tail: tuple[str, ...] = ()  # last lines of stderr


class AgentConnection:
    """The controller's state for one agent connection."""

    def __init__(self) -> None:
        self.hello = pb.AgentHello()
        self.outbox = FrameQueue()
        self.rank = -1  # the rank assigned to it, if any
        self.exited = self.is_closed = False

    @property
    def display_name(self) -> str:
        return f"{self.hello.host}, pid {self.hello.pid}"

    @property
    def state(self) -> str:
        return "waiting" if self.rank < 0 else "ended" if self.exited else "running"

    def send(self, frame: pb.ToAgent, last: bool = False) -> None:
        if not self.is_closed:
            self.outbox.put(frame.SerializeToString())
        if last and not self.is_closed:
            self.is_closed = True
            self.outbox.end()


class JobScheduler:
    """The scheduler that matches a submitted job to agents and streams its progress to the submitter.

    Args:
        accepts_jobs: False if the launcher starts the workers itself. Agents and submissions are then refused.
    """

    def __init__(self, router: Router, accepts_jobs: bool) -> None:
        self._router, self._accepts_jobs = router, accepts_jobs
        self.submitted: pb.SubmitRequest | None = None
        self._submitted_at = 0.0
        self._unfilled_ranks: list[int] | None = None  # ranks that need an agent; None until the job starts
        self._agents: list[AgentConnection] = []
        self._subscribers: list[FrameQueue] = []
        self._exits: list[AgentWorkerExit] = []
        self._has_ended = False

    # Launcher interface

    def poll(self) -> list[AgentWorkerExit]:
        """Return the worker exits since the last call.

        Also starts the job once all servers and agents have connected, or rejects it if they do not connect in time.
        """
        self._assign_ranks()
        wait_s = self._router.config.timeout_s
        if (
            self.submitted is not None
            and self._unfilled_ranks is None
            and time.monotonic() - self._submitted_at > wait_s
        ):
            remedy = "start them (psctl worker --controller ...), then submit again"
            self._withdraw(
                Refusal(
                    "agents", f"{self._router.config.workers}", f"{self.describe_missing()} after {wait_s:g} s", remedy
                )
            )
        exits, self._exits = self._exits, []
        return exits

    def requeue_rank(self, rank: int) -> None:
        """Queue a lost worker's rank for the next idle agent."""
        if self._unfilled_ranks is not None and rank not in self._unfilled_ranks:
            self._unfilled_ranks.append(rank)

    def notify_submitter(self, text: str, progress: bool) -> None:
        """Send a progress line or a notice to the submitter."""
        if self._has_ended:
            return
        frame = pb.SubmitReply(progress=text) if progress else pb.SubmitReply(note=text)
        raw = frame.SerializeToString()
        for subscriber in self._subscribers:
            if subscriber.has_room(len(raw)):
                subscriber.put(raw)

    def end(self, end: pb.JobEnd, failed: bool) -> None:
        """Report the job's outcome to the submitter and tell agents to stop their workers.

        Repeated calls do nothing.
        """
        if self._has_ended:
            return
        if self.submitted is not None and self._unfilled_ranks is None:
            reason = end.reason.partition("\n")[0]
            self._withdraw(
                Refusal("job", "a running controller", f"one that has stopped ({reason})", "restart it and resubmit")
            )
        self._has_ended = True
        for subscriber in self._subscribers:
            subscriber.put(pb.SubmitReply(ended=end).SerializeToString())
            subscriber.end()
        for agent in list(self._agents):
            agent.send(pb.ToAgent(goodbye=pb.Goodbye(reason=end.reason, failed=failed)), last=True)

    @property
    def is_running(self) -> bool:
        """Whether a submitted job has started."""
        return self._unfilled_ranks is not None

    def status(self) -> dict[str, object]:
        """Return the `agents` and `submitted` fields of `ControlServer.status`."""
        agents = [
            {
                "host": agent.hello.host,
                "pid": agent.hello.pid,
                "directory": agent.hello.directory,
                "rank": agent.rank,
                "state": agent.state,
            }
            for agent in self._agents
        ]
        job = self.submitted
        return {
            "agents": agents,
            "submitted": None
            if job is None
            else {"script": job.script, "args": list(job.args), "by": format_submitter(job), "begun": self.is_running},
        }

    def describe_missing(self) -> str:
        """Describe the servers and agents that the job is waiting for, or return an empty string if there are none."""
        config, idle = self._router.config, [agent for agent in self._agents if agent.rank < 0]
        names = [f"server {shard}" for shard in self._router.missing_shards()]
        if len(idle) < config.workers:
            listing = f" ({'; '.join(agent.display_name for agent in idle)})" if idle else ""
            absent = ", ".join(f"worker {rank}" for rank in range(len(idle), config.workers))
            names.append(f"{len(idle)} of {config.workers} agents{listing}, none for {absent}")
        elif names:
            names.append("all agents connected")
        return f"{', '.join(names[:-1])} missing and {names[-1]}" if len(names) > 1 else "".join(names)

    # Streams

    async def serve_agent(self, frames: AsyncIterator[bytes], write: Write) -> None:
        """Serve one agent's stream until it closes."""
        agent = AgentConnection()
        tasks = [
            asyncio.create_task(self._read(agent, frames)),
            asyncio.create_task(_write(agent.outbox, write)),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if agent.is_closed:  # flush its final frame
                await asyncio.wait(tasks[1:], timeout=FLUSH_S)
        finally:
            self._on_disconnect(agent)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def serve_submit(self, raw: bytes, write: Write) -> None:
        """Serve a submission until the job ends, the submitter disconnects or the job is refused."""
        subscriber = FrameQueue()
        try:
            request = pb.SubmitRequest.FromString(raw)
            refusal = self._check(request)
        except DecodeError:
            refusal = Refusal("job", "a SubmitRequest", "malformed bytes", f"install ps {__version__} on all hosts")
        if refusal is not None:
            await write(_refusal_reply(refusal))
            return
        self.submitted, self._submitted_at = request, time.monotonic()
        self._subscribers.append(subscriber)
        accepted = pb.Accepted(job=self._router.job, waits_for=self.describe_missing())
        subscriber.put(pb.SubmitReply(accepted=accepted).SerializeToString())
        try:
            await _write(subscriber, write)
        finally:
            if subscriber in self._subscribers:
                self._subscribers.remove(subscriber)

    async def _read(self, agent: AgentConnection, frames: AsyncIterator[bytes]) -> None:
        try:
            async with asyncio.timeout(self._router.hello_s):
                first = await anext(aiter(frames))
        except (TimeoutError, StopAsyncIteration):
            first = b""
        refusal = self._admit(agent, first)
        if refusal is not None:
            self._router.connections.refused += 1
            agent.send(pb.ToAgent(refusal=_encode_refusal(refusal)), last=True)
        async for raw in frames:  # drain refused streams too, or they outlive the event loop
            self._on_frame(agent, raw)

    def _admit(self, agent: AgentConnection, raw: bytes) -> Refusal | None:
        try:
            frame = pb.FromAgent.FromString(raw)
        except DecodeError:
            frame = pb.FromAgent()
        hello, remedy = frame.hello, f"install ps {__version__} on all hosts"
        if not frame.HasField("hello"):
            return Refusal("hello", "an AgentHello as the first frame", "something else", remedy)
        if any(len(text.encode()) > TEXT_BYTES_MAX for text in (hello.host, hello.directory, hello.release)):
            return Refusal("hello", f"strings of at most {TEXT_BYTES_MAX} bytes", "longer ones", "shorten them")
        if not hello.wire_version_min <= WIRE_VERSION <= hello.wire_version_max:
            return Refusal(
                "wire version",
                f"a range that includes {WIRE_VERSION}",
                f"that of release {hello.release[:40]!r}",
                remedy,
            )
        if hello.job not in (b"", self._router.job):
            remedy = "the agent belongs to another job, so correct or unset its PS_JOB"
            return Refusal("job", self._router.job.hex(), hello.job[:16].hex(), remedy)
        if not self._accepts_jobs:
            got = "one started by `psctl run`, which launches its own workers"
            return Refusal("agents", "a controller that accepts agents", got, "start one with `psctl controller`")
        agent.hello = hello
        if self._has_ended or self._router.core.stopped is not None:
            reason = "" if self._router.core.stopped is None else self._router.core.stopped.reason
            agent.send(pb.ToAgent(goodbye=pb.Goodbye(reason=reason)), last=True)
            return None
        self._agents.append(agent)
        agent.send(pb.ToAgent(admitted=pb.Admitted(job=self._router.job)))
        self._assign_ranks()
        return None

    def _on_frame(self, agent: AgentConnection, raw: bytes) -> None:
        try:
            frame = pb.FromAgent.FromString(raw)
        except DecodeError:
            frame = pb.FromAgent()
        if agent.is_closed:  # frames that were in flight at close are not errors
            return
        if not frame.HasField("exited") or agent.rank < 0 or agent.exited:
            self._router.rejected += 1
            return
        agent.exited, end = True, frame.exited
        worker_exit = AgentWorkerExit(
            agent.rank, agent.display_name, False, end.refused, end.code, end.asked, end.cpu_s, tuple(end.tail)
        )
        self._exits.append(worker_exit)

    def _on_disconnect(self, agent: AgentConnection) -> None:
        if agent in self._agents:
            self._agents.remove(agent)
            if agent.rank >= 0 and not agent.exited:
                self._exits.append(AgentWorkerExit(agent.rank, agent.display_name, lost=True))
        agent.is_closed = True

    # Scheduling

    def _check(self, request: pb.SubmitRequest) -> Refusal | None:
        """Return why a submission cannot be accepted, or None if it can."""
        nbytes = len(request.script.encode()) + sum(len(arg.encode()) for arg in request.args)
        if nbytes > JOB_BYTES_MAX or len(request.args) > ARGS_MAX:
            got = f"{len(request.args)} arguments, {nbytes} bytes"
            return Refusal(
                "ARGS", f"at most {ARGS_MAX} arguments and {JOB_BYTES_MAX} bytes", got, "pass large inputs in a file"
            )
        if not request.script or any("\0" in text for text in (request.script, *request.args)):
            return Refusal(
                "SCRIPT", "a file name and arguments without NUL", repr(request.script[:80]), "pass the script to run"
            )
        if len(request.host.encode()) > TEXT_BYTES_MAX:
            return Refusal("host", f"at most {TEXT_BYTES_MAX} bytes", "a longer name", "shorten it")
        if not self._accepts_jobs:
            return Refusal(
                "job",
                "a controller that accepts jobs",
                "one started by `psctl run`",
                "start one with `psctl controller`",
            )
        if self.submitted is not None:
            first = self.submitted
            age_s = time.monotonic() - self._submitted_at
            got = f"one running {format_command(first)!r}, submitted {age_s:.0f} s ago by {format_submitter(first)}"
            return Refusal("job", "an idle cluster", got, "wait for that job to finish or run `psctl stop`")
        if self._router.core.stopped is not None:
            got = f"one whose job has ended ({self._router.core.stopped.reason.partition(chr(10))[0]})"
            return Refusal("job", "a cluster that accepts jobs", got, "start another controller")
        manual_ranks = [rank for rank, member in self._router.core.members.items() if member.state != "expected"]
        if manual_ranks:
            got = f"one whose worker {manual_ranks[0]} was started manually (psctl worker SCRIPT)"
            return Refusal("job", "an idle cluster", got, "wait for that job to finish or run `psctl stop`")
        return None

    def _assign_ranks(self) -> None:
        """Assign unfilled ranks to idle agents."""
        if self.submitted is None or self._has_ended or self._router.core.stopped is not None:
            return
        if self._unfilled_ranks is None:
            if self.describe_missing():
                return
            self._unfilled_ranks = list(range(self._router.config.workers))
        idle = [agent for agent in self._agents if agent.rank < 0]
        chosen = list(zip(idle, self._unfilled_ranks, strict=False))
        del self._unfilled_ranks[: len(chosen)]
        for agent, rank in chosen:
            agent.rank = rank
        hosts = Counter(agent.hello.host for agent in self._agents if agent.state == "running")
        for agent, rank in chosen:
            lower_local = [
                other for other in self._agents if other.hello.host == agent.hello.host and -1 < other.rank < rank
            ]
            start = pb.Start(
                script=self.submitted.script,
                args=self.submitted.args,
                rank=rank,
                size=self._router.config.workers,
                local_rank=len(lower_local),
                local_size=max(hosts[agent.hello.host], len(lower_local) + 1),
            )
            agent.send(pb.ToAgent(start=start))

    def _withdraw(self, refusal: Refusal) -> None:
        """Reject a job that never started, so that another one can be submitted."""
        self.submitted, subscribers = None, self._subscribers
        self._subscribers = []
        for subscriber in subscribers:
            subscriber.put(_refusal_reply(refusal))
            subscriber.end()


def format_command(job: pb.SubmitRequest) -> str:
    """Format a job as a shell command, truncated to 200 characters."""
    text = shlex.join([job.script, *job.args])
    return text if len(text) <= 200 else f"{text[:200]} ..."


def format_submitter(job: pb.SubmitRequest) -> str:
    """Return the host and pid of a job's submitter."""
    return f"{job.host}, pid {job.pid}"


def _encode_refusal(refusal: Refusal) -> pb.Refusal:
    return pb.Refusal(field=refusal.field, expected=refusal.expected, got=refusal.got, remedy=refusal.remedy)


def _refusal_reply(refusal: Refusal) -> bytes:
    return pb.SubmitReply(refusal=_encode_refusal(refusal)).SerializeToString()  # type: ignore[no-any-return]


async def _write(outbox: FrameQueue, write: Write) -> None:
    while (frame := await outbox.get()) is not None:
        await write(frame)
