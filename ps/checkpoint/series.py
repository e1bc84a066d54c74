"""The checkpoints of a run in their order: which are there, which is the newest that is whole, which go."""

from __future__ import annotations

import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from ps.checkpoint.manifest import Manifest, parsed
from ps.checkpoint.process_files import Part, checksum
from ps.checkpoint.store import Store
from ps.errors import ConfigError

MANIFEST = "manifest.json"
BEGUN = "begun"  # the first file of each: its folder is ours, and may be deleted with all that is in it
READERS = 4  # files that are checked at once
_NAME = re.compile(r"([0-9]{8})/([^/]+)")


def file_name(number: int, name: str) -> str:
    """Where a file of a checkpoint lies in its store."""
    return f"{number:08}/{name}"


def shard_file(number: int, shard: int) -> str:
    """The part with the slices of one shard."""
    return file_name(number, f"shard-{shard}.safetensors")


def worker_file(number: int, rank: int) -> str:
    """The part with the state of one worker."""
    return file_name(number, f"worker-{rank}.safetensors")


class Series:
    """All checkpoints of a store. Methods raise OSError, too."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._last = 0  # given by `next`; never again, as somebody may still write to one that was discarded
        self._damaged: set[int] = set()  # as far as we have seen

    def numbers(self) -> list[int]:
        """Those that were finished, ascending."""
        return sorted(number for number, files in self._found().items() if MANIFEST in files)

    def unfinished(self) -> list[int]:
        """Those that are being written, or whose run ended before they were; not who has only a number yet."""
        return sorted(n for n, files in self._found().items() if files > {BEGUN} and MANIFEST not in files)

    def next(self) -> int:
        """The number of a new checkpoint, above all others; from now on nobody else gets it.

        Who begins last owns the place: a run that is replaced, but still alive, must not mix its states with those of
        the other. Raises: ConfigError when another run has begun since our last number.
        """
        found = self._found()
        number = max(self._last, *(number for number, files in found.items() if files & {BEGUN, MANIFEST}), 0)
        is_ours = not self._last or number == self._last
        while is_ours:
            number += 1
            if number in found:
                continue
            try:
                self.store.create(file_name(number, BEGUN), b"")
                self._last = number
                return number
            except FileExistsError:
                is_ours = not self._last
        raise ConfigError(
            f"{self.store.url}: expected the checkpoints of this run, got {number} of one that began later; this run "
            f"writes none any more: give each a place of its own"
        )

    def finish(self, manifest: Manifest) -> None:
        """Makes a checkpoint of the parts that are there. Raises: FileExistsError when it is one already."""
        self._last = max(self._last, manifest.number)
        self.store.create(file_name(manifest.number, MANIFEST), manifest.text())

    def open(self, number: int) -> Manifest:
        """Raises: ConfigError when there is none of this number, or its manifest is damaged, foreign or too new."""
        name = file_name(number, MANIFEST)
        try:
            raw = self.store.get(name)
        except FileNotFoundError:
            known = ", ".join(map(str, self.numbers())) or "none"
            raise ConfigError(
                f"{self.store.url}: expected the number of a checkpoint ({known}), got {number}"
            ) from None
        manifest = parsed(bytes(raw), f"{self.store.url}/{name}")
        if manifest.number != number:
            raise ConfigError(
                f"{self.store.url}/{name}: expected checkpoint {number}, got {manifest.number}; rename its folder to "
                f"{manifest.number:08}, as it was"
            )
        return manifest

    def newest(self) -> tuple[Manifest | None, list[str]]:
        """The last one of which every byte is as it was written, or None; and what is wrong with the newer ones."""
        warnings: list[str] = []
        for number in reversed(self.numbers()):
            try:
                manifest = self.open(number)
                wrong = self.damage(manifest)
            except ConfigError as error:
                wrong = [str(error)]
            if not wrong:
                return manifest, warnings
            self._damaged.add(number)
            warnings += wrong
        return None, warnings

    def damage(self, manifest: Manifest, *, sums: bool = True) -> list[str]:
        """What is wrong with its files, one line each. sums: reads every byte, else only sizes are compared."""
        sizes = self.store.names(file_name(manifest.number, ""))
        wrong = [
            self._differs(part, f"{part.nbytes} bytes", f"{sizes[part.name]}" if part.name in sizes else "no such file")
            for part in manifest.parts
            if sizes.get(part.name) != part.nbytes
        ]
        if wrong or not sums:
            return wrong
        with ThreadPoolExecutor(READERS) as threads:
            read = list(threads.map(lambda part: checksum(self.store, part.name), manifest.parts))
        return [
            self._differs(part, f"the checksum {part.crc32:08x}", f"{crc32:08x}")
            for part, crc32 in zip(manifest.parts, read, strict=True)
            if crc32 != part.crc32
        ]

    def prune(self, keep: int = 3, but: int = 0) -> None:
        """Deletes all that is older than the last `keep` finished ones, whether it was finished or not. but: not this
        one, from which the run has gone on: who joins it later begins there, too.

        Those that `newest` has found damaged are not among the kept.
        """
        kept = [number for number in self.numbers() if number not in self._damaged][-keep:]
        old = [number for number in self._found() if kept and number < kept[0] and number != but]
        self._delete(old, {MANIFEST}, None, {BEGUN})

    def discard(self, number: int) -> None:
        """Empties one, finished or not: what a full disk has cut short would keep the next one from being written.

        It stays ours: what somebody still writes to it goes with the next `prune`.
        """
        self._delete([number], {MANIFEST}, None)

    def _delete(self, numbers: Iterable[int], *steps: set[str] | None) -> None:
        """Those of them that are ours: the files that each step names, None for all between the first and the last."""
        found = self._found()
        old = {number: found[number] for number in numbers if BEGUN in found.get(number, ())}
        # A crash in between leaves no manifest without its parts, and nothing that the next call does not know as ours.
        for chosen in steps:
            self.store.delete(
                file_name(number, name)
                for number, files in old.items()
                for name in files & (chosen or files - {MANIFEST, BEGUN})
            )

    def _found(self) -> dict[int, set[str]]:
        """Names of the files of each number."""
        found: dict[int, set[str]] = {}
        for name in self.store.names():
            if match := _NAME.fullmatch(name):
                found.setdefault(int(match[1]), set()).add(match[2])
        return found

    def _differs(self, part: Part, expected: str, got: str) -> str:
        return f"{self.store.url}/{part.name}: expected {expected}, got {got}"
