"""A bucket as the place of checkpoints: S3 and what speaks like it, Google Cloud Storage, Azure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import from_url

from ps.errors import ConfigError

KINDS = ("s3", "gcs", "azure")
PART_BYTES = 32 << 20  # of an upload, which has 10,000 parts at most: files up to 320 GB
UPLOADS = 4  # parts under way at once
REQUEST_S = 600  # for one part, over slow links too


class Bucket:
    """Does for a bucket what `Store` says. Credentials, region and endpoint: as the environment names them."""

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        try:
            kind = obstore.parse_scheme(url)
            got = "" if kind in KINDS else f"a {kind} URL"
            # http only where AWS_ENDPOINT_URL says so: a service in one's own network.
            self._store = from_url(url, client_options={"timeout": f"{REQUEST_S}s", "allow_http": True})
        except (BaseError, ValueError) as error:
            got = _first_line(error)
        if got:
            raise ConfigError(
                f"{url}: expected a path, file:///PATH, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, "
                f"got {got}"
            )

    def put(self, name: str, chunks: Iterable[memoryview]) -> None:
        with self._errors(name):
            obstore.put(self._store, name, chunks, chunk_size=PART_BYTES, max_concurrency=UPLOADS)

    def create(self, name: str, data: bytes) -> None:
        with self._errors(name):
            obstore.put(self._store, name, data, mode="create")

    def get(self, name: str, start: int, stop: int | None) -> memoryview:
        with self._errors(name):
            if stop is None:
                return memoryview(obstore.get(self._store, name).bytes())[start:]
            if start >= stop:
                return memoryview(b"")
            try:
                return memoryview(obstore.get_range(self._store, name, start=start, end=stop))
            except BaseError:  # among others, where the file ends before `start`
                if start < obstore.head(self._store, name)["size"]:
                    raise
                return memoryview(b"")

    def sizes(self) -> Iterator[tuple[str, int]]:
        with self._errors(""):
            for found in obstore.list(self._store):
                yield from ((one["path"], one["size"]) for one in found)

    def delete(self, names: Iterable[str]) -> None:
        with self._errors(""):
            for name in names:
                with suppress(FileNotFoundError):
                    obstore.delete(self._store, name)

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        """The library's own become those of Python."""
        where = f"{self._url}/{name}"
        try:
            yield
        except FileNotFoundError:
            raise FileNotFoundError(f"{where}: no such file") from None
        except AlreadyExistsError:
            raise FileExistsError(f"{where} already exists.") from None
        except BaseError as error:
            raise OSError(f"{where}: {_first_line(error)}") from None


def _first_line(error: Exception) -> str:
    """What a person can read of it; the structures of the library come below."""
    return str(error).partition("\n")[0]
