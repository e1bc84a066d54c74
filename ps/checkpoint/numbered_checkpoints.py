"""A run's numbered checkpoints: allocating numbers, finding the newest intact checkpoint and pruning old ones."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from ps.checkpoint.manifest import Manifest, parse_manifest
from ps.checkpoint.process_files import CheckpointFile, checksum
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError

MANIFEST = "manifest.json"
MARKER_FILE = "begun"  # marker file, written first; only directories that contain it are ever deleted
DIVERGED_FILE = "diverged"  # marker file: the job diverged, and this checkpoint is later than its last healthy one
VERIFY_THREADS = 4  # files verified concurrently
_NAME = re.compile(r"([0-9]{8})/([^/]+)")


def file_name(number: int, name: str) -> str:
    """Return the path, relative to the store, of a file in checkpoint `number`."""
    return f"{number:08}/{name}"


def shard_file(number: int, shard: int) -> str:
    """Return the path of the checkpoint file that holds one shard's slices."""
    return file_name(number, f"shard-{shard}.safetensors")


def worker_file(number: int, rank: int) -> str:
    """Return the path of the checkpoint file that holds one worker's state."""
    return file_name(number, f"worker-{rank}.safetensors")


class CheckpointSeries:
    """The numbered checkpoints in one store. Any method can raise OSError."""

    def __init__(self, store: CheckpointStore) -> None:
        self.store = store
        self._last_number = 0  # numbers are never reused: a slow process may still write to a discarded checkpoint
        self._damaged: set[int] = set()  # checkpoints that `newest` found corrupt

    def numbers(self) -> list[int]:
        """Return the numbers of the finished checkpoints in ascending order."""
        return sorted(number for number, files in self._list_files().items() if MANIFEST in files)

    def unfinished(self) -> list[int]:
        """Return the numbers of checkpoints that have data files but no manifest: in progress or interrupted."""
        listing = self._list_files()
        return sorted(
            n for n, files in listing.items() if files - {DIVERGED_FILE} > {MARKER_FILE} and MANIFEST not in files
        )

    def diverged(self) -> set[int]:
        """Return the numbers of the checkpoints that `mark_diverged` has marked."""
        return {number for number, files in self._list_files().items() if DIVERGED_FILE in files}

    def reserve_number(self) -> int:
        """Atomically reserve a checkpoint number higher than all existing ones.

        The most recently started run owns the store. This keeps a replaced run that is still alive from mixing its
        checkpoints with those of its successor.

        Raises:
            ConfigError: Another run has reserved a number since this run last did.
        """
        listing = self._list_files()
        number = max(
            self._last_number, *(number for number, files in listing.items() if files & {MARKER_FILE, MANIFEST}), 0
        )
        owns_store = not self._last_number or number == self._last_number
        while owns_store:
            number += 1
            if number in listing:
                continue
            try:
                self.store.create(file_name(number, MARKER_FILE), b"")
                self._last_number = number
                return number
            except FileExistsError:
                owns_store = not self._last_number
        raise ConfigError(
            f"{self.store.url}: A newer run has started checkpoint {number} here, so this run will write no more "
            "checkpoints. Give each run its own --checkpoint-dir."
        )

    def finish(self, manifest: Manifest) -> None:
        """Complete a checkpoint by writing its manifest. Raise FileExistsError if it already has one."""
        self._last_number = max(self._last_number, manifest.number)
        self.store.create(file_name(manifest.number, MANIFEST), manifest.serialize())

    def open(self, number: int) -> Manifest:
        """Read a checkpoint's manifest. Raise ConfigError if it is missing, corrupt, unrelated or too new."""
        name = file_name(number, MANIFEST)
        try:
            raw = self.store.get(name)
        except FileNotFoundError:
            known = ", ".join(map(str, self.numbers())) or "none"
            raise ConfigError(
                f"{self.store.url}: Checkpoint {number} does not exist. Available checkpoints: {known}."
            ) from None
        manifest = parse_manifest(bytes(raw), f"{self.store.url}/{name}")
        if manifest.number != number:
            raise ConfigError(
                f"{self.store.url}/{name}: expected checkpoint {number}, got {manifest.number}. Rename its directory "
                f"back to {manifest.number:08}."
            )
        return manifest

    def newest(self) -> tuple[Manifest | None, list[str]]:
        """Return the newest intact checkpoint that has not diverged (or None), and warnings for the user."""
        warnings: list[str] = []
        diverged = self.diverged()
        for number in reversed(self.numbers()):
            if number in diverged:
                warnings.append(f"{self.store.url}: Skipping checkpoint {number}, at which training had diverged")
                continue
            try:
                manifest = self.open(number)
                problems = self.verify(manifest)
            except ConfigError as error:
                problems = [str(error)]
            if not problems:
                if not manifest.health.finite:  # not skipped, because training may well have continued with them
                    warnings.append(f"{self.store.url}: Checkpoint {number} has NaN or Inf in its values or moments")
                return manifest, warnings
            self._damaged.add(number)
            warnings += problems
        return None, warnings

    def last_healthy(self, accepted_clocks: Mapping[int, int] = {}) -> Manifest | None:
        """Return the newest checkpoint that is finite and was followed by an accepted step, or None.

        Finite values alone prove little: they can be so large that every gradient overflows.

        Args:
            accepted_clocks: The caller's knowledge of accepted steps, in addition to that of the later checkpoints.
        """
        accepted, diverged = dict(accepted_clocks), self.diverged()
        for number in reversed([number for number in self.numbers() if number not in diverged]):
            try:
                manifest = self.open(number)
            except ConfigError:
                continue
            is_followed = any(clock > manifest.clocks.get(rank, manifest.clock) for rank, clock in accepted.items())
            if is_followed and manifest.health.finite and not self.verify(manifest, checksums=False):
                return manifest
            accepted = manifest.health.accepted_clocks | accepted
        return None

    def mark_diverged(self, after: int, clock: int) -> None:
        """Make `newest` skip the checkpoints later than number `after`, including any that is still being written.

        Args:
            clock: The clock at which the job failed. Checkpoints beyond it belong to another launch and stay unmarked.
        """
        for number, files in self._list_files().items():
            if number > after and files & {MARKER_FILE, MANIFEST}:
                with suppress(FileExistsError, ConfigError):  # marked by another worker, or corrupt anyway
                    if MANIFEST not in files or self.open(number).clock <= clock:
                        self.store.create(file_name(number, DIVERGED_FILE), b"")

    def verify(self, manifest: Manifest, *, checksums: bool = True) -> list[str]:
        """Verify a checkpoint's files and return one message per problem.

        Sizes are always compared. If `checksums` is true, every byte is read and verified too.
        """
        sizes = self.store.names(file_name(manifest.number, ""))
        problems = [
            self._mismatch_message(
                file, f"{file.nbytes} bytes", f"{sizes[file.name]}" if file.name in sizes else "no such file"
            )
            for file in manifest.parts
            if sizes.get(file.name) != file.nbytes
        ]
        if problems or not checksums:
            return problems
        with ThreadPoolExecutor(VERIFY_THREADS) as threads:
            actual_crcs = list(threads.map(lambda file: checksum(self.store, file.name), manifest.parts))
        return [
            self._mismatch_message(file, f"the checksum {file.crc32:08x}", f"{crc32:08x}")
            for file, crc32 in zip(manifest.parts, actual_crcs, strict=True)
            if crc32 != file.crc32
        ]

    def prune(self, keep: int = 3, protected: int = 0) -> None:
        """Delete all checkpoints, finished or not, that are older than the last `keep` finished ones.

        The last healthy checkpoint always stays, and so do those that were retained when it was the second newest. A
        diverged job thus cannot displace the checkpoints from before its divergence.

        Args:
            keep: How many to retain. Checkpoints that `newest` found corrupt do not count.
            protected: The checkpoint that the run resumed from. It is retained because late joiners also load it.
        """
        intact = [number for number in self.numbers() if number not in self._damaged]
        retained, spared = intact[-keep:], {protected}
        if (healthy := self.last_healthy()) is not None:
            spared.update([number for number in intact if number <= healthy.number][-max(keep - 1, 1) :])
        old = [number for number in self._list_files() if retained and number < retained[0] and number not in spared]
        self._delete(old, {MANIFEST}, None, {MARKER_FILE})

    def discard(self, number: int) -> None:
        """Delete a checkpoint's data, for example to free space after a write failed on a full disk.

        The marker file stays, so a later `prune` removes any files that are still being written.
        """
        self._delete([number], {MANIFEST}, None)

    def _delete(self, numbers: Iterable[int], *steps: set[str] | None) -> None:
        """Delete the files of marked checkpoints in steps. Each step is a set of names, or None for the data files."""
        listing = self._list_files()
        old = {number: listing[number] for number in numbers if MARKER_FILE in listing.get(number, ())}
        # The order is crash-safe: no manifest outlives its data files, and no data file outlives the marker.
        for names in steps:
            self.store.delete(
                file_name(number, name)
                for number, files in old.items()
                for name in files & (names or files - {MANIFEST, MARKER_FILE})
            )

    def _list_files(self) -> dict[int, set[str]]:
        """Return the file names in each numbered directory."""
        listing: dict[int, set[str]] = {}
        for name in self.store.names():
            if match := _NAME.fullmatch(name):
                listing.setdefault(int(match[1]), set()).add(match[2])
        return listing

    def _mismatch_message(self, file: CheckpointFile, expected: str, got: str) -> str:
        return f"{self.store.url}/{file.name}: expected {expected}, got {got}"
