"""Snapshots save new fields unasked, and refuse what they cannot save or restore."""

from __future__ import annotations

from collections import Counter, deque
from contextlib import closing
from itertools import count

import msgpack
import numpy as np
import pytest

from ps.config import RunConfig
from ps.controller.core.members import WorkerRecord
from ps.controller.rpc.router import TRANSIENT_FIELDS, Router
from ps.controller.rpc.snapshot import TRANSIENT, Snapshots
from ps.controller.rpc.snapshot_values import Decoder, SnapshotError, declared_fields
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import ConfigError

RECORD = ["ps.controller.core.members", "WorkerRecord"]


def build(**new_fields):
    """Return a router's barriers, to which fields have been added, and its snapshots."""
    router = Router(RunConfig(), bytes(16), 60.0, lambda: None)
    vars(router.core.barriers).update(new_fields)
    return router.core.barriers, Snapshots(router, TRANSIENT_FIELDS)


def test_new_field_is_saved_with_its_types_and_shared_objects():
    (saved, source), (restored, target) = build(new=None), build(new=None, newer=7)
    record = WorkerRecord(clock=3)
    containers = {(1, "a"): {2}}, Counter(a=2), deque([1], 4), range(1, 9, 2), count(5), bytearray(b"x")
    saved.new = [record, record, saved, np.arange(6, dtype=np.int32).reshape(2, 3), np.int64(4), -np.inf, containers]
    target.restore(source.save())
    first, second, itself, *values = restored.new
    assert first == record and first is second and itself is restored and restored.newer == 7
    assert repr(values) == repr(saved.new[3:])


@pytest.mark.parametrize("value", [(step for step in ()), lambda: None, [print], RunConfig()])
def test_value_that_cannot_be_saved_is_an_error(value):
    barriers, snapshots = build(new=None)
    barriers.new = value
    with pytest.raises(SnapshotError, match=r"router\.core\.barriers\.new: values of type .* cannot be saved"):
        snapshots.save()


def test_field_that_the_constructor_does_not_set_is_an_error():
    barriers, snapshots = build()
    barriers.late = 1
    with pytest.raises(SnapshotError, match="late is not set by the constructor"):
        snapshots.save()


def test_transient_fields_exist():
    for cls, names in (TRANSIENT | {Router: TRANSIENT_FIELDS}).items():
        assert set(names) <= set(declared_fields(cls)), cls


def test_field_that_a_stored_object_lacks_gets_its_default():
    assert Decoder([], [[*RECORD, "clock"]], {}).decode([0, 3]) == WorkerRecord(clock=3)


@pytest.mark.parametrize(
    ("layout", "message"),
    [
        ([*RECORD, "renamed"], "WorkerRecord has no field renamed"),
        (["ps.controller.core.lbfgs.work_queue", "WorkQueue"], "WorkQueue.examples is missing and has no default"),
        (["pathlib", "Path"], "pathlib.Path is not a class of the controller's state"),
        (["ps.wire", "encode"], "ps.wire.encode is not a class"),
    ],
)
def test_unknown_layout_is_refused(layout, message):
    with pytest.raises(SnapshotError, match=message):
        build()[1].restore(msgpack.packb([[layout], {}]))


@pytest.mark.parametrize("state", [build(removed=1)[1].save(), build()[1].save()[:-9]], ids=["unknown field", "cut"])
def test_controller_refuses_snapshot_that_it_cannot_restore(state, tmp_path):
    with closing(WriteAheadLog(tmp_path / "state", RunConfig())) as log:
        log.write_header(RunConfig(), bytes(16), "127.0.0.1:7070")
        log.compact(1.0, lambda: state)
    router = Router(RunConfig(), bytes(16), 60.0, lambda: None, log=WriteAheadLog(log.path, RunConfig()))
    with pytest.raises(ConfigError, match=r"state: Cannot restore the job in .*Use the release that wrote the file"):
        router.recover()
