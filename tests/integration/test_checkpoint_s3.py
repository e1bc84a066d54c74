"""Checkpoint storage against a fake S3 service on loopback that fails in the ways of a real one."""

import os
import threading
import time
import zlib
from unittest import mock

import pytest

from ps.checkpoint import object_store
from ps.checkpoint import store as stores
from ps.checkpoint.access_check import check_access
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore, SizedChunks
from ps.errors import ConfigError
from tests.fake_s3 import DROP, HALF, s3_environment, serve_s3

URL = "s3://runs/a"
DATA = bytes(range(251)) * 4000
NO_RETRIES = {"retry_config": {"max_retries": 0}}


@pytest.fixture
def s3(monkeypatch):
    monkeypatch.setattr(stores, "RETRY_PAUSES_S", (0.0, 0.0, 0.0))
    with serve_s3() as service, mock.patch.dict(os.environ, s3_environment(service.server_port), clear=True):
        yield service


def faults(*results, only=lambda method, query: True):
    """Return a hook that injects these faults into the next matching requests."""
    pending = list(results)
    return lambda method, query: pending.pop(0) if pending and only(method, query) else None


def test_small_file_takes_one_request_to_a_plain_http_endpoint(s3):
    store = CheckpointStore(URL)
    store.put("1/x", [b"abc", b"defg"])
    assert s3.requests == [("PUT", "a/1/x")] and store.names() == {"1/x": 7}


def test_server_errors_are_retried_beyond_the_librarys_default(s3, monkeypatch):
    from_url = object_store.from_url

    def without_pauses(url, retry_config, **options):
        backoff = dict.fromkeys(("init_backoff", "max_backoff"), retry_config["retry_timeout"] / 10_000)
        return from_url(url, retry_config=retry_config | {"backoff": backoff}, **options)

    monkeypatch.setattr(object_store, "from_url", without_pauses)
    s3.before = faults(*[503] * 30)
    CheckpointStore(URL).put("x", [b"abc"])
    assert s3.files == {"a/x": b"abc"}


@pytest.mark.parametrize(
    "call",
    [lambda store: store.put("y", [b"abc"]), lambda store: store.get("x"), lambda store: store.names()],
    ids=["put", "get", "list"],
)
def test_service_that_is_slower_than_the_short_timeout_is_waited_for(s3, monkeypatch, call):
    monkeypatch.setattr(object_store, "QUICK_SHARE", 0.002)  # 90 ms
    s3.files["a/x"], s3.before = b"abc", lambda method, query: time.sleep(0.3)
    assert call(CheckpointStore(URL))


@pytest.mark.parametrize(("hook", "fault"), [("after", 500), ("after", DROP), ("before", 409)])
def test_reservation_survives_a_lost_reply_or_a_conflict(s3, hook, fault):
    series = CheckpointSeries(CheckpointStore(URL))
    series.reserve_number()
    setattr(s3, hook, faults(fault, only=lambda method, query: method == "PUT"))
    assert series.reserve_number() == 2 and s3.requests.count(("PUT", "a/00000002/begun")) == 2


def test_upload_survives_a_lost_reply_to_its_completion(s3, monkeypatch):
    monkeypatch.setattr(object_store, "UPLOAD_CHUNK_BYTES", 300_000)
    s3.after = faults(500, only=lambda method, query: method == "POST" and "uploadId" in query)
    assert CheckpointStore(URL).put("x", [DATA]) == (len(DATA), zlib.crc32(DATA)) and s3.files["a/x"] == DATA
    s3.before = faults(404, only=lambda method, query: method == "POST" and "uploadId" in query)
    with pytest.raises(FileNotFoundError):  # the old file has the right size, but is not this upload
        CheckpointStore(URL).put("x", [DATA[::-1]])


def test_chunks_grow_with_the_file(s3, monkeypatch):
    monkeypatch.setattr(object_store, "UPLOAD_CHUNK_BYTES", 1000)
    monkeypatch.setattr(object_store, "UPLOAD_CHUNKS_MAX", 4)
    CheckpointStore(URL).put("x", SizedChunks([DATA], len(DATA)))
    assert s3.files["a/x"] == DATA and s3.requests.count(("PUT", "a/x")) == 4


def test_broken_download_continues_where_it_stopped(s3, monkeypatch):
    from_url = object_store.from_url
    monkeypatch.setattr(object_store, "from_url", lambda url, **options: from_url(url, **options | NO_RETRIES))
    monkeypatch.setattr(stores, "RETRY_PAUSES_S", ())
    s3.files["a/x"], s3.after = DATA, faults(HALF, HALF)
    assert CheckpointStore(URL).get("x", 5, len(DATA)) == DATA[5:]


def test_blocks_are_downloaded_concurrently(s3, monkeypatch):
    monkeypatch.setattr(stores, "BLOCK_BYTES", len(DATA) // 4)
    all_arrived, buffer = threading.Barrier(4, timeout=60), bytearray(len(DATA))

    def await_others(method, query):
        if method == "GET":
            all_arrived.wait()

    s3.files["a/x"], s3.before, store = DATA, await_others, CheckpointStore(URL)
    store.read_into("x", [(0, memoryview(buffer))])
    assert buffer == DATA and store.checksum("x") == zlib.crc32(DATA) and not all_arrived.broken


def test_wrong_credentials_are_refused_without_being_shown(s3, monkeypatch):
    CheckpointSeries(CheckpointStore(URL), b"job").reserve_number()
    check_access(URL, b"job", 60)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "other")
    with pytest.raises(ConfigError, match=r"s3://runs/a .*403 Forbidden: InvalidAccessKeyId\).* --env ") as error:
        check_access(URL, b"job", 60, tolerates_outage=True)
    assert "echoed-token" not in str(error.value) and "?" not in str(error.value)
