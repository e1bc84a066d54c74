"""The HTTP server with standard clients, malformed requests and stalled connections."""

from __future__ import annotations

import http.client
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http import HTTPStatus

import pytest

from ps.errors import ConfigError
from ps.web import http as web
from ps.web.http import HttpServer, Reply, Request, text_reply

DEADLINE_S = 30.0


def echo(request: Request) -> Reply:
    if request.path == "/broken":
        raise ZeroDivisionError
    return text_reply(f"{request.path} {sorted(request.query.items())}")


@pytest.fixture
def server() -> Iterator[HttpServer]:
    with closing(HttpServer("127.0.0.1:0", echo)) as http_server:
        yield http_server


def fetch(server: HttpServer, path: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=DEADLINE_S)) as connection:
        connection.request(method, path, headers=headers)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()


def send_raw(server: HttpServer, *chunks: bytes) -> bytes:
    """Send raw bytes and return everything received until the server closes the connection."""
    with socket.create_connection(("127.0.0.1", server.port), DEADLINE_S) as connection:
        for chunk in chunks:
            connection.sendall(chunk)
        response = b""
        while more := connection.recv(65536):
            response += more
        return response


def test_handler_receives_path_and_query(server: HttpServer) -> None:
    assert fetch(server, "/a%20b?x=1&y=%3Cb%3E") == (200, "/a%20b [('x', '1'), ('y', '<b>')]\n")


def test_head_returns_content_length_without_body(server: HttpServer) -> None:
    head, _, body = send_raw(server, b"HEAD /abc HTTP/1.1\r\nHost: localhost\r\n\r\n").partition(b"\r\n\r\n")
    assert f"Content-Length: {len('/abc []') + 1}".encode() in head and not body


@pytest.mark.parametrize(
    ("payload", "status"),
    [
        (b"POST / HTTP/1.1\r\n\r\n", HTTPStatus.METHOD_NOT_ALLOWED),
        (b"hello\r\n\r\n", HTTPStatus.BAD_REQUEST),
        (b"GET / HTTP/2\r\n\r\n", HTTPStatus.BAD_REQUEST),
        (b"GET http://[ HTTP/1.1\r\n\r\n", HTTPStatus.BAD_REQUEST),
        (b"GET / HTTP/1.1\r\nX: " + b"x" * 2 * web.HEAD_BYTES_MAX, HTTPStatus.BAD_REQUEST),
    ],
)
def test_invalid_request_gets_error_status(server: HttpServer, payload: bytes, status: HTTPStatus) -> None:
    assert send_raw(server, payload).startswith(f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode())


def test_loopback_server_rejects_foreign_host_header(server: HttpServer) -> None:
    """In DNS rebinding, a remote site's name resolves to 127.0.0.1, but the Host header still shows that name."""
    assert fetch(server, "/", Host="example.com")[0] == HTTPStatus.FORBIDDEN
    for name in ("localhost:1", "127.0.0.1", "[::1]:80"):
        assert fetch(server, "/", Host=name)[0] == HTTPStatus.OK


def test_handler_exception_returns_500_and_server_continues(server: HttpServer) -> None:
    assert fetch(server, "/broken")[0] == HTTPStatus.INTERNAL_SERVER_ERROR
    assert fetch(server, "/")[0] == HTTPStatus.OK


def test_stalled_client_times_out_without_blocking_others(server: HttpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_connection(("127.0.0.1", server.port), DEADLINE_S) as silent:
        silent.sendall(b"GET / HT")
        assert fetch(server, "/")[0] == HTTPStatus.OK
    monkeypatch.setattr(web, "REQUEST_S", 0.05)
    assert send_raw(server, b"GET / HT") == b""


def test_tls_handshake_is_closed_immediately(server: HttpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a browser would wait for the timeout before falling back to HTTP."""
    monkeypatch.setattr(web, "REQUEST_S", 2 * DEADLINE_S)
    assert send_raw(server, b"\x16\x03\x01\x02\x00") == b""


def test_connections_above_limit_get_503(server: HttpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "CONNECTIONS_MAX", 0)
    assert fetch(server, "/")[0] == HTTPStatus.SERVICE_UNAVAILABLE


def test_idle_connections_cannot_exhaust_file_descriptors(server: HttpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "OPEN_MAX", 3)
    with ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port), DEADLINE_S)) for _ in range(9)
        ]
        closed, _, _ = select.select(connections, [], [], DEADLINE_S)
        while len(closed) < 6:
            more, _, _ = select.select(
                [connection for connection in connections if connection not in closed], [], [], DEADLINE_S
            )
            closed += more
        assert [connection.recv(1) for connection in closed] == [b""] * 6


@pytest.mark.parametrize("idle", [3, 9])
def test_idle_connections_do_not_fail_probes(server: HttpServer, monkeypatch: pytest.MonkeyPatch, idle: int) -> None:
    monkeypatch.setattr(web, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(web, "OPEN_MAX", 5)
    with ExitStack() as stack:
        for _ in range(idle):
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port), DEADLINE_S))
        assert [fetch(server, path)[0] for path in ("/alive", "/ready")] == [HTTPStatus.OK] * 2


def test_port_in_use_raises_with_port_number(server: HttpServer) -> None:
    with pytest.raises(ConfigError, match=rf"--http: Cannot listen on.*{server.port}"):
        HttpServer(server.address, echo)


def test_close_finishes_response_in_progress() -> None:
    in_handler, body = threading.Event(), b"x" * (8 << 20)

    def slow(request: Request) -> Reply:
        in_handler.set()
        return Reply(body)

    server = HttpServer("127.0.0.1:0", slow)
    with ThreadPoolExecutor(1) as pool:
        reply = pool.submit(send_raw, server, b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert in_handler.wait(DEADLINE_S)
        server.close()
        assert reply.result().endswith(body)


def test_probe_is_answered_during_interpreter_shutdown() -> None:
    """Executor threads have exited by then, but a worker may still be flushing its last pushes."""
    script = """
import atexit, http.client
from ps.web.http import HttpServer, text_reply
server = HttpServer("127.0.0.1:0", lambda request: text_reply("yes"))
atexit.register(server.close)
def ask():
    connection = http.client.HTTPConnection("127.0.0.1", server.port)
    connection.request("GET", "/alive")
    print(connection.getresponse().read())
atexit.register(ask)
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=DEADLINE_S)
    assert (result.stdout, result.stderr) == ("b'yes\\n'\n", "")
