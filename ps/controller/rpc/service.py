"""The controller's gRPC server, and the thread-safe interface through which a launcher controls the job."""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, TypeVar

from google.protobuf.message import DecodeError

from ps.config import RunConfig
from ps.control import asyncio_thread
from ps.control import control_pb2 as pb
from ps.control.grpc_channels import OPTIONS, SERVICE, add_port, aio, grpc
from ps.control.handshake import HELLO_S
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.connection_table import FLUSH_S
from ps.controller.rpc.job_submission import AgentWorkerExit, JobScheduler
from ps.controller.rpc.metric_queue import LoggedMetrics
from ps.controller.rpc.router import Router
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import ConfigError
from ps.keyspace import Parameter
from ps.messages import TEXT_MAX
from ps.strict_json import json_text
from ps.transport.key import Key
from ps.wire import JOB_BYTES

CALL_S = 60.0  # timeout for calls into the event loop; registering a million parameters can block it for seconds

T = TypeVar("T")


class ControlServer:
    """A job's controller, served over gRPC to servers, workers, readers and `psctl`. Thread-safe.

    Args:
        host: Address to listen on.
        port: Port to listen on, or 0 for any free port.
        job: The 16-byte job id. Random by default.
        hello_s: Timeout for a peer's Hello, and then again for all servers to connect.
        hold: After a successful job, keep servers and readers until `release` so that the weights can be saved.
        accepts_jobs: Accept agents and a submitted job. The caller must then call `poll_job` regularly and `end_job` at
            the end.
        key: The cluster key for mutual TLS.
        log: A write-ahead log from which a later controller can take over the job.
        http: The dashboard's address, reported in the status.
    """

    def __init__(
        self,
        config: RunConfig,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        job: bytes | None = None,
        hello_s: float = HELLO_S,
        hold: bool = False,
        accepts_jobs: bool = False,
        key: Key | None = None,
        log: WriteAheadLog | None = None,
        http: str = "",
    ) -> None:
        self.http = http
        self.job = secrets.token_bytes(JOB_BYTES) if job is None else job
        if len(self.job) != JOB_BYTES:
            raise ConfigError(f"job: expected {JOB_BYTES} bytes, got {len(self.job)}")
        self._host, self._port = f"[{host}]" if ":" in host else host, port
        self._key = key
        self._address = ""
        self._finished = threading.Event()
        self._log = log
        self._router = Router(config, self.job, hello_s, self._finished.set, hold, log)
        self._jobs = JobScheduler(self._router, accepts_jobs)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._server: aio.Server | None = None
        self._lock = threading.Lock()  # guards `start` and `close`
        self._flush_on_close = True

    # Callable from any thread

    def start(self) -> str:
        """Start listening and return the address as "host:port".

        Raises:
            ConfigError: The port cannot be bound.
        """
        with self._lock:
            assert self._loop is None, "started twice"
            loop = asyncio_thread.acquire()
            try:
                asyncio_thread.call(loop, self._listen(), CALL_S, f"binding {self._host}:{self._port}")
            except BaseException:
                asyncio_thread.release()
                raise
            self._loop = loop
        return self._address

    @property
    def address(self) -> str:
        """The listening address as "host:port", or an empty string before `start`."""
        return self._address

    @property
    def outcome(self) -> tuple[str, bool] | None:
        """The job's `(reason, failed)` once it has ended, or None while it runs."""
        return self._router.outcome

    def status(self) -> dict[str, Any]:
        """Return the cluster's status as builtin types. This is the output of `psctl status --json`.

        Keys:
            workers: For each worker: rank, state, clock, logged, host, silent_s (seconds since its last message, or -1
                if it never joined) and waits_for (the rank that blocks it, or -1).
            servers: For each shard: shard, address, state (expected, running, lost, done), the primary's host and pid
                and, with replication, follower (expected, filling, ready) and protected (whether it would survive the
                loss of a host).
            events: Descriptions of failures that the job has survived.
            failovers: Number of lost primaries that this controller process has replaced with their followers.
            given_up, given_up_names: The (host, pid) and process names of servers evicted as unresponsive.
            stopped, failed: The stop reason or None, and whether the job failed.
            stopping: Whether the job is ending. It may still be training toward its final checkpoint.
            final_checkpoint: None until a job with checkpoints ends, then pending, written, unchanged or failed.
            servers_leaving: Whether all servers have been asked to stop.
            abandoned: Whether a recovered job was given up, because new servers came and none of its own returned.
            culprit: The worker or server whose failure stopped the job, or None.
            skipped_examples: Number of skipped examples by data epoch.
            data: For each dataset, its `name` and the examples `trained`, `skipped`, `repeated` and `remaining`.
            data_warnings: Descriptions of losses that those counts do not show.
            chief: The chief's rank.
            began_at: The `time.monotonic()` at which the first clock was completed, or None.
            minimises: Whether a `client.minimize` call is in progress.
            metrics: Each peer's latest metrics snapshot.
            memory: The memory estimate, or None before registration.
            refused, rejected: Numbers of peers that were not admitted and of invalid frames.
            dropped_logs: Number of `client.log` calls dropped because the queue was full.
            release, wire_version, unix_time: The controller's versions and current time in seconds.
            agents: For each agent: host, pid, directory, rank (or -1) and state (waiting, running, ended).
            submitted: The submitted job's script, args, by (submitter) and begun, or None.
            checkpoint: The latest checkpoint's number, clock, bytes and seconds, or None.
            checkpoint_error: Why the latest attempt failed, or an empty string.
            checkpoint_every_s: The interval in seconds, 0 if it is measured in clocks, or None without checkpoints.
            http: The dashboard's HOST:PORT, or an empty string.
        """
        return self._in_loop(self._build_status)

    def parameters(self) -> list[Parameter]:
        """Return all parameters registered so far."""
        return self._in_loop(lambda: list(self._router.core.registry.keyspace.parameters))

    def script_optimizer(self) -> str:
        """Return the spec string of the server optimizer that the script has set, or an empty string."""
        return self._in_loop(lambda: self._router.core.registry.optimizer)

    def stop(self, reason: str, failed: bool = False) -> None:
        """Stop the job after any final checkpoint, and disconnect all peers. Repeated calls do nothing."""
        self._in_loop(lambda: self._router.stop(reason, failed))

    def interrupt(self, reason: str) -> None:
        """Stop the job after a signal to the launcher.

        With `hold`, losing all workers is then not a failure, since the same signal may have killed them.
        """
        self._in_loop(lambda: self._router.interrupt(reason))

    def request_checkpoint(self) -> None:
        """Request a last checkpoint without stopping the job. Its completion shows in `status`."""
        self._in_loop(self._router.request_checkpoint)

    def release(self) -> None:
        """Stop keeping servers and readers alive for the final weights, so that they exit once the job has ended."""
        self._in_loop(self._router.release)

    def take_logs(self) -> list[LoggedMetrics]:
        """Return the metrics that workers have logged since the last call, in arrival order."""
        return self._in_loop(self._router.logs.drain)

    def worker_lost(self, rank: int, reason: str) -> None:
        """Report that a worker's process has died. This is ignored if it had already finished."""
        self._in_loop(lambda: self._router.worker_lost(rank, reason))

    def server_lost(self, shard: int, reason: str) -> None:
        """Report that a server's process has died, which fails the job."""
        self._in_loop(lambda: self._router.server_lost(shard, reason))

    def poll_job(self) -> list[AgentWorkerExit]:
        """Start the submitted job once all servers and agents have connected, and return new worker exits."""
        return self._in_loop(self._jobs.poll)

    def requeue_rank(self, rank: int) -> None:
        """Queue a lost worker's rank for the next idle agent."""
        self._in_loop(lambda: self._jobs.requeue_rank(rank))

    def notify_submitter(self, text: str, progress: bool = False) -> None:
        """Send a progress line or a notice to the job's submitter."""
        self._in_loop(lambda: self._jobs.notify_submitter(text, progress))

    def end_job(self, reason: str, failed: bool, exit_code: int, seconds: float, stderr_tail: list[str]) -> None:
        """Report the submitted job's outcome to the submitter and the agents."""
        end = pb.JobEnd(reason=reason, exit_code=exit_code, seconds=seconds, last_words=stderr_tail)
        self._in_loop(lambda: self._jobs.end(end, failed))

    def wait(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the job to end and all peers to disconnect. Return whether they did."""
        return self._finished.wait(timeout)

    def close(self) -> None:
        """Fail the job if it is running, give peers 2 s to disconnect, and shut down. Repeated calls do nothing."""
        with self._lock:
            loop, self._loop = self._loop, None
            if loop is None:
                return
            try:
                asyncio_thread.call(
                    loop, self._shut_down(), FLUSH_S + CALL_S, f"closing the controller at {self._address}"
                )
            finally:
                asyncio_thread.release()

    def _in_loop(self, function: Callable[[], T]) -> T:
        """Call `function` on the event loop thread and return its result.

        Raises:
            ConfigError: The controller has not been started.
            DeadlineError: The event loop did not respond.
        """

        async def invoke() -> T:
            return function()

        loop = self._loop
        if loop is None:
            if self.outcome is not None:  # after `close`, no other thread changes the state
                return function()
            raise ConfigError("The controller is not running; call start() first.")
        return asyncio_thread.call(loop, invoke(), CALL_S, f"waiting for the controller at {self._address}")

    def detach(self) -> None:
        """Shut down without ending the job, so that another controller can take over from the write-ahead log."""
        assert self._log is not None
        self._flush_on_close = False
        self._in_loop(self._router.detach)
        self.close()

    # Event loop thread

    async def _listen(self) -> None:
        server = aio.server(options=OPTIONS)
        handlers = {
            "Join": grpc.stream_stream_rpc_method_handler(self._join),
            "Status": grpc.unary_unary_rpc_method_handler(self._status),
            "Stop": grpc.unary_unary_rpc_method_handler(self._stop),
            "Agent": grpc.stream_stream_rpc_method_handler(self._agent),
            "Submit": grpc.unary_stream_rpc_method_handler(self._submit),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        port = add_port(server, f"{self._host}:{self._port}", self._key)
        if port == 0:
            raise ConfigError(
                f"port: Cannot listen on {self._host}:{self._port}. The port is in use, or the address does not belong "
                "to this host. Choose another port, or 0 for any free one."
            )
        self._server, self._address = server, f"{self._host}:{port}"
        if self._log is not None:
            if self._log.is_new:
                self._log.write_header(self._router.config, self.job, self._address)
            else:
                self._router.recover()
        await server.start()

    async def _shut_down(self) -> None:
        if self._router.outcome is None:
            self._router.stop("the controller was closed", failed=True)
            self._router.finish()
        if self._router.outcome is not None:
            reason, failed = self._router.outcome
            self._jobs.end(pb.JobEnd(reason=reason, exit_code=int(failed)), failed)
        server, self._server = self._server, None
        assert server is not None
        await server.stop(FLUSH_S if self._flush_on_close else None)  # on detach, peers must not reconnect here

    async def _join(self, frames: AsyncIterator[bytes], context: aio.ServicerContext[bytes, bytes]) -> None:
        connection = self._router.open()
        tasks = [
            asyncio.create_task(work)
            for work in (self._read(connection, frames), self._write(connection, context), connection.abort.wait())
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if connection.state == "over":  # flush the final frame, unless the peer has disconnected
                await asyncio.wait(tasks[1:], return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            self._router.on_stream_end(connection)
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _read(self, connection: ControlConnection, frames: AsyncIterator[bytes]) -> None:
        async for raw in frames:
            self._router.receive(connection, raw)

    async def _write(self, connection: ControlConnection, context: aio.ServicerContext[bytes, bytes]) -> None:
        while (frame := await connection.outbox.get()) is not None:
            await context.write(frame)

    async def _agent(self, frames: AsyncIterator[bytes], context: aio.ServicerContext[bytes, bytes]) -> None:
        await self._jobs.serve_agent(frames, context.write)

    async def _submit(self, request: bytes, context: aio.ServicerContext[bytes, bytes]) -> None:
        await self._jobs.serve_submit(request, context.write)

    def _build_status(self) -> dict[str, Any]:
        return {**self._router.status(), **self._jobs.status(), "http": self.http}

    async def _status(self, request: bytes, context: object) -> bytes:
        reply = pb.StatusReply(json=json_text(self._build_status()))
        return reply.SerializeToString()  # type: ignore[no-any-return]

    async def _stop(self, request: bytes, context: aio.ServicerContext[bytes, bytes]) -> bytes:
        try:
            stop_request = pb.StopRequest.FromString(request)
        except DecodeError:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "expected a StopRequest of proto/control.proto")
        self._router.stop(stop_request.reason[:TEXT_MAX], stop_request.failed)
        return pb.StopReply().SerializeToString()  # type: ignore[no-any-return]
