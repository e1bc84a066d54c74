"""The push path: split a script's gradients into slices, clip them, and send or accumulate them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, TypeAlias

import numpy as np

from ps import kernels
from ps.buffer_pool import Buffer
from ps.compression import factors, partial_slice_push
from ps.compression.factors import Factors
from ps.errors import ConfigError
from ps.tables.worker_table_api import MergedRows
from ps.types import Array, Float, Int64
from ps.worker.core.actions import FrameSize, PushHandle
from ps.worker.encoding.encoder import EncodedFrame
from ps.worker.encoding.factor_choice import SchemeSelector
from ps.worker.encoding.shared_slice_pushes import PartialGradient, PendingBundle, select_pushed_members
from ps.worker.encoding.table_bucket_routing import NO_ROWS, PushedRows
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.payload_transfer import GradientSource
from ps.worker.ops.checkpoint import WorkerCheckpointer
from ps.worker.ops.pull import fetch
from ps.worker.ops.training_loop_misuse import LoopChecker
from ps.worker.ops.value_and_option_overrides import OverrideQueue

log = logging.getLogger("ps")

PushedGradients: TypeAlias = Mapping[str, Array | Factors | MergedRows]


class PreparedPush(NamedTuple):
    """A push that has passed flow control and is ready to be encoded and sent."""

    ids: list[int]  # slice ids
    frame_sizes: Mapping[int, FrameSize]  # wire sizes of the factored and embedding-table slices
    partial: Mapping[int, Int64]  # members that are present, for each partially pushed bundle
    get_gradient: GradientSource


class Pusher:
    """The component that turns a worker's gradients into pushes."""

    def __init__(
        self,
        worker: EventLoop,
        overrides: OverrideQueue,
        schemes: SchemeSelector,
        loop_checker: LoopChecker,
        checkpointer: WorkerCheckpointer,
    ) -> None:
        self._worker, self._session, self._arrays = worker, worker.session, worker.arrays
        self.payloads, self._overrides, self._schemes, self._loop_checker = (
            worker.payloads,
            overrides,
            schemes,
            loop_checker,
        )
        self._cadence, self._checkpointer = worker.session.cadence, checkpointer
        self._pending_bundles: dict[int, PendingBundle] = {}  # by slice

    def push(
        self, grads: PushedGradients, weight: float, copy: bool, timeout_s: float
    ) -> tuple[PushHandle | None, dict[int, PendingBundle]]:
        """Encode and send one push, or accumulate it if the consistency model sends less often.

        Returns:
            The handle of the sent push, if any, and the bundles that are held back until their other members are
                pushed.
        """
        if self._cadence.carries == "delta" and self._cadence.local_lr == 0:
            raise ConfigError(
                "push: Local steps on pushed gradients need local_lr > 0, but it is 0. Set local_lr in the consistency "
                "model, or run your own optimizer and call client.step_to(values)."
            )
        if self._cadence.carries == "delta":
            self._session.begin_local_step()
        prepared = self.prepare(grads, weight, copy, timeout_s)
        if self._cadence.accumulates:
            for slice_id in prepared.ids if self._session.clock >= self._session.discards_until else ():
                self._accumulate(slice_id, prepared.get_gradient(slice_id), weight)
            return None, {}
        ids, held = self.buffer_partial_bundles(prepared)
        handle = None
        if ids or not held:
            entry, chunks = self._session.push(ids, weight, self._worker.driver.now(), prepared.frame_sizes)
            handle = self.payloads.send(entry, chunks, prepared.get_gradient)
        return handle, held

    def _accumulate(self, slice_id: int, grad: Buffer | PartialGradient | EncodedFrame, weight: float) -> None:
        assert not isinstance(grad, EncodedFrame)  # factors do not accumulate
        self.payloads.step_cache(slice_id, grad)
        clock, partial = self._session.clock, grad if isinstance(grad, PartialGradient) else None
        values = grad.values if isinstance(grad, PartialGradient) else grad
        self._arrays.accumulate(
            slice_id, values.array, weight, clock, partial and partial.members, partial and partial.indices
        )
        values.release()

    def step_to(self, values: Mapping[str, Array], weight: float) -> None:
        """Store locally optimized parameters in the cache. Their change is sent as a delta when the round ends."""
        keyspace, arrays = self._worker.keyspace, self._arrays
        ids, partial = keyspace.slice_ids(values), partial_slice_push.find_partial(keyspace, values)
        self._worker.poll()
        if self._session.clock < self._session.discards_until or not self._session.outdated.isdisjoint(ids):
            self._session.outdated.update(ids)  # the step began before a rejoin, so the script must undo it by a pull
            return
        if not self._session.has_cached(ids):
            raise ConfigError("step_to: Some of these parameters have never been pulled. Call pull() first.")
        self._session.begin_local_step()
        for slice_id in ids:
            members = partial.get(slice_id)
            updated = arrays.gather(slice_id, values, copy=True, members=members)
            indices = (
                slice(None)
                if members is None
                else partial_slice_push.element_indices(keyspace.slices[slice_id], members)
            )
            arrays.cache[slice_id][indices] = updated.array
            updated.release()
            arrays.get_accumulator(slice_id).add_weight(self._session.clock, weight, members)

    def prepare(self, pushed: PushedGradients, weight: float, copy: bool, timeout_s: float) -> PreparedPush:
        """Wait until flow control allows a push, then clip the gradients and prepare them for encoding by slice."""
        worker, session, arrays = self._worker, self._session, self._arrays
        if self._checkpointer.hold is not None and (worker.has_overrides or not self._cadence.accumulates):
            self._checkpointer.await_release()
        if worker.has_overrides:
            self._overrides.send(timeout_s)
        worker.poll()
        keyspace, incarnation = worker.keyspace, worker.incarnation
        tables = PushedRows(keyspace, pushed, session.is_synchronous) if keyspace.tables else NO_ROWS
        grads = tables.without_tables(pushed)
        ids = (
            sorted([*keyspace.slice_ids(grads), *tables.frame_sizes])
            if tables.frame_sizes
            else keyspace.slice_ids(grads)
        )
        partial = partial_slice_push.find_partial(keyspace, grads) if len(grads) < len(keyspace.parameters) else {}
        if not session.has_cached(ids) or (self._cadence.carries == "delta" and session.slices_to_fetch(ids)):
            self._loop_checker.on_fetch()
            self.before_pull(ids)
            fetch(worker, session.slices_to_fetch(ids), timeout_s)  # a push needs a base version
        if not self._cadence.accumulates:
            self._loop_checker.check_window(session.is_full_until_tick(ids))
            if session.must_wait(ids):
                worker.wait(
                    lambda: not session.must_wait(ids), timeout_s, lambda: "push: " + worker.stalls.describe_pushes()
                )
        if worker.incarnation != incarnation:  # a rejoin has emptied the cache
            fetch(worker, session.slices_to_fetch(ids), timeout_s)
        self._loop_checker.on_push(next(iter(pushed), ""))
        clip_norm = worker.config.clip_norm
        copy |= clip_norm is not None  # clipping must not modify the caller's arrays
        factored: dict[str, Factors] = {}
        dense: dict[str, Array] = {}
        for name, grad in grads.items():
            if not isinstance(grad, Factors):
                dense[name] = grad
            elif self._schemes.has_residual(name):  # checked after polling, because a rejected push leaves a residual
                dense[name] = grad.product()
            else:
                factored[name] = grad
        clipped: dict[int, Buffer] = {}
        if clip_norm is not None:
            clipped = {i: arrays.gather(i, dense, copy, partial.get(i)) for i in ids}
            arrays.clip(clipped.values(), clip_norm)
        frame_sizes, encode_factored = self._prepare_factored(factored) if factored else ({}, None)
        clock, encodes = session.clock, arrays.encoder.encodes

        def get_gradient(slice_id: int) -> Buffer | PartialGradient | EncodedFrame:
            if slice_id in tables.frame_sizes:
                return tables.encode(slice_id, arrays.pool)
            if encode_factored is not None and slice_id in frame_sizes:
                return encode_factored(slice_id)
            members, may_alias = partial.get(slice_id), not copy or encodes(slice_id, clock)
            grad = clipped[slice_id] if clipped else arrays.gather(slice_id, dense, not may_alias, members)
            if members is None:
                return grad
            indices = partial_slice_push.element_indices(keyspace.slices[slice_id], members)
            return PartialGradient(members, indices, grad, np.full(len(members), weight))

        return PreparedPush(
            ids, {**frame_sizes, **tables.frame_sizes} if tables.frame_sizes else frame_sizes, partial, get_gradient
        )

    def _prepare_factored(
        self, grads: dict[str, Factors]
    ) -> tuple[Mapping[int, FrameSize], Callable[[int], EncodedFrame]]:
        """Return the frame sizes of factored gradients and a function that encodes one of their slices."""
        shared = {name: factors.shared_buffer(grad) for name, grad in grads.items()}
        tags = {name: self._schemes.broadcast_tag(name, grad.k) for name, grad in grads.items()}
        owner = {slice_id: name for name in grads for slice_id in self._worker.keyspace.slices_of[name]}

        def get_gradient(slice_id: int) -> EncodedFrame:
            name = owner[slice_id]
            return self._arrays.encoder.pack_factors(slice_id, grads[name], shared[name], tags[name])

        return self._schemes.frame_sizes(grads), get_gradient

    # ---- partially pushed bundles -----------------------------------------------------------------------------------

    def buffer_partial_bundles(self, prepared: PreparedPush) -> tuple[list[int], dict[int, PendingBundle]]:
        """Buffer gradients that cover only some of a slice's parameters, first sending any that this push overlaps.

        Returns:
            The ids of the slices to send now, and the pending bundles of the other slices.
        """
        if not (self._pending_bundles or prepared.partial):
            return prepared.ids, {}
        overlapping = [
            i
            for i in self._pending_bundles
            if i in prepared.ids and not self._pending_bundles[i].can_merge(prepared.partial.get(i))
        ]
        self.flush_bundles(overlapping)
        held = {}
        for slice_id in prepared.partial:
            grad, item = prepared.get_gradient(slice_id), self._worker.keyspace.slices[slice_id]
            assert isinstance(grad, PartialGradient)
            if slice_id not in self._pending_bundles:
                self._pending_bundles[slice_id] = PendingBundle(item, self._arrays.pool.take(item.dtype, item.size))
            held[slice_id] = self._pending_bundles[slice_id]
            held[slice_id].add(grad)
        self.flush_bundles([slice_id for slice_id, bundle in held.items() if bundle.is_complete])
        return [i for i in prepared.ids if i not in held] if held else prepared.ids, held

    def flush_bundles(self, slice_ids: Iterable[int] | None = None) -> None:
        """Send the gradients buffered for these slices, even if some of their parameters have not been pushed.

        By default, send overrides and then all buffered gradients.
        """
        if slice_ids is None and self._worker.has_overrides:
            self._checkpointer.await_release()
            self._overrides.send(self._worker.config.timeout_s)
        if not self._pending_bundles:
            return
        chosen = (
            list(self._pending_bundles) if slice_ids is None else [i for i in slice_ids if i in self._pending_bundles]
        )
        flushed = {slice_id: self._pending_bundles.pop(slice_id) for slice_id in sorted(chosen)}
        pushes = self._send_slices({i: (held.buffer, held.weight_M) for i, held in flushed.items()})
        for slice_id, push in pushes.items():
            flushed[slice_id].handle = push

    def before_pull(self, slice_ids: Iterable[int]) -> None:
        """Send the gradients that this worker has buffered for slices that are about to be pulled.

        The pull then includes this worker's pushes, and no gradient is labeled with a newer base version than it was
        computed on. Clock-keyed rounds do not need this, because nothing is committed before the tick.
        """
        if self._pending_bundles and not self._session.is_lockstep:
            self.flush_bundles(slice_ids)

    def send_accumulated(self, timeout_s: float) -> None:
        """Send the accumulated updates of the slices whose round ends with this clock.

        If any update has overflowed, all are dropped, and local steps restart from the last pulled values.
        """
        worker, session, arrays = self._worker, self._session, self._arrays
        ids = session.slices_ending_round(sorted(arrays.accumulators))
        if not ids:
            return
        if worker.has_overrides:
            self._overrides.send(timeout_s)
        if self._cadence.elastic is not None:
            fetch(worker, ids, timeout_s)
        worker.wait(lambda: not session.must_wait(ids), timeout_s, lambda: "tick: " + worker.stalls.describe_pushes())
        updates = arrays.collect([i for i in ids if i in arrays.accumulators])  # a rejoin may have discarded them
        if not all(kernels.all_finite(update.frame.array) for update in updates.values()):
            worker.metrics.count("nonfinite_pushes")
            log.warning(
                "Worker %d dropped its accumulated update at clock %d because it overflowed.",
                worker.rank,
                session.clock,
            )
            for slice_id, update in updates.items():
                update.frame.release()
                if self._cadence.carries == "delta":
                    np.copyto(arrays.cache[slice_id], arrays.pulled[slice_id])
            return
        self._send_slices(updates)

    def _send_slices(self, grads: Mapping[int, tuple[Buffer, Float]]) -> dict[int, PushHandle]:
        """Send full-length slice gradients, omitting zero-weight parameters, and return each slice's push handle."""
        slices, cache, handles = self._worker.keyspace.slices, self._arrays.cache, {}

        def get_gradient(slice_id: int) -> Buffer | PartialGradient:
            grad = select_pushed_members(slices[slice_id], *grads[slice_id])
            if self._cadence.elastic is not None:  # elastic averaging: subtract locally what the server adds
                indices, values = (
                    (grad.indices, grad.values) if isinstance(grad, PartialGradient) else (slice(None), grad)
                )
                cache[slice_id][indices] -= values.array
            return grad

        weights = {slice_id: float(weight_M.max()) for slice_id, (_, weight_M) in grads.items()}
        for weight in dict.fromkeys(weights.values()):
            ids = [slice_id for slice_id, slice_weight in weights.items() if slice_weight == weight]
            entry, chunks = self._session.push(ids, weight, self._worker.driver.now())
            handles.update(dict.fromkeys(ids, self.payloads.send(entry, chunks, get_gradient)))
        return handles
