"""Blocking clients for job submission: an agent's stream to the controller, and the submitter's call."""

from __future__ import annotations

import os
import queue
import socket
import threading
import time
from collections.abc import Iterator

from ps.control import control_pb2 as pb
from ps.control.admin_client import check_address, fetch_status
from ps.control.grpc_channels import SERVICE, channel, grpc
from ps.control.handshake import Refusal
from ps.control.key_mismatch_diagnosis import KEY_CHECK_INTERVAL_S, check_key
from ps.errors import ConfigError, DeadlineError, PeerError, StoppedError
from ps.transport.key import Key
from ps.version import __version__
from ps.wire import WIRE_VERSION

CLOSE_S = 2.0  # time that `close` waits for queued frames to be delivered


class AgentLink:
    """An agent's connection to the controller. The constructor retries until the agent is admitted.

    Raises:
        ConfigError: The controller refused the agent or uses a different key.
        StoppedError: The job has already ended.
        DeadlineError: The controller did not respond within `timeout_s`.
    """

    def __init__(self, address: str, job: bytes, directory: str, timeout_s: float, key: Key | None = None) -> None:
        self.address, self._key = check_address("--controller", address), key
        self.close_reason = ""  # why the stream closed; set after all earlier frames have been received
        self._outgoing: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._incoming: queue.SimpleQueue[pb.ToAgent | str] = queue.SimpleQueue()  # frames, then the reason for closing
        hello = pb.AgentHello(
            job=job,
            wire_version_min=WIRE_VERSION,
            wire_version_max=WIRE_VERSION,
            host=socket.gethostname(),
            pid=os.getpid(),
            directory=directory,
            release=__version__,
        )
        self._send(pb.FromAgent(hello=hello))
        self._channel = channel(address, key)
        open_stream = self._channel.stream_stream(f"/{SERVICE}/Agent")
        self._call = open_stream(iter(self._outgoing.get, None), wait_for_ready=True)
        self._reader = threading.Thread(target=self._read, name="ps agent", daemon=True)
        self._reader.start()
        try:
            self.job = self._await_admission(timeout_s)
        except BaseException:
            self.close()
            raise

    def receive(self, timeout: float) -> pb.ToAgent | None:
        """Return the next frame, or None after `timeout` seconds or once the stream has closed."""
        try:
            item = None if self.close_reason else self._incoming.get(timeout > 0, timeout)
        except queue.Empty:
            return None
        if isinstance(item, str):
            self.close_reason, item = item, None
        return item

    def report_exit(self, end: pb.Exited) -> None:
        """Report the worker's exit to the controller without blocking."""
        self._send(pb.FromAgent(exited=end))

    def close(self) -> None:
        """Close the stream, waiting up to 2 s for queued frames to be delivered."""
        self._outgoing.put(None)
        self._reader.join(CLOSE_S)
        self._call.cancel()
        self._channel.close()

    def _send(self, frame: pb.FromAgent) -> None:
        self._outgoing.put(frame.SerializeToString())

    def _await_admission(self, timeout_s: float) -> bytes:
        deadline = time.monotonic() + timeout_s
        while (frame := self.receive(min(KEY_CHECK_INTERVAL_S, deadline - time.monotonic()))) is None:
            if self.close_reason:
                raise ConfigError(f"controller: {self.close_reason}")
            check_key(self.address, self._key)
            if time.monotonic() >= deadline:
                raise DeadlineError(
                    f"Cannot reach a controller at {self.address} after {timeout_s:g} s. Start it or check the address."
                )
        if frame.HasField("refusal"):
            raise ConfigError(str(decode_refusal(frame.refusal)))
        if frame.HasField("goodbye"):
            raise StoppedError(f"The job at {self.address} has already ended: {frame.goodbye.reason}")
        return bytes(frame.admitted.job)

    def _read(self) -> None:
        try:
            for raw in self._call:
                self._incoming.put(pb.ToAgent.FromString(raw))
            reason = "the stream closed unexpectedly"
        except grpc.RpcError as error:
            reason = str(error.code().name)
        except Exception as error:  # the other end is not a controller
            reason = f"{type(error).__name__}: {error}"
        self._incoming.put(f"the controller at {self.address} is unreachable ({reason})")


def submit(address: str, script: str, args: list[str], key: Key | None = None) -> Iterator[pb.SubmitReply]:
    """Submit a job and yield the controller's updates until the job ends.

    Raises:
        DeadlineError: The controller did not respond.
        ConfigError: The controller refused the job or uses a different key.
        PeerError: The connection was lost before the job ended.
    """
    fetch_status(address, key=key)  # fail fast if unreachable; afterward, keepalives detect failures
    request = pb.SubmitRequest(script=script, args=args, host=socket.gethostname(), pid=os.getpid())
    with channel(address, key) as connection:
        call = connection.unary_stream(f"/{SERVICE}/Submit")(request.SerializeToString())
        try:
            for raw in call:
                reply = pb.SubmitReply.FromString(raw)
                if reply.HasField("refusal"):
                    raise ConfigError(str(decode_refusal(reply.refusal)))
                yield reply
                if reply.HasField("ended"):
                    return
            reason = "the stream closed unexpectedly"
        except grpc.RpcError as error:
            reason = error.code().name
        finally:
            call.cancel()
        raise PeerError(f"The controller at {address} is unreachable ({reason}), so the job's outcome is unknown.")


def decode_refusal(packed: pb.Refusal) -> Refusal:
    """Convert a protobuf refusal to a `Refusal`, which formats as an error message."""
    return Refusal(packed.field, packed.expected, packed.got, packed.remedy)
