"""Finding the newest intact checkpoint and pruning old ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from ps.checkpoint.numbered_checkpoints import CheckpointSeries, shard_file
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError
from tests.unit.checkpoint.helpers import sample_parameters, write_checkpoint

VALUES = {"bias": sample_parameters()["bias"]}


def flip_bit(store: CheckpointStore, name: str, offset: int = -1) -> None:
    """Flip one bit of a stored file to simulate disk corruption."""
    data = bytearray(store.get(name))
    data[offset] ^= 1
    store.put(name, [bytes(data)])


def test_newest_checkpoint_is_found_and_opened(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    assert series.numbers() == [] and series.newest() == (None, [])
    written = [write_checkpoint(series, VALUES, clock=clock) for clock in (10, 20)]
    assert series.numbers() == [1, 2] and series.open(1) == written[0] and series.newest() == (written[1], [])


def test_checkpoint_without_manifest_is_unfinished(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    written = write_checkpoint(series, VALUES)
    store.put(shard_file(series.reserve_number(), 0), [b"half of it"])
    assert series.numbers() == [1] and series.unfinished() == [2] and series.newest() == (written, [])
    assert series.reserve_number() == 3


def test_newest_skips_corrupt_checkpoints_and_warns(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    good, *bad = [write_checkpoint(series, VALUES, clock=clock) for clock in range(5)]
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
    assert series.verify(bad[0], checksums=False) == []  # the size alone does not reveal it


def test_newest_warns_when_all_checkpoints_are_corrupt(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    flip_bit(store, write_checkpoint(series, VALUES).parts[0].name)
    newest, warnings = series.newest()
    assert newest is None and len(warnings) == 1


def test_missing_checkpoint_error_lists_available_numbers(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    with pytest.raises(ConfigError, match=r"Checkpoint 1 does not exist. Available checkpoints: none\.$"):
        series.open(1)
    write_checkpoint(series, VALUES), write_checkpoint(series, VALUES)
    with pytest.raises(ConfigError, match=r"Checkpoint 7 does not exist. Available checkpoints: 1, 2\.$"):
        series.open(7)


def test_renamed_checkpoint_is_reported(tmp_path: Path) -> None:
    series = CheckpointSeries(CheckpointStore(str(tmp_path)))
    write_checkpoint(series, VALUES)
    (tmp_path / "00000001").rename(tmp_path / "00000009")
    with pytest.raises(ConfigError, match=r"expected checkpoint 9, got 1. Rename its directory back to 00000001\.$"):
        series.open(9)


def test_newer_run_takes_over_shared_store(store: CheckpointStore, monkeypatch: pytest.MonkeyPatch) -> None:
    newer_run, older_run = CheckpointSeries(store), CheckpointSeries(store)
    names, stale_listing = store.names, store.names()
    assert older_run.reserve_number() == 1
    monkeypatch.setattr(store, "names", lambda prefix="": stale_listing)  # listed before the other run wrote
    assert newer_run.reserve_number() == 2
    monkeypatch.setattr(store, "names", names)
    with pytest.raises(ConfigError, match="A newer run has started checkpoint 2 here, so this run will write no more"):
        older_run.reserve_number()
    assert newer_run.reserve_number() == 3


def test_prune_keeps_last_three(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    store.put(shard_file(series.reserve_number(), 0), [b"never finished"])
    store.put("00000001/.shard-0.safetensors.0a1b.part", [b"killed meanwhile"])
    written = [write_checkpoint(series, VALUES, clock=clock) for clock in range(2)]
    series.prune()
    assert [name for name in store.names() if name.startswith("00000001/")] == []
    written += [write_checkpoint(series, VALUES, clock=clock) for clock in range(2, 5)]
    late = series.reserve_number()
    assert series.unfinished() == [], "a reserved number without data is not listed"
    store.put(shard_file(late, 0), [b"half of it"])
    series.prune()
    assert series.numbers() == [4, 5, 6] and series.unfinished() == [late]
    assert {int(name.partition("/")[0]) for name in store.names()} == {4, 5, 6, 7}
    series.prune(keep=1)
    assert series.numbers() == [6] and series.newest() == (written[-1], [])


def test_failed_checkpoint_can_be_discarded(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    written = write_checkpoint(series, VALUES)
    failed = series.reserve_number()
    store.put(shard_file(failed, 0), [b"as much as the disk took"])
    series.discard(failed)
    assert series.unfinished() == [] and series.newest() == (written, [])
    assert series.reserve_number() == failed + 1
    store.put(shard_file(failed, 1), [b"a slow peer still writes to the one that failed"])
    last = write_checkpoint(series, VALUES)
    series.prune(keep=1)
    assert {int(name.partition("/")[0]) for name in store.names()} == {last.number}
    series.discard(last.number)
    assert series.numbers() == []


def test_corrupt_checkpoints_do_not_count_toward_retention(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    written = [write_checkpoint(series, VALUES, clock=clock) for clock in range(5)]
    for manifest in written[2:4]:
        flip_bit(store, manifest.parts[0].name)
    flip_bit(store, written[4].parts[1].name)
    assert series.newest()[0] == written[1]
    written.append(write_checkpoint(series, VALUES, clock=5))
    series.prune(keep=2)
    assert series.numbers() == [2, 3, 4, 5, 6]
    write_checkpoint(series, VALUES, clock=6)
    series.prune(keep=2)
    assert series.numbers() == [6, 7]


def test_unrelated_files_are_ignored_and_preserved(store: CheckpointStore) -> None:
    unrelated = ["00000001/photo.jpg", "19990101/manifest.csv", "0001/begun", "notes", "latest/manifest.json"]
    for name in unrelated:
        store.put(name, [b"user data"])
    series = CheckpointSeries(store)
    assert [write_checkpoint(series, VALUES).number for _ in range(3)] == [2, 3, 4]
    series.prune(keep=1)
    assert series.numbers() == [4] and set(unrelated) < store.names().keys()


def test_manifest_is_refused_unless_every_file_is_there(store):
    series = CheckpointSeries(store)
    manifest = write_checkpoint(series, VALUES)
    store.delete(["00000001/manifest.json"])
    store.put(manifest.parts[0].name, [b"short"])
    with pytest.raises(OSError, match=r"shard-0.safetensors: expected \d+ bytes, got 5 .*all hosts share"):
        series.finish(manifest)
    store.delete([manifest.parts[0].name])
    with pytest.raises(OSError, match="got no such file"):
        series.finish(manifest)
    assert series.numbers() == []


def test_reservation_that_failed_after_its_write_does_not_end_checkpointing(store, monkeypatch):
    series, create = CheckpointSeries(store), store.create
    write_checkpoint(series, VALUES)

    def create_and_time_out(name, data):
        create(name, data)
        raise TimeoutError

    monkeypatch.setattr(store, "create", create_and_time_out)
    with pytest.raises(TimeoutError):
        series.reserve_number()
    monkeypatch.undo()
    assert series.reserve_number() == 3


def test_checkpoint_whose_reservation_failed_is_pruned(store, monkeypatch):
    series = CheckpointSeries(store)
    with monkeypatch.context() as patch:
        patch.setattr(series, "reserve_number", lambda: 1)
        write_checkpoint(series, VALUES)
    write_checkpoint(series, VALUES)
    series.prune(keep=1)
    assert series.numbers() == [2]
