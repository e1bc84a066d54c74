"""The object store backend for checkpoints: S3 and compatible services, Google Cloud Storage and Azure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import from_url

from ps.errors import ConfigError

SCHEMES = ("s3", "gcs", "azure")
UPLOAD_CHUNK_BYTES = 32 << 20  # a multipart upload has at most 10,000 chunks, so files can reach 320 GB
CONCURRENT_UPLOADS = 4  # chunks uploaded concurrently
REQUEST_TIMEOUT_S = 600  # timeout per chunk, generous enough for slow links


class ObjectStoreBackend:
    """A checkpoint storage backend for a cloud bucket. `CheckpointStore` documents the methods.

    The credentials, region and endpoint come from environment variables.
    """

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        try:
            kind = obstore.parse_scheme(url)
            got = "" if kind in SCHEMES else f"a {kind} URL"
            # Plain HTTP is used only if AWS_ENDPOINT_URL requests it, for a service on a private network.
            self._store = from_url(url, client_options={"timeout": f"{REQUEST_TIMEOUT_S}s", "allow_http": True})
        except (BaseError, ValueError) as error:
            got = _first_line(error)
        if got:
            raise ConfigError(
                f"{url}: expected a path, file:///PATH, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, "
                f"got {got}"
            )

    def put(self, name: str, chunks: Iterable[memoryview]) -> None:
        with self._translate_errors(name):
            obstore.put(self._store, name, chunks, chunk_size=UPLOAD_CHUNK_BYTES, max_concurrency=CONCURRENT_UPLOADS)

    def create(self, name: str, data: bytes) -> None:
        with self._translate_errors(name):
            obstore.put(self._store, name, data, mode="create")

    def get(self, name: str, start: int, stop: int | None) -> memoryview:
        with self._translate_errors(name):
            if stop is None:
                return memoryview(obstore.get(self._store, name).bytes())[start:]
            if start >= stop:
                return memoryview(b"")
            try:
                return memoryview(obstore.get_range(self._store, name, start=start, end=stop))
            except BaseError:  # also raised if the file ends before `start`
                if start < obstore.head(self._store, name)["size"]:
                    raise
                return memoryview(b"")

    def sizes(self) -> Iterator[tuple[str, int]]:
        with self._translate_errors(""):
            for page in obstore.list(self._store):
                yield from ((entry["path"], entry["size"]) for entry in page)

    def delete(self, names: Iterable[str]) -> None:
        with self._translate_errors(""):
            for name in names:
                with suppress(FileNotFoundError):
                    obstore.delete(self._store, name)

    @contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        """Translate `obstore` exceptions into built-in OSError types that name the file."""
        url = f"{self._url}/{name}"
        try:
            yield
        except FileNotFoundError:
            raise FileNotFoundError(f"{url}: no such file") from None
        except AlreadyExistsError:
            raise FileExistsError(f"{url} already exists.") from None
        except BaseError as error:
            raise OSError(f"{url}: {_first_line(error)}") from None


def _first_line(error: Exception) -> str:
    """Return the readable first line of an `obstore` error, without the debug dump that follows it."""
    return str(error).partition("\n")[0]
