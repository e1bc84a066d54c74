"""Finding the newest intact checkpoint and pruning old ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from ps.checkpoint.series import Series, shard_file
from ps.checkpoint.store import Store
from ps.errors import ConfigError
from tests.unit.checkpoint.helpers import checkpoint, some_values

VALUES = {"bias": some_values()["bias"]}


def flip_bit(store: Store, name: str, offset: int = -1) -> None:
    """Flip one bit of a stored file to simulate disk corruption."""
    data = bytearray(store.get(name))
    data[offset] ^= 1
    store.put(name, [bytes(data)])


def test_newest_checkpoint_is_found_and_opened(store: Store) -> None:
    series = Series(store)
    assert series.numbers() == [] and series.newest() == (None, [])
    written = [checkpoint(series, VALUES, clock=clock) for clock in (10, 20)]
    assert series.numbers() == [1, 2] and series.open(1) == written[0] and series.newest() == (written[1], [])


def test_checkpoint_without_manifest_is_unfinished(store: Store) -> None:
    series = Series(store)
    written = checkpoint(series, VALUES)
    store.put(shard_file(series.next(), 0), [b"half of it"])
    assert series.numbers() == [1] and series.unfinished() == [2] and series.newest() == (written, [])
    assert series.next() == 3


def test_newest_skips_corrupt_checkpoints_and_warns(store: Store) -> None:
    series = Series(store)
    good, *bad = [checkpoint(series, VALUES, clock=clock) for clock in range(5)]
    flip_bit(store, bad[0].parts[0].name)
    store.put(bad[1].parts[1].name, [b"short"])
    store.delete([bad[2].parts[2].name])
    store.put("00000005/manifest.json", [bytes(store.get("00000005/manifest.json", 0, 300))])
    newest, warnings = series.newest()
    assert newest == good
    first, second, third, last = warnings
    assert first.startswith(f"{store.url}/00000005/manifest.json: The manifest is not valid JSON (300 bytes)")
    size = bad[2].parts[2].nbytes
    assert second == f"{store.url}/00000004/worker-0.safetensors: expected {size} bytes, got no such file"
    size = bad[1].parts[1].nbytes
    assert third == f"{store.url}/00000003/shard-1.safetensors: expected {size} bytes, got 5"
    crc32 = bad[0].parts[0].crc32
    assert last.startswith(f"{store.url}/00000002/shard-0.safetensors: expected the checksum {crc32:08x}, got ")
    assert series.damage(bad[0], sums=False) == []  # the size alone does not reveal it


def test_newest_warns_when_all_checkpoints_are_corrupt(store: Store) -> None:
    series = Series(store)
    flip_bit(store, checkpoint(series, VALUES).parts[0].name)
    newest, warnings = series.newest()
    assert newest is None and len(warnings) == 1


def test_missing_checkpoint_error_lists_available_numbers(store: Store) -> None:
    series = Series(store)
    with pytest.raises(ConfigError, match=r"Checkpoint 1 does not exist. Available checkpoints: none\.$"):
        series.open(1)
    checkpoint(series, VALUES), checkpoint(series, VALUES)
    with pytest.raises(ConfigError, match=r"Checkpoint 7 does not exist. Available checkpoints: 1, 2\.$"):
        series.open(7)


def test_renamed_checkpoint_is_reported(tmp_path: Path) -> None:
    series = Series(Store(str(tmp_path)))
    checkpoint(series, VALUES)
    (tmp_path / "00000001").rename(tmp_path / "00000009")
    with pytest.raises(ConfigError, match=r"expected checkpoint 9, got 1. Rename its directory back to 00000001\.$"):
        series.open(9)


def test_newer_run_takes_over_shared_store(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    newer_run, older_run = Series(store), Series(store)
    names, stale_listing = store.names, store.names()
    assert older_run.next() == 1
    monkeypatch.setattr(store, "names", lambda prefix="": stale_listing)  # listed before the other run wrote
    assert newer_run.next() == 2
    monkeypatch.setattr(store, "names", names)
    with pytest.raises(ConfigError, match="A newer run has started checkpoint 2 here, so this run will write no more"):
        older_run.next()
    assert newer_run.next() == 3


def test_prune_keeps_last_three(store: Store) -> None:
    series = Series(store)
    store.put(shard_file(series.next(), 0), [b"never finished"])
    store.put("00000001/.shard-0.safetensors.0a1b.part", [b"killed meanwhile"])
    written = [checkpoint(series, VALUES, clock=clock) for clock in range(2)]
    series.prune()
    assert [name for name in store.names() if name.startswith("00000001/")] == []
    written += [checkpoint(series, VALUES, clock=clock) for clock in range(2, 5)]
    late = series.next()
    assert series.unfinished() == [], "a reserved number without data is not listed"
    store.put(shard_file(late, 0), [b"half of it"])
    series.prune()
    assert series.numbers() == [4, 5, 6] and series.unfinished() == [late]
    assert {int(name.partition("/")[0]) for name in store.names()} == {4, 5, 6, 7}
    series.prune(keep=1)
    assert series.numbers() == [6] and series.newest() == (written[-1], [])


def test_failed_checkpoint_can_be_discarded(store: Store) -> None:
    series = Series(store)
    written = checkpoint(series, VALUES)
    failed = series.next()
    store.put(shard_file(failed, 0), [b"as much as the disk took"])
    series.discard(failed)
    assert series.unfinished() == [] and series.newest() == (written, [])
    assert series.next() == failed + 1
    store.put(shard_file(failed, 1), [b"a slow peer still writes to the one that failed"])
    last = checkpoint(series, VALUES)
    series.prune(keep=1)
    assert {int(name.partition("/")[0]) for name in store.names()} == {last.number}
    series.discard(last.number)
    assert series.numbers() == []


def test_corrupt_checkpoints_do_not_count_toward_retention(store: Store) -> None:
    series = Series(store)
    written = [checkpoint(series, VALUES, clock=clock) for clock in range(5)]
    for manifest in written[2:4]:
        flip_bit(store, manifest.parts[0].name)
    flip_bit(store, written[4].parts[1].name)
    assert series.newest()[0] == written[1]
    written.append(checkpoint(series, VALUES, clock=5))
    series.prune(keep=2)
    assert series.numbers() == [2, 3, 4, 5, 6]
    checkpoint(series, VALUES, clock=6)
    series.prune(keep=2)
    assert series.numbers() == [6, 7]


def test_unrelated_files_are_ignored_and_preserved(store: Store) -> None:
    unrelated = ["00000001/photo.jpg", "19990101/manifest.csv", "0001/begun", "notes", "latest/manifest.json"]
    for name in unrelated:
        store.put(name, [b"user data"])
    series = Series(store)
    assert [checkpoint(series, VALUES).number for _ in range(3)] == [2, 3, 4]
    series.prune(keep=1)
    assert series.numbers() == [4] and set(unrelated) < store.names().keys()
