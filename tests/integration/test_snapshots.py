"""Reader snapshots: incremental transfer, caching and argument validation."""

from __future__ import annotations

import threading
from typing import Any

import numpy as np
import pytest

import ps
from tests.integration.helpers import DEADLINE_S, Arrays, assert_equal, make_cluster, model, training_loop

BIG = 4 * 5000  # bytes of model()["big"]; the other parameters share one slice


def pull_traffic(local: ps.LocalCluster) -> tuple[int, int]:
    """Return the number of pull messages and bytes that the servers have sent."""
    server_metrics = [metrics for peer, metrics in local.metrics() if peer.startswith("server")]
    totals = [
        sum(snapshot.total(name, direction="sent") for snapshot in server_metrics)
        for name in ("pull_messages", "pull_bytes")
    ]
    return totals[0], totals[1]


def push_on_signal(events: list[threading.Event]) -> Any:
    """Return a function that pushes two parameters in turn. `events` holds a (start, done) pair for each."""

    def train(client: ps.Client) -> None:
        client.register(model())
        for name, (go, done) in zip(("big", "w"), zip(events[::2], events[1::2], strict=True), strict=True):
            assert go.wait(DEADLINE_S)
            client.push({name: np.ones_like(model()[name])})
            client.tick()
            client.pull()
            done.set()

    return train


def test_only_changed_slices_are_transferred() -> None:
    events = [threading.Event() for _ in range(4)]
    with make_cluster(None, workers=1, servers=2, optimizer="sgd:lr=1") as local:
        local.start(push_on_signal(events))
        first = local.snapshot()
        assert_equal(first.values, model())

        def push_and_snapshot(step: int) -> tuple[ps.Snapshot, int]:
            events[step].set()
            assert events[step + 1].wait(DEADLINE_S)
            before = pull_traffic(local)
            now = local.snapshot(have=first.version)
            assert now is not None
            return now, pull_traffic(local)[1] - before[1]

        second, nbytes = push_and_snapshot(0)
        assert nbytes == BIG and (second.values["big"] == -1).all()
        assert second.values["w"] is first.values["w"]
        third, nbytes = push_and_snapshot(2)
        assert nbytes == 4 * (12 + 5) and (third.values["w"] == 0).all()
        assert [snapshot.clock for snapshot in (first, second, third)] == [0, 1, 2]
        local.results()
        before = pull_traffic(local)
        assert local.snapshot(have=third.version) is None and local.snapshot().version == third.version
        assert pull_traffic(local)[1] == before[1]
        assert_equal(first.values, model())  # earlier snapshots are unchanged


def test_final_snapshot_matches_trained_values(seed: int | None) -> None:
    with make_cluster(seed, servers=2, consistency="async") as local:
        results = local.run(training_loop(12), timeout=DEADLINE_S)
        snapshot = local.snapshot()
        assert_equal(snapshot.values, local.pull())
        assert any(all((snapshot.values[n] == r[n]).all() for n in r) for r in results)
        assert snapshot.clock == 12 and "version=" in repr(snapshot)


def test_recent_snapshot_is_served_from_cache(seed: int | None) -> None:
    with make_cluster(seed) as local:
        local.run(training_loop(3), timeout=DEADLINE_S)
        first = local.snapshot(max_age=float("inf"))
        assert first.values.keys() == model().keys()
        before = pull_traffic(local)
        again = local.snapshot(max_age=1e6)
        assert again.version == first.version and local.snapshot(max_age=1e6, have=first.version) is None
        assert pull_traffic(local) == before
        again.values.clear()  # must not affect the cache
        assert local.snapshot(max_age=1e6).values.keys() == model().keys()


def test_snapshot_is_read_only() -> None:
    with make_cluster(1) as local:
        local.run(training_loop(1), timeout=DEADLINE_S)
        with pytest.raises(ValueError, match="read-only"):
            local.snapshot().values["w"][0] = 1
        local.pull()["w"][0] = 1


def test_concurrent_snapshots_share_one_request() -> None:
    with make_cluster(None) as local:
        local.run(training_loop(3), timeout=DEADLINE_S)
        before, seen = pull_traffic(local), list[Arrays]()
        threads = [threading.Thread(target=lambda: seen.append(local.snapshot(max_age=1e6).values)) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_S)
        assert len(seen) == 8 and pull_traffic(local)[0] == before[0] + 1
        for values in seen:
            assert_equal(values, seen[0])


def test_close_interrupts_read_in_another_thread() -> None:
    with make_cluster(None) as local:
        errors: list[str] = []

        def close_during_read(reader: ps.Reader) -> None:
            def wait() -> None:
                with pytest.raises(ps.ConfigError) as raised:
                    reader.snapshot()  # blocks because nothing is registered
                errors.append(str(raised.value))

            thread = threading.Thread(target=wait)
            thread.start()
            reader.close()
            thread.join(DEADLINE_S)

        local._backend.read(close_during_read)
        assert errors == ["read: This reader is closed. Make the call before close() or inside the with block."]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"max_age": "1 s"}, "snapshot: max_age: expected a number, got '1 s'"),
        ({"max_age": -1}, "snapshot: max_age: expected seconds >= 0, got -1. Pass None to always refresh"),
        ({"max_age": float("nan")}, "snapshot: max_age: expected seconds >= 0, got nan"),
        ({"have": "12"}, "snapshot: have: expected the integer version of .*, or None, got '12'"),
        ({"have": ps.Snapshot({}, 1, 1)}, r"snapshot: have: .* got a snapshot; add \.version to it"),
        ({"timeout": 0}, "snapshot: timeout: expected seconds > 0"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: dict[str, Any], text: str) -> None:
    with make_cluster(1) as local:
        local.run(training_loop(1), timeout=DEADLINE_S)
        with pytest.raises(ps.ConfigError, match=text):
            local.snapshot(**arguments)
