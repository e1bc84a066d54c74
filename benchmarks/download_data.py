"""Download the public datasets that the benchmarks, experiments, examples and tests use.

    python benchmarks/download_data.py              # all of them; same as `make data`
    python benchmarks/download_data.py mnist a9a

datasets.toml lists the sources, checksums, credits and terms. This script needs only the standard library.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import io
import os
import sys
import tarfile
import tomllib
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

MANIFEST = Path(__file__).with_name("datasets.toml")
TIMEOUT_S = 60
CIFAR_RECORD_BYTES = 3073  # one label byte and 3 x 32 x 32 pixels
CIFAR_SPLITS = {"train": ("data_batch_", 500), "test": ("test_batch", 100)}  # archive members, images per class


class DownloadError(Exception):
    """A file could not be downloaded, or its checksum is wrong."""


@dataclass(frozen=True)
class Dataset:
    """An entry of datasets.toml, which documents the fields."""

    url: str
    credit: str
    terms: str
    sha256: dict[str, str]
    zip_folder: str | None = None


def download(dataset: Dataset, folder: Path) -> None:
    """Download the files that are missing from `folder` or corrupt. Only verified files are written."""
    names = [
        name
        for name, expected in dataset.sha256.items()
        if not (folder / name).is_file() or _sha256((folder / name).read_bytes()) != expected
    ]
    if not names:
        return
    for name, content in _fetch_files(dataset, names):
        if (actual := _sha256(content)) != dataset.sha256[name]:
            raise DownloadError(f"Checksum mismatch for {name}: expected {dataset.sha256[name]}, got {actual}.")
        _write(folder / "CREDITS.txt", f"{dataset.credit}\nTerms: {dataset.terms}\nSource: {dataset.url}\n".encode())
        _write(folder / name, content)


def extract_cifar_subset(folder: Path) -> None:
    """Write the first images of each class in CIFAR-10's binary format, with the classes interleaved."""
    for split, (prefix, per_class) in CIFAR_SPLITS.items():
        target = folder / f"cifar10_subset_{split}.bin.gz"
        if target.exists():
            continue
        with tarfile.open(folder / "cifar-10-binary.tar.gz") as archive:
            batches = {
                member.name: file.read()
                for member in archive
                if Path(member.name).name.startswith(prefix) and (file := archive.extractfile(member))
            }
        by_class: list[list[bytes]] = [[] for _ in range(10)]
        for _, batch in sorted(batches.items()):
            for start in range(0, len(batch), CIFAR_RECORD_BYTES):
                by_class[batch[start]].append(batch[start : start + CIFAR_RECORD_BYTES])
        subset = b"".join(records[index] for index in range(per_class) for records in by_class)
        _write(target, gzip.compress(subset, mtime=0))


def _fetch_files(dataset: Dataset, names: Sequence[str]) -> Iterator[tuple[str, bytes]]:
    if dataset.zip_folder is None:
        yield from ((name, _fetch(dataset.url + name)) for name in names)
        return
    try:
        with zipfile.ZipFile(io.BytesIO(_fetch(dataset.url))) as archive:
            yield from ((name, archive.read(f"{dataset.zip_folder}/{name}")) for name in names)
    except (zipfile.BadZipFile, KeyError) as error:
        raise DownloadError(f"Cannot unpack {dataset.url}: {error}") from None


def _fetch(url: str) -> bytes:
    print(f"  Downloading {url}", flush=True)
    try:
        with urlopen(url, timeout=TIMEOUT_S) as response:
            return bytes(response.read())
    except (OSError, HTTPException) as error:
        if isinstance(error, HTTPError):
            error.close()
        raise DownloadError(f"Cannot download {url}: {error}") from None


def _sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.partial")
    partial.write_bytes(content)
    partial.replace(path)


def main(argv: Sequence[str] | None = None) -> None:
    datasets = {name: Dataset(**entry) for name, entry in tomllib.loads(MANIFEST.read_text()).items()}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(datasets)} (default: all)")
    parser.add_argument("--data", type=Path, default=os.environ.get("PS_DATA", "data"), help="target folder [PS_DATA]")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in datasets]:
        parser.error(f"Unknown dataset {unknown[0]!r}. Choose from {', '.join(datasets)}.")
    failed = []
    for name in args.names or datasets:
        print(f"{name}: {datasets[name].credit}\n  Terms: {datasets[name].terms}", flush=True)
        try:
            download(datasets[name], args.data / name)
            if name == "cifar10-jpeg":
                extract_cifar_subset(args.data / name)
        except (DownloadError, OSError) as error:
            print(f"  {error}", file=sys.stderr)
            failed.append(name)
    if failed:
        sys.exit(f"Failed: {', '.join(failed)}. Run again to retry; verified files are kept.")
    print(f"The datasets are in {args.data}.")


if __name__ == "__main__":
    main()
