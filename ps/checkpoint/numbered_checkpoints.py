"""A run's numbered checkpoints: allocating numbers, finding the newest intact checkpoint and pruning old ones."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from ps.checkpoint.manifest import Manifest, parse_manifest
from ps.checkpoint.marker import Marker, find_abandoned, parse_marker
from ps.checkpoint.process_files import CheckpointFile, checksum
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError

MANIFEST = "manifest.json"
MARKER_FILE = "begun"  # marker file, written first; only directories that contain it are ever deleted
DIVERGED_FILE = "diverged"  # marker file: the job diverged, and this checkpoint is later than its last healthy one
PROBE_PREFIX = ".probe-"  # of the short-lived files with which processes check their write access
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
    """The numbered checkpoints in one store. Any method can raise OSError.

    Args:
        job: The id of the job that reserves numbers through this object.
    """

    def __init__(self, store: CheckpointStore, job: bytes = b"") -> None:
        self.store = store
        self._marker = Marker(writer=secrets.token_hex(8), job=job.hex())
        self._last_number = 0  # numbers are never reused: a slow process may still write to a discarded checkpoint
        self._damaged: set[int] = set()  # checkpoints that `newest` found corrupt

    def numbers(self) -> list[int]:
        """Return the numbers of the finished checkpoints in ascending order."""
        return sorted(number for number, files in self._list_files().items() if MANIFEST in files)

    def unfinished(self) -> list[int]:
        """Return the numbers of checkpoints that have data files but no manifest: in progress or interrupted."""
        return sorted(
            number
            for number, files in self._list_files().items()
            if MARKER_FILE in files
            and MANIFEST not in files
            and any(not name.startswith(PROBE_PREFIX) for name in files - {MARKER_FILE, DIVERGED_FILE})
        )

    def diverged(self) -> set[int]:
        """Return the numbers of the checkpoints that `mark_diverged` has marked."""
        return {number for number, files in self._list_files().items() if DIVERGED_FILE in files}

    def abandoned(self) -> set[int]:
        """Return the finished checkpoints that a later job has left behind, by a rollback or a new start."""
        return self._abandoned_in(self._list_files())

    def describe_abandoned(self, chosen: Manifest | None, flag: str) -> list[str]:
        """Return a notice if abandoned checkpoints are newer than the chosen one. `flag` would select one of them."""
        skipped = sorted(number for number in self.abandoned() if chosen is None or number > chosen.number)
        if not skipped:
            return []
        return [
            f"{self.store.url}: Skipping checkpoint{'s' * (len(skipped) > 1)} {', '.join(map(str, skipped))}, which a "
            f"later job abandoned by rolling back or starting over. Use {flag} {skipped[-1]} to override."
        ]

    def _abandoned_in(self, listing: Mapping[int, set[str]]) -> set[int]:
        numbers = [number for number, files in listing.items() if files & {MARKER_FILE, MANIFEST}]
        return {number for number in find_abandoned(numbers, self._read_marker) if MANIFEST in listing[number]}

    def last_reserved_by(self, job: bytes) -> int:
        """Return the highest number that a job has reserved, or 0 if this store has none of its markers."""
        return self._find_reserved_by(job, from_newest=True)

    def first_reserved_by(self, job: bytes) -> int:
        """Return the lowest number that a job has reserved, or 0 if this store has none of its markers."""
        return self._find_reserved_by(job, from_newest=False)

    def _find_reserved_by(self, job: bytes, from_newest: bool) -> int:
        numbers = sorted((n for n, files in self._list_files().items() if MARKER_FILE in files), reverse=from_newest)
        return next((number for number in numbers if self._read_marker(number).job == job.hex()), 0)

    def _read_marker(self, number: int) -> Marker:
        try:
            return parse_marker(bytes(self.store.get(file_name(number, MARKER_FILE))))
        except FileNotFoundError:  # pruned meanwhile
            return Marker()

    def reserve_number(self, parent: int | None = None) -> int:
        """Atomically reserve a checkpoint number higher than all existing ones.

        The most recently started run owns the store. This keeps a replaced run that is still alive from mixing its
        checkpoints with those of its successor.

        Args:
            parent: For a job's first number, the checkpoint that it resumes from, or 0 if it starts from the
                beginning. This abandons all later checkpoints.

        Raises:
            ConfigError: Another run has reserved a number since this run last did.
        """
        listing = self._list_files()
        number = max(
            self._last_number, *(number for number, files in listing.items() if files & {MARKER_FILE, MANIFEST}), 0
        )
        # An earlier call may have written its marker and failed nonetheless.
        owns_store = self._last_number in (0, number) or self._read_marker(number).writer == self._marker.writer
        marker = self._marker.model_copy(update={"parent": parent})
        while owns_store:
            number += 1
            if number in listing:
                continue
            try:
                self.store.create(file_name(number, MARKER_FILE), marker.serialize())
                self._last_number = number
                return number
            except FileExistsError:
                owns_store = not self._last_number
        raise ConfigError(
            f"{self.store.url}: A newer run has started checkpoint {number} here, so this run will write no more "
            "checkpoints. Give each run its own --checkpoint-dir."
        )

    def finish(self, manifest: Manifest) -> None:
        """Complete a checkpoint by writing its manifest.

        Raises:
            OSError: The checkpoint could not be resumed from this store. See `check_files`.
            FileExistsError: It already has another manifest.
        """
        self.check_files(manifest)
        if manifest.number > self._last_number:  # its reservation failed, and without a marker it would never be pruned
            with suppress(FileExistsError):
                self.store.create(file_name(manifest.number, MARKER_FILE), self._marker.serialize())
            self._last_number = manifest.number
        self.store.create(file_name(manifest.number, MANIFEST), manifest.serialize())

    def check_files(self, manifest: Manifest) -> None:
        """Raise OSError unless this process sees every file of a new checkpoint with the size that its writer gave."""
        if problems := self.verify(manifest, checksums=False):
            raise OSError(f"{problems[0]} (check that all hosts share this location)")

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
        """Return the newest intact checkpoint that is neither diverged nor abandoned (or None), and warnings."""
        warnings: list[str] = []
        diverged = self.diverged()
        for number in sorted(set(self.numbers()) - self.abandoned(), reverse=True):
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
        listing = self._list_files()
        return self._last_healthy_in(listing, self._abandoned_in(listing), dict(accepted_clocks))

    def _last_healthy_in(
        self, listing: Mapping[int, set[str]], abandoned: set[int], accepted: dict[int, int]
    ) -> Manifest | None:
        candidates = {n for n, files in listing.items() if MANIFEST in files and DIVERGED_FILE not in files}
        for number in sorted(candidates - abandoned, reverse=True):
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
        listing = self._list_files()
        intact = sorted(n for n, files in listing.items() if MANIFEST in files and n not in self._damaged)
        retained, spared, abandoned = intact[-keep:], {protected}, self._abandoned_in(listing)
        if (healthy := self._last_healthy_in(listing, abandoned, {})) is not None:
            # An abandoned checkpoint is not spared, so it cannot outlive the marker that abandoned it.
            spared.update([n for n in intact if n <= healthy.number and n not in abandoned][-max(keep - 1, 1) :])
        old = [number for number in listing if retained and number < retained[0] and number not in spared]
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
