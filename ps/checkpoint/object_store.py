"""The object store backend for checkpoints: S3 and compatible services, Google Cloud Storage and Azure."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, GenericError, PermissionDeniedError, UnauthenticatedError
from obstore.store import from_url

from ps.errors import ConfigError

if TYPE_CHECKING:
    from obstore import GetOptions, ObjectMeta
    from obstore.store import ObjectStore, RetryConfig

T = TypeVar("T")

SCHEMES = ("s3", "gcs", "azure")
UPLOAD_CHUNK_BYTES = 8 << 20  # larger only if a file would otherwise have too many chunks
UPLOAD_CHUNKS_MAX = 9000  # services allow 10,000
CONCURRENT_UPLOADS = 4  # chunks uploaded concurrently
REQUEST_TIMEOUT_S = 360  # timeout per chunk, enough for concurrent chunks at 1 Mbit/s
SMALL_BYTES = 64 << 10  # takes negligible time to transfer
QUICK_SHARE = 1 / 3  # of the time for retries, after which a silent connection is replaced
RETRY_S_MAX = 240.0  # a retry reuses its request's signature, which expires


class ObjectStoreBackend:
    """A checkpoint storage backend for a cloud bucket. `CheckpointStore` documents the methods.

    The credentials, region and endpoint come from environment variables.

    Args:
        timeout_s: The caller's deadline. It determines the first request's timeout and the retry period.
    """

    def __init__(self, url: str, timeout_s: float = 60.0) -> None:
        self._url = url.rstrip("/")
        try:
            kind = obstore.parse_scheme(url)
            got = "" if kind in SCHEMES else f"a {kind} URL"
            retry_s = min(0.75 * timeout_s, RETRY_S_MAX)
            self._quick_store = _connect(url, QUICK_SHARE * retry_s, QUICK_SHARE * retry_s)
            self._patient_store = _connect(url, REQUEST_TIMEOUT_S, retry_s)
        except (BaseError, ValueError) as error:
            got = _describe(error)
        if got:
            raise ConfigError(
                f"{url}: expected a path, file:///PATH, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, "
                f"got {got}"
            )

    def put(self, name: str, chunks: Iterable[memoryview], size_hint: int = 0) -> None:
        chunk_bytes = max(UPLOAD_CHUNK_BYTES, size_hint // UPLOAD_CHUNKS_MAX)
        rest, head = iter(chunks), bytearray()
        while len(head) <= chunk_bytes and (chunk := next(rest, None)) is not None:
            head += chunk
        with self._translate_errors(name):
            if len(head) <= chunk_bytes:
                self._request(lambda store: obstore.put(store, name, bytes(head), use_multipart=False), len(head))
            else:
                chunks = chain([memoryview(head)], rest)
                obstore.put(
                    self._patient_store, name, chunks, chunk_size=chunk_bytes, max_concurrency=CONCURRENT_UPLOADS
                )

    def create(self, name: str, data: bytes) -> None:
        with self._translate_errors(name):
            self._request(lambda store: obstore.put(store, name, data, mode="create"), len(data))

    def _request(self, send: Callable[[ObjectStore], T], upload_bytes: int = 0) -> T:
        """Send a request with a short timeout, and if that fails, once more with a long one.

        The short timeout replaces a dead connection in time. The long one lets a slow service finish.
        """
        if upload_bytes <= SMALL_BYTES:
            with suppress(GenericError):
                return send(self._quick_store)
        return send(self._patient_store)

    def get(self, name: str, start: int, stop: int | None, progress: Callable[[], None]) -> memoryview:
        """Stream a range. If a request breaks off or times out after some data, the next one continues from there."""
        data = bytearray()
        with self._translate_errors(name):
            while stop is None or start + len(data) < stop:
                offset = start + len(data)
                try:
                    reply = self._request(partial(obstore.get, path=name, options=_range(offset, stop)))
                    for piece in reply.stream(SMALL_BYTES):
                        data += piece
                        progress()
                    break
                except BaseError:  # also raised if the file ends before `offset`
                    if start + len(data) > offset:
                        continue
                    if (stop is None and not offset) or offset < self.size(name):
                        raise
                    break
        return memoryview(data)

    def size(self, name: str) -> int:
        with self._translate_errors(name):
            return self._request(lambda store: obstore.head(store, name))["size"]

    def sizes(self) -> Iterator[tuple[str, int]]:
        with self._translate_errors(""):
            first, pages = self._request(_start_listing)
            for page in chain([first], pages):
                yield from ((entry["path"], entry["size"]) for entry in page)

    def delete(self, names: Iterable[str]) -> None:
        with self._translate_errors(""):
            for name in names:
                with suppress(FileNotFoundError):
                    self._request(partial(obstore.delete, paths=name))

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
        except (PermissionDeniedError, UnauthenticatedError) as error:
            raise PermissionError(f"{url}: {_describe(error)}") from None
        except BaseError as error:
            raise OSError(f"{url}: {_describe(error)}") from None


def _connect(url: str, request_timeout_s: float, retry_s: float) -> ObjectStore:
    """Create a client that retries server and connection errors for `retry_s`. The default gives up within seconds."""
    retries: RetryConfig = {
        "max_retries": 1000,
        "retry_timeout": timedelta(seconds=retry_s),
        "backoff": {"max_backoff": timedelta(seconds=max(retry_s / 15, 0.2))},
    }
    # Plain HTTP is used only if AWS_ENDPOINT_URL requests it, for a service on a private network.
    timeout = timedelta(seconds=request_timeout_s)
    return from_url(url, client_options={"timeout": timeout, "allow_http": True}, retry_config=retries)


def _start_listing(store: ObjectStore) -> tuple[Sequence[ObjectMeta], Iterator[Sequence[ObjectMeta]]]:
    """Request the first page of the file list, and return it with an iterator over the others."""
    pages = iter(obstore.list(store))
    return next(pages, ()), pages


def _range(start: int, stop: int | None) -> GetOptions:
    if stop is not None:
        return {"range": (start, stop)}
    return {"range": {"offset": start}} if start else {}


def _describe(error: Exception) -> str:
    """Return the first line of an `obstore` error, with the service's error code.

    The rest of the response and the query of the request's URL are left out, because they can contain credentials.
    """
    text = str(error)
    summary = re.sub(r"\?\S+", "", re.split(r"[\n<]", text, maxsplit=1)[0]).rstrip(": ")
    code = re.search(r"<Code>(\w+)</Code>", text)
    return summary if code is None else f"{summary}: {code[1]}"
