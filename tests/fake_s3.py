"""A minimal S3 service on loopback with a hook for faults."""

import os
import socket
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

ERROR_CODES = {403: "InvalidAccessKeyId", 404: "NoSuchKey", 409: "Conflict", 412: "PreconditionFailed", 503: "SlowDown"}
DROP, HALF = "drop", "half"  # faults: close the connection without a reply, or after half of it


def s3_environment(port):
    """Return this process's environment for a service on loopback. With these, no client looks for other settings."""
    kept = {name: value for name, value in os.environ.items() if not _is_client_setting(name)}
    keys = {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy-secret", "AWS_REGION": "us-east-1"}
    return {**kept, **keys, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"}


def _is_client_setting(name):
    return name.startswith("AWS_") or name.lower().endswith("_proxy")


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def serve(self):
        url, service = urlsplit(self.path), self.server
        key, query = unquote(url.path).lstrip("/").partition("/")[2], dict(parse_qsl(url.query, True))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        service.requests.append((self.command, key))
        is_known = "Credential=dummy/" in self.headers["Authorization"]
        status, data, headers, fault = 200, b"", {}, service.before(self.command, query) if is_known else 403
        if not fault:
            status, data, headers = self.answer(key, query, body)
            fault = service.after(self.command, query)
        self.close_connection = fault in (DROP, HALF)
        if fault == DROP:
            return
        status = fault if isinstance(fault, int) else status
        if status >= 400:
            code = ERROR_CODES.get(status, "InternalError")
            data = f'<?xml version="1.0"?><Error><Code>{code}</Code><Token>echoed-token</Token></Error>'.encode()
        self.send_response(status)
        for pair in {"ETag": '"0"', "Last-Modified": self.date_time_string(), "Content-Length": len(data)}.items():
            self.send_header(*pair)
        for pair in headers.items():
            self.send_header(*pair)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else data[: len(data) // 2] if fault == HALF else data)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = serve

    def answer(self, key, query, body):
        files = self.server.files
        if "list-type" in query:
            date = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
            rows = [f"<Contents><Key>{k}</Key><Size>{len(v)}</Size>{date}</Contents>" for k, v in sorted(files.items())]
            return 200, f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode(), {}
        if "uploads" in query or "uploadId" in query:
            return self.answer_multipart(key, query, body)
        if "delete" in query or self.command == "DELETE":
            key = key or body.decode().partition("<Key>")[2].partition("</Key>")[0]
            files.pop(key, None)
            return 200, f"<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>".encode(), {}
        if self.command == "PUT":
            if self.headers["If-None-Match"] and key in files:
                return 412, b"", {}
            files[key] = body
            return 200, b"", {}
        return self.answer_read(files[key]) if key in files else (404, b"", {})

    def answer_multipart(self, key, query, body):
        uploads = self.server.uploads
        if "uploads" in query:
            uploads[key] = {}
            return 200, b"<Result><UploadId>1</UploadId></Result>", {}
        if key not in uploads:
            return 404, b"", {}
        if "partNumber" in query:
            uploads[key][int(query["partNumber"])] = body
        elif self.command == "POST":
            self.server.files[key] = b"".join(part for _, part in sorted(uploads.pop(key).items()))
        return 200, b'<Result><ETag>"0"</ETag></Result>', {}

    def answer_read(self, data):
        if not self.headers["Range"]:
            return 200, data, {}
        first, last = self.headers["Range"].removeprefix("bytes=").split("-")
        first, last = int(first), min(int(last or len(data)), len(data) - 1)
        if first > last:
            return 416, b"", {}
        return 206, data[first : last + 1], {"Content-Range": f"bytes {first}-{last}/{len(data)}"}

    def log_message(self, *_):
        pass


class FakeS3(ThreadingHTTPServer):
    """One bucket. The hooks `before` and `after` take (method, query), and may return an HTTP status or a fault."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.files, self.uploads, self.requests, self.connections = {}, {}, [], []
        self.before = self.after = lambda method, query: None

    def process_request(self, request, address):
        self.connections.append(request)
        super().process_request(request, address)

    def handle_error(self, *_):
        """Ignore clients that disconnect."""


@contextmanager
def serve_s3():
    with FakeS3() as service:
        threading.Thread(target=service.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield service
        finally:
            service.shutdown()
            for connection in service.connections:  # clients keep idle connections open
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
