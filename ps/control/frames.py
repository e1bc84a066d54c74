"""Encoding and decoding of the frames defined in proto/control.proto."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from google.protobuf.message import DecodeError
from pydantic import ValidationError

from ps.config import RunConfig
from ps.control import control_pb2 as pb
from ps.control.handshake import ControlWelcome, Goodbye, Hello, Refusal, Role
from ps.errors import FrameError
from ps.wire import JOB_BYTES

METRICS_BYTES_MAX = 1 << 20
LEAVING_MAX = 1024  # characters

_ROLES: dict[Role, pb.Role] = {"worker": pb.ROLE_WORKER, "server": pb.ROLE_SERVER, "reader": pb.ROLE_READER}
_ROLES_BY_NUMBER: dict[int, Role] = {int(number): role for role, number in _ROLES.items()}


@dataclass(frozen=True, slots=True)
class MessageFrame:
    """A control message encoded by `ps.wire`, with the sequence number by which the receiver acknowledges it."""

    encoded: bytes
    number: int = 0


@dataclass(frozen=True, slots=True)
class MetricsJson:
    """A peer's metrics snapshot as JSON."""

    text: str


@dataclass(frozen=True, slots=True)
class Leaving:
    """A peer's notice that it is about to disconnect, with the reason."""

    reason: str


@dataclass(frozen=True, slots=True)
class HeartbeatFrame:
    """A heartbeat, which shows that a server's serving thread is responsive."""


@dataclass(frozen=True, slots=True)
class ClosingFrame:
    """The last frame of a peer that will not reconnect."""


@dataclass(frozen=True, slots=True)
class AckFrame:
    """An acknowledgment of all messages up to this sequence number."""

    number: int


ToController: TypeAlias = Hello | MessageFrame | MetricsJson | Leaving | HeartbeatFrame | AckFrame | ClosingFrame
FromController: TypeAlias = ControlWelcome | MessageFrame | Refusal | Goodbye | AckFrame


def encode_peer_frame(frame: ToController) -> bytes:
    """Serialize a frame that a peer sends to the controller."""
    match frame:
        case Hello():
            packed = pb.ToController(hello=_pack_hello(frame))
        case MessageFrame(encoded, number):
            packed = pb.ToController(message=encoded, number=number)
        case AckFrame(number):
            packed = pb.ToController(got=number)
        case MetricsJson(text):
            packed = pb.ToController(metrics=text)
        case Leaving(reason):
            packed = pb.ToController(leaving=reason)
        case HeartbeatFrame():
            packed = pb.ToController(alive=pb.Alive())
        case ClosingFrame():
            packed = pb.ToController(closing=pb.Closing())
    return packed.SerializeToString()  # type: ignore[no-any-return]


def decode_peer_frame(raw: bytes) -> ToController:
    """Parse a frame from a peer. Raises FrameError if it is malformed."""
    try:
        frame = pb.ToController.FromString(raw)
    except DecodeError:
        raise FrameError(f"{len(raw)} bytes that are not a valid control frame") from None
    match frame.WhichOneof("frame"):
        case "hello":
            return _read_hello(frame.hello)
        case "message":
            return MessageFrame(frame.message, frame.number)
        case "got":
            return AckFrame(frame.got)
        case "metrics":
            return MetricsJson(frame.metrics)
        case "leaving":
            return Leaving(frame.leaving[:LEAVING_MAX])
        case "alive":
            return HeartbeatFrame()
        case "closing":
            return ClosingFrame()
        case _:
            raise FrameError("an empty or unknown control frame from a peer")


def encode_controller_frame(frame: FromController) -> bytes:
    """Serialize a frame that the controller sends to a peer."""
    match frame:
        case ControlWelcome():
            names = ("job", "shard", "servers", "seat", "line", "stays", "got", "pid", "pid_namespace")
            fields = {name: getattr(frame, name) for name in names}
            welcome = pb.Welcome(config=frame.config.model_dump_json(), **fields)
            packed = pb.FromController(welcome=welcome)
        case MessageFrame(encoded, number):
            packed = pb.FromController(message=encoded, number=number)
        case AckFrame(number):
            packed = pb.FromController(got=number)
        case Refusal(field, expected, got, remedy):
            packed = pb.FromController(refusal=pb.Refusal(field=field, expected=expected, got=got, remedy=remedy))
        case Goodbye(reason, failed, again):
            packed = pb.FromController(goodbye=pb.Goodbye(reason=reason, failed=failed, again=again))
    return packed.SerializeToString()  # type: ignore[no-any-return]


def decode_controller_frame(raw: bytes) -> FromController:
    """Parse a frame from the controller. Raises FrameError if it is malformed."""
    try:
        frame = pb.FromController.FromString(raw)
    except DecodeError:
        raise FrameError(f"{len(raw)} bytes that are not a valid control frame") from None
    match frame.WhichOneof("frame"):
        case "welcome":
            return _read_welcome(frame.welcome)
        case "message":
            return MessageFrame(frame.message, frame.number)
        case "got":
            return AckFrame(frame.got)
        case "refusal":
            refusal = frame.refusal
            return Refusal(refusal.field, refusal.expected, refusal.got, refusal.remedy)
        case "goodbye":
            return Goodbye(frame.goodbye.reason, frame.goodbye.failed, frame.goodbye.again)
        case _:
            raise FrameError("an empty or unknown control frame from the controller")


def _pack_hello(hello: Hello) -> pb.Hello:
    return pb.Hello(
        role=_ROLES[hello.role],
        job=hello.job,
        wire_version_min=hello.wire_version_min,
        wire_version_max=hello.wire_version_max,
        rank=hello.rank,
        data_address=hello.data_address,
        numerics_id=hello.numerics_id,
        host=hello.host,
        pid=hello.pid,
        codecs=hello.codecs,
        release=hello.release,
        shard=hello.shard,
        machine=hello.machine,
        memory_available=hello.memory_available,
        line=hello.line,
        got=hello.got,
        process=hello.process,
        pid_namespace=hello.pid_namespace,
    )


def _read_hello(hello: pb.Hello) -> Hello:
    role = _ROLES_BY_NUMBER.get(int(hello.role))
    if role is None:
        raise FrameError(
            f"role: expected one of {', '.join(_ROLES)}, got {int(hello.role)}; use the same ps release on all hosts"
        )
    return Hello(
        role=role,
        job=hello.job,
        rank=hello.rank,
        data_address=hello.data_address,
        wire_version_min=hello.wire_version_min,
        wire_version_max=hello.wire_version_max,
        numerics_id=hello.numerics_id,
        host=hello.host,
        pid=hello.pid,
        codecs=tuple(hello.codecs),
        release=hello.release,
        shard=hello.shard if hello.HasField("shard") else -1,
        machine=hello.machine,
        memory_available=hello.memory_available,
        line=hello.line,
        got=hello.got,
        process=hello.process,
        pid_namespace=hello.pid_namespace,
    )


def _read_welcome(welcome: pb.Welcome) -> ControlWelcome:
    if len(welcome.job) != JOB_BYTES:
        raise FrameError(f"Welcome.job: expected {JOB_BYTES} bytes, got {len(welcome.job)}")
    try:
        config = RunConfig.model_validate_json(welcome.config)
    except ValidationError as error:
        problem = error.errors()[0]
        raise FrameError(
            f"Welcome.config: expected a RunConfig of this release, got {problem['loc']}: {problem['msg']}"
        ) from None
    session = (welcome.seat, welcome.line, welcome.stays, welcome.got, welcome.pid, welcome.pid_namespace)
    return ControlWelcome(welcome.job, config, welcome.shard, dict(welcome.servers), *session)
