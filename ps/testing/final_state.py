"""Invariants of a simulated cluster's final state, after all scripts have ended and all messages have arrived."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ps.errors import StoppedError
from ps.messages import PushStatus
from ps.server.replication.follower import Follower
from ps.server.runtime import Server
from ps.sim.script_threads import Script
from ps.sim.simulator import Simulator
from ps.testing.invariants import InvariantChecker
from ps.testing.worker_model import WorkerModel


def check_final_state(
    checker: InvariantChecker, sim: Simulator, scripts: Sequence[Script], models: Mapping[Script, WorkerModel]
) -> None:
    """Check the cluster's final state and record any violations with the checker."""
    # root causes before the stops they triggered
    for script in sorted(scripts, key=lambda candidate: isinstance(candidate.error, StoppedError)):
        _check_script(checker, script, script in models)
    checker.expect(checker.counts["pushes"] > 0, "liveness", "no script has pushed anything")
    clean = {model for script, model in models.items() if script.error is None and not script.is_killed}
    _check_sequence_numbers(checker)
    for model in models.values():
        _check_pushes(checker, model, model in clean)
    for shard, server in sim.servers.items():
        _check_server(
            checker, server, server.follower if sim.replication is None else sim.replication.receivers[shard].follower
        )
    for message in vars(sim).get("lent", []):
        checker.expect(message.on_release is None, "leaks", "a message's buffers were never released")
    if checker.gather is not None and not checker.by_version:
        _check_rounds(checker, clean, all_clean=len(clean) == len(models))


def _check_script(checker: InvariantChecker, script: Script, enrolled: bool) -> None:
    error = script.error
    if script.is_killed or (not enrolled and isinstance(error, StoppedError)):
        return  # killed, or started after the job had ended
    checker.expect(script.is_over, "liveness", f"{script.address} is blocked forever")
    checker.expect(error is None, "liveness", f"{script.address}: {type(error).__name__}: {error}")


def _check_sequence_numbers(checker: InvariantChecker) -> None:
    for (worker, slice_id), settled in checker.results.items():
        label = f"worker {worker}, {checker.name(slice_id)}: expected push numbers without gaps"
        checker.expect(sorted(settled) == list(range(1, len(settled) + 1)), "exactly once", label, sorted(settled))


def _check_pushes(checker: InvariantChecker, model: WorkerModel, clean: bool) -> None:
    """Check that every push of a closed clock has a result, and that a worker that exited cleanly received it."""
    for push in model.pushes:
        if checker.pushes[push.worker, push.slice].get(push.seq) is not push:
            continue  # dropped with its incarnation; the sequence number was reused
        logged = checker.results.get((push.worker, push.slice), {}).get(push.seq)
        label = f"{push} on {checker.name(push.slice)}:"
        closed = push.clock < model.ticked.get(model.session.shard_S[push.slice], 0)
        # a gathered push is lost if both worker and server die
        if clean or (closed and not (checker.fails_over and checker.gather is not None)):
            checker.expect(logged is not None, "exactly once", label, "its clock is closed, but it has no result")
        received = push.result
        if clean:
            is_final = received is not None and (received[0] != PushStatus.GATHERED or checker.gather is not None)
            checker.expect(
                is_final, "verdicts", label, f"its worker left without a result; received {received}, log {logged}"
            )
        if received is not None and received[0] != PushStatus.GATHERED:
            checker.expect(received == logged, "verdicts", label, f"received {received}, log {logged}")
    if clean:
        _check_worker(checker, model)


def _check_worker(checker: InvariantChecker, model: WorkerModel) -> None:
    """Check that a worker retains one singly referenced frame per open push, and refused gradients in its residual."""
    opened = {(entry.id, slice_id) for entry in model.session.pushes.values() for slice_id in entry.open}
    retained = {
        (push, slice_id): frame for push, frames in model.arrays.frames.items() for slice_id, frame in frames.items()
    }
    checker.expect(
        set(retained) == opened, "leaks", f"worker {model.rank} keeps frames {sorted(retained)} for {sorted(opened)}"
    )
    holders = [packed.buffer.holders for packed in retained.values()]
    checker.expect(set(holders) <= {1}, "leaks", f"worker {model.rank}: frame reference counts: {holders}")
    for slice_id, memory in model.memory.items():
        expected, actual = memory.residual_N, model.arrays.encoder.residual(slice_id)
        # raw slices store no all-zero residual
        residual = np.zeros_like(expected) if actual is None and expected is not None else actual
        same = (expected is None) == (residual is None) and (
            expected is None or residual is None or expected.tobytes() == residual.tobytes()
        )
        label = f"worker {model.rank}: residual of {checker.name(slice_id)}:"
        checker.expect(same, "frames", label, "expected", expected, "got", actual)


def _check_server(checker: InvariantChecker, server: Server, follower: Any) -> None:
    shard, ledger = server.shard.shard, server.shard.ledger
    assert isinstance(follower, Follower)
    same = server.values.contents() == follower.values.contents()
    checker.expect(same, "follower", f"shard {shard}: the follower's values differ")
    checker.expect(ledger.state() == follower.ledger.state(), "follower", f"shard {shard}: the ledgers differ")
    shard_model = checker.shards[shard]
    for index, slice_id in enumerate(shard_model.ids):
        version, label = ledger.version_S[index], f"{checker.name(slice_id)}:"
        checker.expect(
            version == shard_model.version[slice_id], "versions", label, version, "in the ledger, not in the log"
        )
        value, expected = server.values.current[index].array, checker.history.get(slice_id, {}).get(version)
        same = expected is not None and expected.tobytes() == value.tobytes()
        checker.expect(same, "values", label, "ends with", value, "the replay with", expected)
        view = server.values.view[index]
        if view is not None:
            same = view.values.array.tobytes() == checker.views.by_version[slice_id][version].tobytes()
            checker.expect(same, "values", label, "the shared view differs from the model")
        for worker in range(len(ledger.live_W)):
            _check_ledger(checker, server, worker, index, slice_id)
    checker.expect(not server._frames, "leaks", f"shard {shard} keeps frames {sorted(server._frames)}")
    leftovers = (server._replica_payloads, server._outbox)
    checker.expect(not any(leftovers), "leaks", f"shard {shard} keeps payloads or messages: {leftovers}")
    values = server.values
    retained = [buffer for versions in values.retained for buffer in versions.values()]
    views = [view.values for view in values.view if view is not None]
    if server.worker_views is not None:
        views += [entry.view.values for by_slice in server.worker_views.views.values() for entry in by_slice.values()]
    known = Counter(map(id, [*values.current, *values.base.values(), *retained, *views]))
    for buffer in {id(buffer): buffer for buffer in [*values.current, *views]}.values():
        held = buffer.holders - known[id(buffer)]
        checker.expect(held == 0, "leaks", f"shard {shard}: a buffer has {held} leaked references")


def _check_ledger(checker: InvariantChecker, server: Server, worker: int, index: int, slice_id: int) -> None:
    """Check that the push results stored in the ledger match the log."""
    ledger = server.shard.ledger
    for seq, result in checker.results.get((worker, slice_id), {}).items():
        stored = ledger.push_result(worker, index, seq)
        checker.expect(stored == result, "verdicts", f"worker {worker}, push {seq}: stored {stored}, log {result}")


def _check_rounds(checker: InvariantChecker, clean: set[WorkerModel], all_clean: bool) -> None:
    """Check that each slice's version equals the number of rounds that the workers finished."""
    assert checker.gather is not None
    clock = max((model.client.clock for model in clean), default=0)
    for slice_id, shard_model in checker.shard_of.items():
        version, rounds = shard_model.version[slice_id], checker.rounds(slice_id, clock)
        matches = version == rounds if all_clean else version >= rounds
        checker.expect(matches, "versions", f"{checker.name(slice_id)}: version {version} after {rounds} rounds")
