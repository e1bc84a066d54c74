"""A TCP proxy on loopback that can reset its connections or drop their traffic."""

from __future__ import annotations

import select
import socket
import threading
from contextlib import suppress


class TcpProxy:
    """Forwards connections to `target`. Use it as a context manager."""

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self._target, self._listener = (host, int(port)), socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._peers: dict[socket.socket, socket.socket] = {}
        self._silent: list[socket.socket] = []
        self._is_cut = self._is_closed = False
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._forward)
        self._thread.start()

    def reset(self) -> None:
        """Close all connections, as a load balancer does when it restarts."""
        with self._lock:
            for end in self._peers:
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def cut(self, resets: bool = False) -> None:
        """Drop all traffic. Unless it `resets` them, the present connections stay silent for good."""
        self._is_cut = True
        if resets:
            self.reset()
            return
        with self._lock:
            self._silent, self._peers = [*self._silent, *self._peers], {}

    def repair(self) -> None:
        """Forward new connections again."""
        self._is_cut = False

    def _forward(self) -> None:
        while not self._is_closed:
            readable, _, _ = select.select([self._listener, *self._peers], [], [], 0.02)
            with self._lock:
                for end in readable:
                    if end is self._listener:
                        self._accept()
                    elif end in self._peers:
                        self._relay(end)

    def _accept(self) -> None:
        near = self._listener.accept()[0]
        if self._is_cut:
            self._silent.append(near)
            return
        try:
            far = socket.create_connection(self._target)
        except OSError:
            near.close()
            return
        for end in (near, far):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._peers |= {near: far, far: near}

    def _relay(self, source: socket.socket) -> None:
        with suppress(OSError):
            if data := source.recv(1 << 16):
                self._peers[source].sendall(data)
                return
        sink = self._peers.pop(source)
        del self._peers[sink]
        source.close()
        sink.close()

    def __enter__(self) -> TcpProxy:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        self._thread.join()
        for end in (self._listener, *self._peers, *self._silent):
            end.close()
