"""Header serialization cost: `wire.encode` and `wire.decode` compared with unvalidated MessagePack.

The benchmarks cover the messages sent on every step, and one message of each class. `python -m benchmarks.bench_wire`
prints a table by message class.
"""

from __future__ import annotations

import sys
import timeit
from collections.abc import Sequence
from typing import Any

import msgpack
import numpy as np

from benchmarks.harness import Bench, Function, checksum
from ps import messages as m
from ps import wire
from ps.keyspace import Parameter
from ps.messages import data_progress as data
from ps.messages import final_checkpoint as final
from ps.messages import outage
from ps.messages import state_transfer as state
from ps.messages.collectives import Collective, CollectiveDone
from ps.messages.data_plane import PullStatus, PullStatusRequest, Reconnected, TransferProgress
from ps.messages.version_pulls import PullVersions
from ps.types import Clock, WorkerId

JOB = bytes(range(wire.JOB_BYTES))
SLICES = 64  # per message; corresponds to 256 MB of large float32 parameters
IDS, NUMBERS, CODES = list(range(SLICES)), list(range(1_000, 1_000 + SLICES)), [int(m.PushStatus.APPLIED)] * SLICES
RANK, CLOCK, INCARNATION = WorkerId(3), Clock(1_000), 2
SPECS = tuple(m.Spec.from_parameter(Parameter(f"layer{i}.weight", (512, 512), "float32")) for i in range(SLICES))

SAMPLES: tuple[Any, ...] = (
    m.Join(RANK, INCARNATION),
    m.Init(RANK, INCARNATION, IDS),
    m.Push(RANK, INCARNATION, CLOCK, 32.0, IDS, NUMBERS, NUMBERS),
    m.Tick(RANK, INCARNATION, CLOCK, IDS, NUMBERS, NUMBERS),
    m.Pull(RANK, INCARNATION, 2_000, 1_999, CLOCK, False, IDS, NUMBERS),
    m.Read(2_000, IDS),
    m.Leave(RANK, INCARNATION),
    m.PushStatusRequest(RANK, INCARNATION, IDS, NUMBERS),
    m.JoinReply(INCARNATION, False, CLOCK, IDS, NUMBERS, NUMBERS, IDS, NUMBERS),
    m.InitDone(IDS),
    m.PushResults(INCARNATION, IDS, NUMBERS, CODES, NUMBERS),
    m.Gap(INCARNATION, IDS, NUMBERS),
    m.TickAck(INCARNATION, CLOCK, False),
    m.PullReply(2_000, IDS, NUMBERS, NUMBERS, 0.1, 0.25),
    m.Waiting(2_000, 5, RANK, 999, 0.5),
    m.LeaveDone(INCARNATION),
    m.Rejected(INCARNATION, "worker 3: This process (incarnation 1) was replaced by a restart.", True),
    m.Enroll(RANK, False, 7),
    m.EnrollReply(RANK, INCARNATION, 7, 4, "{}"),
    m.Register(RANK, INCARNATION, 0, SPECS),
    m.RegisterReply(0, True, 1, np.array(IDS)),
    m.PlaceSlices(0, SPECS, 1, np.array(IDS)),
    m.Probe(1),
    m.SlicesPlaced(0, 1),
    m.ProgressReport(RANK, INCARNATION, CLOCK),
    m.Committed(0, 1_000),
    m.CommittedByAll(1_000),
    m.Barrier(RANK, INCARNATION, 7, True),
    m.BarrierOpen(7),
    m.Stop("all workers are done", False),
    m.WorkerLost(RANK, INCARNATION, True),
    m.Done(RANK, INCARNATION, ""),
    m.EpochDone(RANK, INCARNATION, 3),
    m.EpochEnd(3),
    m.ExamplesSkipped(RANK, INCARNATION, 3, 128),
    m.LeaseRequest(
        RANK, INCARNATION, "data", 60_000, 10, 7, CLOCK, 512, False, 1e4, np.array([1_024]), np.array([1_536])
    ),
    m.LeaseGranted("data", 7, 1_536, 2_048, 1_024, 1.0, 1.0, 0),
    m.LeaseDeferred("data", 7, CLOCK, RANK, 1_000, 0.5),
    m.SetLr(RANK, INCARNATION, 1, 0.01, CLOCK),
    m.LrSet(1),
    m.LrChange(1, 0.01, CLOCK),
    m.WorkerIdle(1, RANK, True),
    m.CommandAck(0, 1),
    m.RegistrationReady(RANK, INCARNATION, 0),
    m.RegistrationPoll(RANK, INCARNATION, 0),
    m.Blocked(RANK, INCARNATION, RANK, "pull of 'w' at clock 4: server 0 waits for worker 1"),
    m.LogMetrics(RANK, INCARNATION, CLOCK, 0.0, ("loss", "accuracy"), (0.5, 0.75)),
    m.CaptureState(1, 12, CLOCK),
    m.StateCaptured(RANK, INCARNATION, 1, CLOCK),
    m.CheckpointCut(1, 12, np.array([1_000, 1_000])),
    m.CutMissed(0, 1),
    m.CheckpointFileWritten(1, "00000012/shard-0.safetensors", 1_000_000, 2_020_278_925),
    m.PrimaryChanged(0, 1, "tcp://192.0.2.7:7071"),
    m.Promote(0),
    m.FollowerStatus(0, 3, True),
    m.AssignFollower(0, 3),
    m.SyncRequest(0, 3, 0),
    m.ReplicationEntry(1, 1_000),
    m.ReplicationAck(1, 1_000),
    m.P2PMessage(RANK, INCARNATION, "activations", CLOCK, 0, "float32", (64, 512)),
    m.P2PAck(RANK, INCARNATION, "activations", CLOCK, 0, True, CLOCK),
    m.BlockedOnReceive(RANK, INCARNATION, RANK, "mailbox 'hidden': waiting for worker 1"),
    m.PeerStarted(RANK, INCARNATION, "tcp://192.0.2.7:7071"),
    m.PeerEnded(RANK, CLOCK, "it finished training at clock 1000", False),
    m.PeerStatusRequest(RANK, INCARNATION, RANK),
    m.PeerFactors(RANK, INCARNATION, CLOCK, NUMBERS, NUMBERS, NUMBERS),
    m.WorkRequest(RANK, INCARNATION, CLOCK, 60_000, 0, 100, 10, 1e-5, 0.75, 2_000, False),
    m.WorkItem(2_000, 40, 12, 6_000, 6_500, 38, 0.25),
    m.WorkResult(RANK, INCARNATION, 40, 12, 125.5),
    m.MinimizeResult(2_000, 41, 38, 0.25, 40, "reached the limit of 100 steps"),
    m.CombineVectors(80, 40, 120, tuple(m.Term(m.POINT, 0.5, vector) for vector in range(3, 26)), NUMBERS, NUMBERS),
    m.DotProducts(0, 80, (0.5,) * SLICES),
    m.PointRequest(40),
    m.PointReply(40),
    m.WorkGradients(40, 12),
    m.GradientsAck(40, 12),
    m.Holding(RANK, INCARNATION, 7, False),
    m.WorkerHeld(7, RANK, CLOCK),
    m.CutTaken(0, 7),
    m.HoldReleased(7),
    m.OptimizerChange(5, "adam:lr=0.001"),
    m.final_checkpoint.ExitState(RANK, INCARNATION, CLOCK, CLOCK, "exit-worker-3.safetensors", True, False, False),
    m.final_checkpoint.FinalCutTaken(0, 7, CLOCK, [CLOCK] * 4, True),
    m.final_checkpoint.WriteProgress(),
    data.OpenDataset(RANK, INCARNATION, "train", 60_000, 10, 64, "even", 1, 0, CLOCK, 0, [1], [1_000]),
    data.DataAssignment("train", 1, 1_000, 0, False, "{}", ""),
    data.RevokeData("train"),
    data.DataRevoked(RANK, INCARNATION, "train", 1_002, False, CLOCK, 1_000, 1, 1),
    data.DataTrained(RANK, INCARNATION, "train", 1_000, 4),
    data.DataSkipped(RANK, INCARNATION, "train", 1_000, 1_175),
    data.LastCursors(0, RANK, 1_063, 1_064, NUMBERS, [1] * SLICES, NUMBERS),
    data.StepPeriod(RANK, INCARNATION, "train", 2, CLOCK),
    data.AssignmentPoll(RANK, INCARNATION, "train"),
    data.EpochQuery(RANK, INCARNATION, "train"),
    data.EpochReply("train", 4),
    state.ChiefChanged(RANK),
    state.StateAvailable(RANK, INCARNATION),
    state.StateWanted(RANK, CLOCK),
    state.StateUpload(RANK, INCARNATION, RANK, False, 1_024, 0, bytes(1_024)),
    state.StateUploadAck(1_024),
    state.StateRequest(0, RANK, CLOCK, 0),
    state.StateDownload(7, 1_024, 0, bytes(1_024)),
    state.ModelRequest(),
    state.ModelWanted(),
    Collective(RANK, INCARNATION, 7, True, bytes(64)),
    CollectiveDone(7, (0, 1), (bytes(64), bytes(64))),
    PullVersions(7, IDS, NUMBERS),
    PullStatusRequest(RANK, INCARNATION, 7, 0, False),
    PullStatus(7, 0, SLICES),
    Reconnected(),
    TransferProgress(),
    final.ExitState(RANK, INCARNATION, CLOCK, CLOCK, "exit-0123abcd-worker-3.safetensors", True, False, False),
    final.FinalCutTaken(0, 7, CLOCK, NUMBERS, True),
    final.WriteProgress(),
    outage.ServerUnreachable(RANK, INCARNATION, 0, 4_000),
    outage.KeepWaiting(),
    outage.Dropped(INCARNATION),
)
# sent on every step
STEP = (
    m.Push,
    m.Tick,
    m.Pull,
    m.PushResults,
    m.TickAck,
    m.PullReply,
    m.ProgressReport,
    m.LogMetrics,
)


def samples(*classes: type[Any]) -> Sequence[Any]:
    """Return one sample message for each given class, or for all classes if none is given."""
    assert {type(body) for body in SAMPLES} == set(wire.CODES.values()), "a message class has no sample here"
    return [body for body in SAMPLES if not classes or type(body) in classes]


def fields(body: Any) -> list[Any]:
    """Return a message's fields as the builtin types that MessagePack serializes."""
    unpacked: list[Any] = msgpack.unpackb(wire.encode(JOB, body), use_list=True)
    return unpacked


def encode(*classes: type[Any]) -> Function:
    """Create a benchmark that encodes each message into its own header."""

    def bench_encode(bench: Bench) -> None:
        repeats, bodies, headers = bench.size(smoke=1, full=2_000 // len(samples(*classes))), samples(*classes), []
        with bench.timed(events=repeats * len(bodies)):
            for _ in range(repeats):
                headers = [wire.encode(JOB, body) for body in bodies]
        bench.check(checksum(*headers))

    return bench_encode


def decode(*classes: type[Any]) -> Function:
    """Create a benchmark that decodes and validates headers."""

    def bench_decode(bench: Bench) -> None:
        repeats, bodies = bench.size(smoke=1, full=2_000 // len(samples(*classes))), []
        headers = [wire.encode(JOB, body) for body in samples(*classes)]
        with bench.timed(events=repeats * len(headers)):
            for _ in range(repeats):
                bodies = [wire.decode(header, JOB) for header in headers]
        bench.check(checksum(*(wire.encode(JOB, *body) for body in bodies)))

    return bench_decode


def bare(*classes: type[Any]) -> Function:
    """Create a baseline that packs and unpacks the same fields with plain MessagePack."""

    def bench_bare(bench: Bench) -> None:
        repeats, headers = bench.size(smoke=1, full=2_000 // len(samples(*classes))), []
        lists = [fields(body) for body in samples(*classes)]
        with bench.timed(events=repeats * len(lists)):
            for _ in range(repeats):
                headers = [msgpack.packb(values) for values in lists]
                lists = [msgpack.unpackb(header, strict_map_key=True, use_list=True) for header in headers]
        bench.check(checksum(*headers))

    return bench_bare


bench_bare_push, bench_encode_push, bench_decode_push = bare(m.Push), encode(m.Push), decode(m.Push)
bench_bare_pull, bench_encode_pull, bench_decode_pull = bare(m.Pull), encode(m.Pull), decode(m.Pull)
bench_bare_values, bench_encode_values, bench_decode_values = (
    bare(m.PullReply),
    encode(m.PullReply),
    decode(m.PullReply),
)
bench_bare_progress, bench_encode_progress = bare(m.ProgressReport), encode(m.ProgressReport)
bench_decode_progress = decode(m.ProgressReport)
bench_bare_place, bench_encode_place, bench_decode_place = (
    bare(m.PlaceSlices),
    encode(m.PlaceSlices),
    decode(m.PlaceSlices),
)
bench_bare_step, bench_encode_step, bench_decode_step = bare(*STEP), encode(*STEP), decode(*STEP)
bench_bare_every, bench_encode_every, bench_decode_every = bare(), encode(), decode()


def best_us(function: Any) -> float:
    """Return the microseconds per call, as the best of seven runs of about 10 ms."""
    timer = timeit.Timer(function)
    number = max(1, int(0.01 / max(timer.timeit(1), 1e-7)))
    return min(timer.repeat(7, number)) / number * 1e6


def main() -> int:
    """Print the size and serialization time of every message class."""
    print("message           bytes  encode us  packb us   ratio  decode us  unpackb us   ratio")
    for body in samples():
        header, plain = wire.encode(JOB, body), fields(body)
        packs = best_us(lambda b=body: wire.encode(JOB, b)), best_us(lambda p=plain: msgpack.packb(p))
        unpacks = best_us(lambda h=header: wire.decode(h, JOB)), best_us(lambda h=header: msgpack.unpackb(h))
        print(
            f"{type(body).__name__:<16}{len(header):>7}{packs[0]:>11.2f}{packs[1]:>10.2f}{packs[0] / packs[1]:>8.1f}"
            f"{unpacks[0]:>11.2f}{unpacks[1]:>12.2f}{unpacks[0] / unpacks[1]:>8.1f}"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
