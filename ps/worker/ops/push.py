"""Gradients of a script become frames on their way: gathered, clipped, encoded, or accumulated for later."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, TypeAlias

import numpy as np

from ps import kernels
from ps.buffers import Buffer
from ps.compression import bundles, factors
from ps.compression.factors import Factors
from ps.errors import ConfigError
from ps.tables.rows import Merged
from ps.types import Array, Float, Int64
from ps.worker.core.actions import Left, Thin
from ps.worker.encoding.bundling import Held, Some, travelling
from ps.worker.encoding.encoder import Packed
from ps.worker.encoding.factor_choice import DenseOrFactors
from ps.worker.encoding.table_rows import NO_ROWS, PushedRows
from ps.worker.io.event_loop import Engine
from ps.worker.io.payloads import Take
from ps.worker.ops.loop_checks import Unfinished
from ps.worker.ops.overrides import Notes
from ps.worker.ops.pull import fetch

log = logging.getLogger("ps")

Pushed: TypeAlias = Mapping[str, Array | Factors | Merged]


class Ready(NamedTuple):
    """A push that can leave."""

    ids: list[int]  # its slices
    thin: Mapping[int, Thin]  # those that travel as factors
    some: Mapping[int, Int64]  # bundles of which only these members were given
    take: Take


class Pushing:
    """Pushes of one worker, which has joined."""

    def __init__(self, worker: Engine, notes: Notes, schemes: DenseOrFactors, unfinished: Unfinished) -> None:
        self._worker, self._session, self._arrays = worker, worker.session, worker.arrays
        self.sending, self._notes, self._schemes, self._unfinished = worker.sending, notes, schemes, unfinished
        self._cadence = worker.session.cadence
        self._ends_with_clock = self._session.gathers and not self._session.by_version
        self._held: dict[int, Held] = {}  # by slice

    def push(self, grads: Pushed, weight: float, copy: bool, timeout_s: float) -> tuple[Left | None, dict[int, Held]]:
        """Encodes and sends (or accumulates) one push.

        Returns what has left, if anything, and the bundles of which some members wait for the others.
        """
        if self._cadence.carries == "delta" and self._cadence.local_lr == 0:
            raise ConfigError(
                "push: expected local_lr > 0 in the consistency model, at which a worker steps, got 0; or step in the "
                "script: client.step_to(values)"
            )
        ready = self.ready(grads, weight, copy, timeout_s)
        if self._cadence.accumulates:
            for slice_id in ready.ids:
                self._accumulate(slice_id, ready.take(slice_id), weight)
            return None, {}
        ids, held = self.hold(ready)
        left = None
        if ids or not held:
            entry, parts = self._session.push(ids, weight, self._worker.port.now(), ready.thin)
            left = self.sending.send(entry, parts, ready.take)
        return left, held

    def _accumulate(self, slice_id: int, grad: Buffer | Some | Packed, weight: float) -> None:
        assert not isinstance(grad, Packed)  # factors do not accumulate
        self.sending.step_replica(slice_id, grad)
        clock, some = self._session.clock, grad if isinstance(grad, Some) else None
        values = grad.values if isinstance(grad, Some) else grad
        self._arrays.accumulate(slice_id, values.array, weight, clock, some and some.places, some and some.part)
        values.release()

    def step_to(self, values: Mapping[str, Array], weight: float) -> None:
        """The replica is what the script has made of it in this clock; what has moved travels as that of a push."""
        keyspace, arrays = self._worker.keyspace, self._arrays
        ids, some = keyspace.slice_ids(values), bundles.incomplete(keyspace, values)
        if not self._session.has(ids):
            raise ConfigError("step_to: expected values that were pulled before, got some that were not; pull() first")
        self._worker.poll()
        for slice_id in ids:
            places = some.get(slice_id)
            moved = arrays.gather(slice_id, values, copy=True, places=places)
            part = slice(None) if places is None else bundles.elements(keyspace.slices[slice_id], places)
            arrays.replica[slice_id][part] = moved.array
            moved.release()
            arrays.sum_of(slice_id).count(self._session.clock, weight, places)

    def ready(self, pushed: Pushed, weight: float, copy: bool, timeout_s: float) -> Ready:
        """What travels of these gradients, once this worker may send it."""
        worker, session, arrays = self._worker, self._session, self._arrays
        if worker.has_notes:
            self._notes.send(timeout_s)
        worker.poll()
        keyspace = worker.keyspace
        tables = PushedRows(keyspace, pushed, session.gathers) if keyspace.tables else NO_ROWS
        grads = tables.others(pushed)
        ids = sorted([*keyspace.slice_ids(grads), *tables.thin]) if tables.thin else keyspace.slice_ids(grads)
        some = bundles.incomplete(keyspace, grads) if len(grads) < len(keyspace.parameters) else {}
        if not session.has(ids) or (self._cadence.carries == "delta" and session.travelling(ids)):
            self._unfinished.fetches()
            self.before_pull(ids)
            fetch(worker, session.travelling(ids), timeout_s)  # else nothing to measure a push against: no version
        if not self._cadence.accumulates:
            self._unfinished.check_room(session.is_full_until_tick(ids))
            if session.must_wait(ids):
                worker.wait(lambda: not session.must_wait(ids), timeout_s, lambda: "push: " + worker.missing.verdicts())
        self._unfinished.pushed(next(iter(pushed), ""))
        clip_norm = worker.config.clip_norm
        copy |= clip_norm is not None  # else the caller's arrays are written
        products: dict[str, Factors] = {}
        dense: dict[str, Array] = {}
        for name, grad in grads.items():
            if not isinstance(grad, Factors):
                dense[name] = grad
            elif self._schemes.owes(name):  # known only now that all news is in
                dense[name] = grad.product()
            else:
                products[name] = grad
        fresh: dict[int, Buffer] = {}
        if clip_norm is not None:
            fresh = {i: arrays.gather(i, dense, copy, some.get(i)) for i in ids}
            arrays.clip(fresh.values(), clip_norm)
        thin, take_thin = self._thin(products) if products else ({}, None)
        clock, encodes = session.clock, arrays.encoder.encodes

        def take(slice_id: int) -> Buffer | Some | Packed:
            if slice_id in tables.thin:
                return tables.packed(slice_id, arrays.pool)
            if take_thin is not None and slice_id in thin:
                return take_thin(slice_id)
            places, lends = some.get(slice_id), not copy or encodes(slice_id, clock)
            grad = fresh[slice_id] if fresh else arrays.gather(slice_id, dense, not lends, places)
            if places is None:
                return grad
            part = bundles.elements(keyspace.slices[slice_id], places)
            return Some(places, part, grad, np.full(len(places), weight))

        return Ready(ids, {**thin, **tables.thin} if tables.thin else thin, some, take)

    def _thin(self, grads: dict[str, Factors]) -> tuple[Mapping[int, Thin], Callable[[int], Packed]]:
        """What travels of parameters that are pushed as factors, and what gives the frame of each of their slices."""
        shared = {name: factors.shared(grad) for name, grad in grads.items()}
        sent = {name: self._schemes.sent(name, grad.k) for name, grad in grads.items()}
        owner = {slice_id: name for name in grads for slice_id in self._worker.keyspace.slices_of[name]}

        def take(slice_id: int) -> Packed:
            name = owner[slice_id]
            return self._arrays.encoder.pack_factors(slice_id, grads[name], shared[name], sent[name])

        return self._schemes.thin(grads), take

    # ---- members of bundles that come one by one ---------------------------------------------------------------------

    def hold(self, ready: Ready) -> tuple[list[int], dict[int, Held]]:
        """Keeps back what comes of a bundle without the rest; what cannot wait for more leaves before.

        Returns the slices that leave now, and what is kept of the others.
        """
        if not (self._held or ready.some):
            return ready.ids, {}
        before = [i for i in self._held if i in ready.ids and not self._held[i].takes(ready.some.get(i))]
        self.let_go(before)
        held = {}
        for slice_id in ready.some:
            grad, item = ready.take(slice_id), self._worker.keyspace.slices[slice_id]
            assert isinstance(grad, Some)
            if slice_id not in self._held:
                self._held[slice_id] = Held(item, self._arrays.pool.take(item.dtype, item.size))
            held[slice_id] = self._held[slice_id]
            held[slice_id].add(grad)
        self.let_go([slice_id for slice_id, one in held.items() if one.is_whole])
        return [i for i in ready.ids if i not in held] if held else ready.ids, held

    def let_go(self, slice_ids: Iterable[int] | None = None) -> None:
        """What waits for the rest of its bundle leaves without it: of these slices, or of all, behind the notes."""
        if slice_ids is None and self._worker.has_notes:
            self._notes.send(self._worker.config.timeout_s)
        if not self._held:
            return
        chosen = list(self._held) if slice_ids is None else [i for i in slice_ids if i in self._held]
        going = {slice_id: self._held.pop(slice_id) for slice_id in sorted(chosen)}
        pushes = self._send_whole({i: (held.buffer, held.weight_M) for i, held in going.items()})
        for slice_id, push in pushes.items():
            going[slice_id].left = push

    def before_pull(self, slice_ids: Iterable[int]) -> None:
        """Own pushes of these slices are in what is pulled, and no base is newer than its gradient. Where rounds go by
        clocks neither can be, before the clock ends."""
        if self._held and not self._ends_with_clock:
            self.let_go(slice_ids)

    def send_accumulated(self, timeout_s: float) -> None:
        """Sends what slices whose round ends have accumulated in it. What has overflowed is dropped whole, like a bad
        gradient, and the replica goes on from the values that were pulled."""
        worker, session, arrays = self._worker, self._session, self._arrays
        ids = session.ending(sorted(arrays.summed))
        if not ids:
            return
        if self._cadence.elastic is not None:
            fetch(worker, ids, timeout_s)
        worker.wait(lambda: not session.must_wait(ids), timeout_s, lambda: "tick: " + worker.missing.verdicts())
        fresh = arrays.collect(ids)
        if not all(kernels.all_finite(one.frame.array) for one in fresh.values()):
            worker.metrics.count("nonfinite_pushes")
            log.warning("worker %d: accumulated push at clock %d dropped: overflow", worker.rank, session.clock)
            for slice_id, one in fresh.items():
                one.frame.release()
                if self._cadence.carries == "delta":
                    np.copyto(arrays.replica[slice_id], arrays.pulled[slice_id])
            return
        self._send_whole(fresh)

    def _send_whole(self, grads: Mapping[int, tuple[Buffer, Float]]) -> dict[int, Left]:
        """Sends gradients that are as long as their slices, each with the weight of its members: those that have one.

        Returns by slice what it has left with.
        """
        slices, replica, left = self._worker.keyspace.slices, self._arrays.replica, {}

        def take(slice_id: int) -> Buffer | Some:
            grad = travelling(slices[slice_id], *grads[slice_id])
            if self._cadence.elastic is not None:  # what leaves here comes in there
                part, values = (grad.part, grad.values) if isinstance(grad, Some) else (slice(None), grad)
                replica[slice_id][part] -= values.array
            return grad

        weight_of = {slice_id: float(weight_M.max()) for slice_id, (_, weight_M) in grads.items()}
        for weight in dict.fromkeys(weight_of.values()):
            ids = [slice_id for slice_id, own in weight_of.items() if own == weight]
            entry, parts = self._session.push(ids, weight, self._worker.port.now())
            left.update(dict.fromkeys(ids, self.sending.send(entry, parts, take)))
        return left
