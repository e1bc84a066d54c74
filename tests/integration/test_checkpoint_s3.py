"""Checkpoint storage against a fake S3 service on loopback."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from ps.checkpoint.store import CheckpointStore

LISTING = b"""<ListBucketResult><IsTruncated>false</IsTruncated><KeyCount>1</KeyCount><Contents><Key>a/1/begun</Key>
<LastModified>2026-12-24T05:00:00.000Z</LastModified><ETag>"0"</ETag><Size>7</Size></Contents></ListBucketResult>"""


class FakeS3Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(LISTING)))
        self.end_headers()
        self.wfile.write(LISTING)

    def log_message(self, *_: object) -> None:
        pass


def test_plain_http_endpoint_is_used_when_configured(monkeypatch: pytest.MonkeyPatch) -> None:
    with HTTPServer(("127.0.0.1", 0), FakeS3Handler) as service:
        threading.Thread(target=service.serve_forever, daemon=True).start()
        for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "REGION"):
            monkeypatch.setenv(f"AWS_{name}", "x")
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{service.server_port}")
        try:
            assert CheckpointStore("s3://runs/a").names() == {"1/begun": 7}
        finally:
            service.shutdown()
