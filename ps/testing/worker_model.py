"""A reference model of one worker incarnation, compared with the real client at every step."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from ps.client.client import Client
from ps.client.validation import Gradients
from ps.compression import onebit_rotated
from ps.compression.base import Memory
from ps.compression.factors import Factors
from ps.compression.gradient_mask import MaskDetector
from ps.compression.onebit import uses_rotation
from ps.compression.slice_codecs import FACTORS, RAW, Frame
from ps.messages import PullReply, PushResults, PushStatus, TickAck
from ps.optim.add import Add
from ps.optim.base import Step
from ps.tables.worker_table_api import Rows
from ps.testing.invariants import InvariantChecker, ObservedPush
from ps.types import Array, PeerId
from ps.worker.core.actions import Action, PushEntry, PushHandle, PushSettled
from ps.worker.ops.push_future import PushFuture


class WorkerModel:
    """A wrapper that instruments one client and checks its pulls, pushes and ticks against a reference model."""

    def __init__(self, checker: InvariantChecker, client: Client) -> None:
        self.checker, self.client, self.worker = checker, client, client._worker
        self.rank, self.incarnation = self.worker.rank, self.worker.incarnation
        self.session, self.arrays = self.worker.session, self.worker.arrays
        self.cadence = checker.model.cadence
        # pushes are sent when a round ends
        self.accumulates = self.cadence.push_every > 1 or self.cadence.carries == "delta"
        self.pushes: list[ObservedPush] = []
        self.buffers: Sequence[Array] = ()  # payload of the message being processed
        self.ticked: dict[int, int] = {}  # shard -> clocks that it has confirmed
        self.cache: dict[int, Array] = {}  # expected contents of the worker's cache
        self.state: dict[int, list[Array]] = {}  # local optimizer state, if the worker mirrors the server's optimizer
        self.pulled: dict[int, Array] = {}
        self.merged_version: dict[int, int] = {}  # version last merged into the cache
        self.first_read_clock: dict[int, int] = {}  # clock of the first read
        self.arrived: dict[int, tuple[int, Array]] = {}  # (version, values) received but not yet merged
        self.read: dict[int, int] = {}  # version of the last read
        self.base_version: dict[int, int] = {}  # version read before the last tick
        # codec state of slices that are compressed or had a push refused
        self.codecs, self.memory = checker.codecs, dict[int, Memory]()
        self.masks: dict[int, MaskDetector] = {}
        self.summed: dict[int, Array] = {}
        self.weights: dict[tuple[int, int], float] = {}  # (slice, clock) -> total weight of accumulated pushes
        self.has_sent = False  # whether the accumulated gradients have been sent
        self.grads: dict[int, Array] = {}  # gradients of the current push
        self.factors: dict[int, Factors] = {}  # those that were given in factored form
        self.owed: set[int] = set()  # slices with a refused factored gradient that has not been resent
        self.original: dict[str, Callable[..., Any]] = {
            "handle": self.session.handle, "send": self.worker.pusher.payloads.send, "_take": self.worker._take,
        }  # fmt: skip
        vars(self.session)["handle"] = self._handle
        vars(self.worker.pusher.payloads)["send"] = self._send_push
        vars(self.worker)["_take"] = self._take
        if self.worker.broadcast is not None:
            self.original["split_ready"] = self.worker.broadcast.split_ready
            vars(self.worker.broadcast)["split_ready"] = self._ready

    # ---- calls from the script ----

    def pull(self, names: list[str]) -> dict[str, Array]:
        """Pull parameters and check both their values and the consistency model's guarantee."""
        values = self.client.pull(names)
        clock, session, expect = self.client.clock, self.session, self.checker.expect
        for name, array in values.items():
            slice_id = self.worker.keyspace.slices_of[name].start
            version, min_clock = self.merged_version[slice_id], session.min_clock_S[slice_id]
            label = f"worker {self.rank} at clock {clock} pulled {self.checker.name(slice_id)}, version {version}, "
            label += f"min clock {min_clock}:"
            expected = self.cache.get(slice_id)
            same = expected is not None and expected.tobytes() == array.tobytes()
            expect(same, "values", label, "expected", expected, "got", array.reshape(-1))
            if clock % (self.cadence.pull_every // self.cadence.fragments) == 0 or self.cadence.overlap:
                numbers = (clock, self.first_read_clock[slice_id], version, min_clock)
                violation = self.checker.read_violation(slice_id, *numbers, self.incarnation > 1)
                expect(violation is None, "reads", label, violation)
            in_time = session.late_clock < clock - 1 and session.finished_S[slice_id] < clock
            is_trainable = self.worker.keyspace.slices[slice_id].trainable  # other slices wait for no round
            if self.checker.by_version and in_time and is_trainable and slice_id in self.base_version:
                before = self.base_version[slice_id]
                expect(
                    version > before, "reads", label, f"expected a version above {before}, as the worker was on time"
                )
        return values

    def push(self, grads: Gradients, weight: float) -> PushFuture:
        """Push gradients and update the model of what the worker should send."""
        by_slice = {
            self.worker.keyspace.slices_of[name].start: grad
            for name, grad in grads.items()
            if not isinstance(grad, Rows)
        }
        self.factors = {slice_id: grad for slice_id, grad in by_slice.items() if isinstance(grad, Factors)}
        self.grads = {
            slice_id: product(grad.u, grad.v) if isinstance(grad, Factors) else grad.reshape(-1)
            for slice_id, grad in by_slice.items()
        }
        if self.accumulates:
            self._step_cache(self.grads)
            if self.has_sent:  # clocks that an earlier incarnation finished are never sent
                self.summed.clear()
                self.has_sent = False
            for key in [(slice_id, self.client.clock) for slice_id in self.grads]:
                self.weights[key] = self.weights.get(key, 0.0) + weight
            if self.cadence.carries == "gradient":
                for slice_id, grad in self.grads.items():
                    self.summed[slice_id] = self.summed.get(slice_id, 0) + grad.dtype.type(weight) * grad
        return self.client.push(grads, weight)

    def _step_cache(self, slices: Iterable[int]) -> None:
        local_lr = self.cadence.local_lr
        lr = self.session.lr * self.session.rate if local_lr is None else local_lr
        rule = self.worker.config.rule()
        for slice_id in slices if self.arrays.has_cache else ():
            if slice_id not in self.cache:
                continue
            scale, old = self.worker.keyspace.slices[slice_id].options.lr_scale, self.cache[slice_id]
            if not self.cadence.follows:
                self.cache[slice_id] = np.asarray(old - old.dtype.type(lr * scale) * self.grads[slice_id])
            elif rule.adds_up:
                self.cache[slice_id] = new = old.copy()
                state = self.state.setdefault(slice_id, [np.zeros_like(old) for _ in rule.state])
                rule.update(new, self.grads[slice_id], state, new, Step(self.session.lr * scale, rule.weight_decay))

    def tick(self) -> None:
        """Finish the current clock."""
        self.base_version = dict(self.read)
        for slice_id, base in enumerate(self.session.base_S):
            self.checker.on_tick(self.rank, slice_id, base, self.client.clock)
        self.client.tick()
        self._merge_arrived()

    def _merge_arrived(self) -> None:
        """Merge into the cache the values received for rounds that ended at least `overlap` clocks ago."""
        clock = self.client.clock
        for slice_id in [*self.arrived]:
            if self.checker.rounds(slice_id, clock - self.cadence.overlap) == self.checker.rounds(slice_id, clock):
                self._merge(slice_id, *self.arrived.pop(slice_id))

    def _merge(self, slice_id: int, version: int, values: Array) -> None:
        cached, self.merged_version[slice_id], self.pulled[slice_id] = self.cache.get(slice_id), version, values
        if cached is None:
            self.first_read_clock[slice_id] = self.client.clock
        if cached is None or (self.cadence.elastic is None and not self.cadence.mix):
            self.cache[slice_id] = values
        elif self.cadence.elastic is None and self.worker.keyspace.slices[slice_id].trainable:
            self.cache[slice_id] = values + values.dtype.type(self.cadence.mix) * (cached - values)

    # ---- hooks ------------------------------------------------------------------------------------------------------

    def _send_push(self, entry: PushEntry, chunks: Any, take: Any) -> PushHandle:
        left: PushHandle = self.original["send"](entry, chunks, take)
        weight = entry.weight
        if self.accumulates:
            self._merge_arrived()  # a departing worker skips clocks
            self.has_sent, since = True, self.client.clock - self.cadence.push_every
            for slice_id in entry.open if self.cadence.elastic is None else ():
                weights = [pushed for (i, clock), pushed in self.weights.items() if i == slice_id and clock > since]
                mean = sum(weights) / len(weights)
                self.checker.expect(weight == mean, "frames", f"worker {self.rank}: weight {weight} instead of {mean}")
        else:
            self._step_cache(entry.open)
        for slice_id in entry.skipped if self.cadence.elastic is None else ():
            if self.arrays.encoder.encodes(slice_id, entry.clock):
                self._expected_frame(slice_id, weight)  # not sent, but the codec state advances
        for slice_id, (seq, base) in entry.open.items():
            frame = self.arrays.frames[entry.id][slice_id].frame
            decoded = self._decode(slice_id, frame)
            head = (self.rank, self.incarnation, slice_id, seq, self.client.clock, base, weight)
            push = ObservedPush(*head, decoded, frame.codec)
            expected = (
                self._expected_factors(slice_id) if frame.codec == FACTORS else self._expected_frame(slice_id, weight)
            )
            same = frame.codec == expected.codec and frame.data.tobytes() == expected.data.tobytes()
            same &= _bytes(frame.shared) == _bytes(expected.shared)
            label = f"{push} on {self.checker.name(slice_id)}:"
            if self.checker.gather is not None and not self.checker.by_version:
                rounds = [self.checker.rounds(slice_id, clock) for clock in (push.clock, push.clock + 1)]
                self.checker.expect(rounds[0] < rounds[1], "frames", label, "was sent before its round ends")
            self.checker.expect(same, "frames", label, "expected", expected, "got", frame)
            self.pushes.append(push)
            self.checker.on_push(push)
        return left

    def _decode(self, slice_id: int, frame: Frame) -> Array:
        """Decode a frame into the gradient that it contributes to its commit at weight 1."""
        if frame.codec == RAW:
            return np.array(frame.data)
        item = self.worker.keyspace.slices[slice_id]
        if frame.codec == FACTORS:
            assert frame.shared is not None
            u, v, k = frame.data[16:].view(np.float32), frame.shared, len(frame.shared) // item.columns
            return product(u.reshape(k, item.rows), v.reshape(k, item.columns))
        codec, out = self.codecs.push_codec(item), np.zeros(item.size, np.float32)
        assert codec is not None
        codec.decode_add(frame.data, out, 1.0)
        return out

    def _expected_factors(self, slice_id: int) -> Frame:
        """Return the expected frame of a factored gradient, which may be sent only while the residual is zero."""
        label, factors = f"worker {self.rank}: factors of {self.checker.name(slice_id)}", self.factors.get(slice_id)
        memory = self.memory.get(slice_id)
        has_residual = memory is not None and memory.residual_N is not None and memory.residual_N.any()
        self.checker.expect(factors is not None and not self.accumulates, "frames", label, "were never pushed")
        self.checker.expect(not has_residual, "frames", label, "were sent despite a nonzero residual")
        if factors is None:
            return Frame(RAW, np.empty(0))
        (k, rows), columns = factors.u.shape, factors.v.shape[1]
        piece = self.worker.keyspace.slices[slice_id].pieces[0]
        sent = self.worker.schemes.broadcast_tag(self.worker.keyspace.parameters[piece.parameter].name, k)
        header = struct.pack("<BBHIQ", FACTORS, 1, sent, k, rows * columns)
        frame = header + factors.u.astype("<f4").tobytes()
        return Frame(FACTORS, np.frombuffer(frame, np.uint8), factors.v.astype("<f4"))

    def _expected_frame(self, slice_id: int, weight: float) -> Frame:
        """Return a slice's expected frame: its gradient, accumulated gradient or delta, plus the residual."""
        if self.cadence.elastic is not None:
            distance = self.cache[slice_id] - self.pulled[slice_id]
            frame = distance * distance.dtype.type(self.cadence.elastic)
            self.cache[slice_id] = self.cache[slice_id] - frame
        elif self.cadence.carries == "delta":
            frame = self.pulled[slice_id] - self.cache[slice_id]
        elif self.accumulates:
            frame = self.summed[slice_id] / self.summed[slice_id].dtype.type(weight)
        else:
            frame = self.grads[slice_id]
        item = self.worker.keyspace.slices[slice_id]
        codec, memory = self.codecs.push_codec(item), self._memory(slice_id)
        if codec is not None and self.client.clock >= codec.warmup and slice_id not in self.owed:
            grad_N = np.asarray(frame, np.float32)
            data = np.empty(codec.bytes_max(item.rows, item.columns) + onebit_rotated.mask_bytes(item.size), np.uint8)
            if uses_rotation(codec) and slice_id not in self.masks:
                self.masks[slice_id] = onebit_rotated.mask_detector(memory)
            if uses_rotation(codec) and self.masks[slice_id].observe(grad_N):
                length = onebit_rotated.encode_masked(codec, grad_N, memory, data)
            else:
                length = codec.encode(grad_N, memory, data)
            if length < item.nbytes:
                return Frame(codec.ID, data[:length])
            frame = self._decode(slice_id, Frame(codec.ID, data[:length]))
        self.owed.discard(slice_id)
        if memory.residual_N is not None:
            frame = frame + memory.residual_N if memory.residual_N.any() or codec is not None else frame
            memory.residual_N[:] = 0
        return Frame(RAW, np.asarray(frame))

    def _memory(self, slice_id: int) -> Memory:
        """Return a slice's expected codec state, with the residual rescaled to the current learning rate."""
        item = self.worker.keyspace.slices[slice_id]
        codec = self.codecs.push_codec(item)
        rate = 0.0 if isinstance(self.worker.optimizer, Add) else self.session.lr * self.session.rate  # `add` has none
        if slice_id not in self.memory:
            if codec is None:
                residual = np.zeros(item.size, item.dtype) if self.codecs.has_error_feedback(item) else None
                self.memory[slice_id] = Memory(item.rows, item.columns, residual)
            else:
                seed = self.arrays.encoder._seed(slice_id)
                self.memory[slice_id] = codec.memory(item.rows, item.columns, seed)
        memory = self.memory[slice_id]
        rescales = rate > memory.lr or not self.worker.optimizer.state
        if memory.residual_N is not None and memory.lr not in (0, rate) and rate and rescales:
            memory.residual_N *= memory.residual_N.dtype.type(memory.lr / rate)
        memory.lr = rate or memory.lr
        return memory

    def _handle(self, shard: int, message: Any, now: float) -> Any:
        """Intercept a message to the session and check both the message and the resulting actions."""
        if isinstance(message, PushResults) and message.incarnation == self.incarnation:
            for slice_id, seq, code, version in zip(
                message.slice_E, message.seq_E, message.code_E, message.version_E, strict=True
            ):
                self.checker.on_push_result(self.rank, self.incarnation, slice_id, seq, (PushStatus(code), version))
        elif isinstance(message, TickAck) and message.incarnation == self.incarnation:
            self.ticked[shard] = max(message.clock + 1, self.ticked.get(shard, 0))
        actions = self.original["handle"](shard, message, now)
        if isinstance(message, PushResults):
            self._refund(actions)
        elif isinstance(message, PullReply) and actions:
            self._read(message)
        return actions

    def _refund(self, actions: Iterable[Action]) -> None:
        """Add refused gradients back to the expected residual."""
        settled = [action for action in actions if isinstance(action, PushSettled)]
        late = [
            (result.push, slice_id)
            for result in settled
            for slice_id, (code, _) in result.final.items()
            if code == PushStatus.LATE
        ]
        for push, slice_id in late:
            frame, memory = self.arrays.frames[push][slice_id].frame, self._memory(slice_id)
            codec = self.codecs.push_codec(self.worker.keyspace.slices[slice_id])
            if frame.codec == FACTORS and memory.residual_N is not None:
                memory.residual_N += self._decode(slice_id, frame)
                self.owed.add(slice_id)
            elif frame.codec not in (RAW, FACTORS) and codec is not None:
                codec.refund(frame.data, memory)
            elif frame.codec == RAW and memory.residual_N is not None:
                memory.residual_N += frame.data

    def _take(self, sender: PeerId, body: Any, buffers: Sequence[Array], now: float) -> None:
        self.buffers = buffers
        self.original["_take"](sender, body, buffers, now)

    def _ready(
        self, shard: int, body: PullReply, buffers: Sequence[Array], now: float
    ) -> tuple[PullReply, Sequence[Array]]:
        """Track the usable part of a pull reply; step descriptors may have to wait for their factored gradients."""
        body, self.buffers = self.original["split_ready"](shard, body, buffers, now)
        return body, self.buffers

    def _read(self, message: PullReply) -> None:
        codecs = message.codec_K or [RAW] * len(message.slice_E)
        columns = (message.slice_E, message.version_E, message.min_clock_E, codecs, self.buffers)
        for slice_id, version, min_clock, codec, buffer in zip(*columns, strict=True):
            values = self.checker.on_read(self.rank, slice_id, version, min_clock, Frame(codec, buffer))
            before = self.read.get(slice_id, 0)
            label = f"worker {self.rank} read {self.checker.name(slice_id)}"
            self.checker.expect(version >= before, "reads", label, f"at version {version} after {before}")
            self.read[slice_id] = version
            if self.cadence.overlap and slice_id in self.cache:
                self.arrived[slice_id] = (version, values)
            else:
                self._merge(slice_id, version, values)


def product(u_KM: Array, v_KN: Array) -> Array:
    """Return the flattened dense gradient of two factors, summed in the same order as on the servers."""
    total_MN = np.zeros((u_KM.shape[1], v_KN.shape[1]), np.float32)
    for k, (u_M, v_N) in enumerate(zip(u_KM.astype(np.float32), v_KN.astype(np.float32), strict=True)):
        total_MN = np.outer(u_M, v_N) if k == 0 else total_MN + np.outer(u_M, v_N)
    return total_MN.reshape(-1)


def _bytes(array: Array | None) -> bytes | None:
    return None if array is None else array.tobytes()
