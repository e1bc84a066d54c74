"""The start-up check that a server or worker can read and write the same checkpoint store as its controller."""

from __future__ import annotations

import logging
import secrets
import socket
import time
from contextlib import suppress

from ps.checkpoint.numbered_checkpoints import PROBE_PREFIX, CheckpointSeries, file_name
from ps.checkpoint.store import TIMEOUT_MIN_S, CheckpointStore
from ps.errors import ConfigError

log = logging.getLogger("ps")

LOOKUP_PAUSES_S = (0.0, 0.3, 1.2)  # network file systems can show another host's new files late
DIRECTORY_REMEDY = (
    "Mount one shared, writable directory at this path on every host, or use an s3://, gs:// or az:// URL."
)
BUCKET_REMEDY = (
    "Give every host the controller's endpoint and valid credentials, for example with psctl run --env "
    "AWS_ACCESS_KEY_ID --env AWS_SECRET_ACCESS_KEY."
)


class StoreAccessError(ConfigError):
    """A host cannot use the job's checkpoint store. Starting another process there would not help."""


def check_access(url: str | None, job: bytes, timeout_s: float, tolerates_outage: bool = False) -> None:
    """Find the marker file that the job's controller has written, and write a file beside it.

    Args:
        url: The checkpoint location, or None if the job has none.
        timeout_s: How long the job waits for this process. The check gives up earlier, so that its error is seen.
        tolerates_outage: Only warn if the storage does not respond. A replacement must be able to join in an outage.

    Raises:
        StoreAccessError: This host sees another store than the controller, or cannot use it.
    """
    if url is None:
        return
    is_directory = ":/" not in url or url.lower().startswith("file:")
    remedy, host = DIRECTORY_REMEDY if is_directory else BUCKET_REMEDY, socket.gethostname()
    try:
        store = CheckpointStore(url, timeout_s=TIMEOUT_MIN_S if tolerates_outage else timeout_s / 3)
        if number := _find_marker(CheckpointSeries(store), job):
            _write_probe(store, number)
    except ConfigError as error:
        raise StoreAccessError(f"Host {host}: {error} {remedy}") from None
    except OSError as error:
        message = f"Host {host} cannot use the checkpoint location {url} ({str(error).rstrip('.')}). {remedy}"
        if not tolerates_outage or isinstance(error, PermissionError):
            raise StoreAccessError(message) from None
        log.warning("%s Continuing, but checkpoints fail until then.", message)
        return
    if not number:
        raise StoreAccessError(
            f"The checkpoint location {url} is not shared: host {host} does not see the controller's files. {remedy}"
        )


def _find_marker(series: CheckpointSeries, job: bytes) -> int:
    with suppress(
        FileNotFoundError
    ):  # `obstore` tells wrong credentials from an outage in a read, but not in a listing
        series.store.get(PROBE_PREFIX)
    for pause_s in LOOKUP_PAUSES_S:
        time.sleep(pause_s)
        if number := series.last_reserved_by(job):
            return number
    return 0


def _write_probe(store: CheckpointStore, number: int) -> None:
    """Write into a directory that the controller has created, as for a checkpoint."""
    name = file_name(number, f"{PROBE_PREFIX}{secrets.token_hex(8)}")
    store.put(name, [b"probe"])
    with suppress(OSError):  # only the controller must be allowed to delete; it prunes this file too
        store.delete([name])
