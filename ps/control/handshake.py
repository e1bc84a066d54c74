"""The handshake messages and admission checks of the control plane, independent of gRPC."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from ps.compression import COMPRESSORS
from ps.config import RunConfig
from ps.control.host_info import available_bytes, machine_id
from ps.control.process_liveness import pid_namespace
from ps.version import __version__
from ps.wire import JOB_BYTES, WIRE_VERSION

Role = Literal["worker", "server", "reader"]
HELLO_S = 60.0  # timeout for a peer's Hello, and then again for all servers to connect
TEXT_BYTES_MAX = 1024  # limit per string in a Hello, since they appear in errors and in the status


def numerics_id() -> str:
    """Return the version of the commit arithmetic. Peers with the same version compute bitwise identical results."""
    return "2"


@dataclass(frozen=True, slots=True)
class Hello:
    """A peer's request to join a job. The defaults describe the current process."""

    role: Role
    job: bytes = b""  # job id, or empty if not known yet
    rank: int = -1  # workers: the requested rank, or -1 for any
    data_address: str = ""  # servers: "tcp://host:port", or "ipc://name" for this machine
    wire_version_min: int = WIRE_VERSION
    wire_version_max: int = WIRE_VERSION
    numerics_id: str = field(default_factory=numerics_id)
    host: str = field(default_factory=socket.gethostname)
    pid: int = field(default_factory=os.getpid)
    codecs: tuple[str, ...] = tuple(sorted(COMPRESSORS))
    release: str = __version__
    shard: int = -1  # servers: the requested shard, or -1 for any
    machine: str = field(default_factory=machine_id)  # equal for peers that share RAM
    memory_available: int = field(default_factory=available_bytes)  # bytes, or 0 if unknown
    line: int = 0  # when reconnecting: the connection number from `ControlWelcome`
    got: int = 0  # when reconnecting: sequence number of the last message received
    process: str = field(default_factory=lambda: os.environ.get("PS_PROCESS", ""))  # the launcher's name for it
    pid_namespace: str = field(default_factory=pid_namespace)


@dataclass(frozen=True, slots=True)
class ControlWelcome:
    """The controller's reply that admits a peer. The field names are those of proto/control.proto.

    Attributes:
        shard: A server's shard, or -1 for workers and readers.
        servers: Data-plane address by shard. Complete for workers and readers.
        seat: A follower's replica id, otherwise 0.
        line: The connection number to present when reconnecting.
        stays: The controller can restart.
        got: After a reconnect, the sequence number of the last message received from the peer.
        pid, pid_namespace: The controller's process.
    """

    job: bytes
    config: RunConfig
    shard: int
    servers: Mapping[int, str]
    seat: int = 0
    line: int = 0
    stays: bool = False
    got: int = 0
    pid: int = field(default_factory=os.getpid)
    pid_namespace: str = field(default_factory=pid_namespace)


@dataclass(frozen=True, slots=True)
class Refusal:
    """The controller's reply that rejects a peer or a job, with the cause and a remedy."""

    field: str
    expected: str
    got: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.field}: expected {self.expected}, got {self.got}; {self.remedy}"


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The controller's final frame. The job has ended or, if `again` is set, this server may rejoin as a new one."""

    reason: str
    failed: bool
    again: bool = False


@dataclass(frozen=True, slots=True)
class LinkEnd:
    """The reason that a peer's control connection closed."""

    reason: str
    failed: bool
    lost: bool  # the connection was lost without a Goodbye
    may_rejoin: bool = False  # the server may rejoin as a new one
    may_reconnect: bool = False  # the controller may restart


def check_hello(hello: Hello, job: bytes, job_numerics_id: str = numerics_id()) -> Refusal | None:
    """Return a refusal if a Hello is invalid or incompatible with this job. The server count is not checked here."""
    texts = {
        "data_address": hello.data_address,
        "numerics_id": hello.numerics_id,
        "host": hello.host,
        "machine": hello.machine,
        "process": hello.process,
    }
    for name, text in texts.items():
        if len(text.encode()) > TEXT_BYTES_MAX:
            return Refusal(name, f"at most {TEXT_BYTES_MAX} bytes", f"{len(text.encode())}", "shorten it")
    if not hello.wire_version_min <= WIRE_VERSION <= hello.wire_version_max:
        actual = f"{hello.wire_version_min} to {hello.wire_version_max} of release {hello.release[:40]!r}"
        return Refusal(
            "wire version", f"a range that includes {WIRE_VERSION}", actual, f"install ps {__version__} on all hosts"
        )
    if hello.job not in (b"", job):
        actual = hello.job[:JOB_BYTES].hex()
        return Refusal("job", job.hex(), actual, "the peer belongs to another job, so correct or unset its PS_JOB")
    if hello.numerics_id != job_numerics_id:
        remedy = "use the same ps release on all hosts so that results are bitwise identical"
        return Refusal("numerics_id", repr(job_numerics_id), repr(hello.numerics_id[:80]), remedy)
    return _check_role(hello)


def _check_role(hello: Hello) -> Refusal | None:
    """Check that the rank, shard and data address are valid for the peer's role."""
    if hello.rank < -1 or (hello.rank >= 0 and hello.role != "worker"):
        expected = "a worker's rank, or -1" if hello.role == "worker" else f"-1 from a {hello.role}"
        return Refusal("rank", expected, str(hello.rank), "omit it to be assigned a free rank")
    if hello.shard < -1 or (hello.shard >= 0 and hello.role != "server"):
        expected = "a shard number, or -1" if hello.role == "server" else f"-1 from a {hello.role}"
        return Refusal("shard", expected, str(hello.shard), "omit it to be assigned a free shard")
    if hello.role == "server":
        scheme, _, endpoint = hello.data_address.partition("//")
        _, _, port = endpoint.rpartition(":")
        is_port = scheme == "tcp:" and port.isdecimal() and 0 < int(port[:6]) < 1 << 16
        if not (is_port or (scheme == "ipc:" and endpoint)):  # ipc addresses serve peers on the same host
            remedy = "pass the address at which the server accepts worker connections"
            return Refusal("data_address", "tcp://host:port", repr(hello.data_address), remedy)
    elif hello.data_address:
        remedy = "omit it, since only servers have a data address"
        return Refusal("data_address", f"none from a {hello.role}", repr(hello.data_address), remedy)
    return None


def assign_shard(hello: Hello, connected: Mapping[int, str], servers: int) -> int | Refusal:
    """Return the shard for a joining primary, or a refusal. `connected` maps occupied shards to their addresses."""
    duplicates = [shard for shard, address in connected.items() if address == hello.data_address]
    free = [shard for shard in range(servers) if shard not in connected]
    if duplicates:
        got = f"{hello.data_address}, which server {min(duplicates)} already uses"
        remedy = "give each server a different address"
        return Refusal("data_address", "an unused address", got, remedy)
    if not free:
        remedy = "increase --servers or start fewer servers"
        return Refusal("servers", f"at most {servers} servers", "one more", remedy)
    if hello.shard < 0:
        return free[0]
    if hello.shard in free:
        return hello.shard
    address = connected.get(hello.shard)
    got = str(hello.shard) if address is None else f"{hello.shard}, which the server at {address} holds"
    expected = f"one of 0 to {servers - 1} that no other server holds"
    return Refusal("shard", expected, got, "choose another shard, or omit it to be assigned a free one")
