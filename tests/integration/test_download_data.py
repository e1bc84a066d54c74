"""Tests for the dataset downloader, against a local HTTP server."""

from __future__ import annotations

import gzip
import hashlib
import io
import tarfile
import threading
import tomllib
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from benchmarks import download_data


def record(label: int, pixel: int) -> bytes:
    return bytes([label] + [pixel] * 3072)


def write_sources(folder: Path) -> None:
    (folder / "rows").write_bytes(b"plain")
    with zipfile.ZipFile(folder / "all.zip", "w") as zipped:
        zipped.writestr("inner/rows", b"zipped")
        zipped.writestr("inner/unused", b"")
    with tarfile.open(folder / "cifar-10-binary.tar.gz", "w:gz") as archive:
        for name, pixel in ("data_batch_3", 3), ("test_batch", 9), ("data_batch_1", 1), ("data_batch_2", 2):
            batch = b"".join(record(label, pixel) for label in reversed(range(10)))
            member = tarfile.TarInfo(f"cifar-10-batches-bin/{name}.bin")
            member.size = len(batch)
            archive.addfile(member, io.BytesIO(batch))


def entry(name: str, url: str, file: str, content: bytes) -> str:
    checksum = hashlib.sha256(content).hexdigest()
    return f'[{name}]\nurl = "{url}"\ncredit = "Author"\nterms = "Free"\nsha256."{file}" = "{checksum}"\n'


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Serve three small datasets, point the manifest at them, and yield the served folder."""
    write_sources(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PS_DATA", raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(download_data, "MANIFEST", tmp_path / "datasets.toml")
    monkeypatch.setattr(download_data, "CIFAR_SPLITS", {"train": ("data_batch_", 2), "test": ("test_batch", 1)})
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        url, cifar = f"http://127.0.0.1:{server.server_port}/", tmp_path / "cifar-10-binary.tar.gz"
        download_data.MANIFEST.write_text(
            entry("plain", url, "rows", b"plain")
            + entry("zipped", f"{url}all.zip", "rows", b"zipped")
            + 'zip_folder = "inner"\n'
            + entry("cifar10-jpeg", url, cifar.name, cifar.read_bytes())
        )
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield tmp_path
        server.shutdown()


def test_downloads_listed_files_with_credits(served: Path) -> None:
    download_data.main([])
    assert [Path("data", name, "rows").read_text() for name in ("plain", "zipped")] == ["plain", "zipped"]
    assert {path.name for path in Path("data/zipped").iterdir()} == {"rows", "CREDITS.txt"}
    assert Path("data/plain/CREDITS.txt").read_text().startswith("Author\nTerms: Free\n")


def test_second_run_downloads_only_corrupt_files(served: Path) -> None:
    download_data.main([])
    (served / "all.zip").unlink()
    Path("data/plain/rows").write_text("corrupt")
    download_data.main([])
    assert Path("data/plain/rows").read_text() == "plain"


@pytest.mark.parametrize(
    ("name", "file", "content", "message"),
    [("plain", "rows", "x", "Checksum mismatch"), ("plain", "rows", None, "404"), ("zipped", "all.zip", "x", "unpack")],
)
def test_failed_dataset_writes_nothing_and_others_continue(
    served: Path, capsys: pytest.CaptureFixture[str], name: str, file: str, content: str | None, message: str
) -> None:
    (served / file).unlink()
    if content is not None:
        (served / file).write_text(content)
    with pytest.raises(SystemExit, match=rf"Failed: {name}\."):
        download_data.main([])
    assert message in capsys.readouterr().err
    assert not Path("data", name).exists() and Path("data/cifar10-jpeg").exists()


def test_cifar_subset_interleaves_first_images_of_each_class(served: Path) -> None:
    download_data.main(["cifar10-jpeg", "--data", "other"])
    for split, pixels in ("train", (1, 2)), ("test", (9,)):
        subset = gzip.decompress(Path(f"other/cifar10-jpeg/cifar10_subset_{split}.bin.gz").read_bytes())
        assert subset == b"".join(record(label, pixel) for pixel in pixels for label in range(10))


def test_manifest_uses_https_and_sha256() -> None:
    for fields in tomllib.loads(download_data.MANIFEST.read_text()).values():
        dataset = download_data.Dataset(**fields)
        assert dataset.url.startswith("https://") and dataset.url.endswith(".zip" if dataset.zip_folder else "/")
        assert {len(bytes.fromhex(checksum)) for checksum in dataset.sha256.values()} == {32}
