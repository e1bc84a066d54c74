"""A TCP proxy on loopback that slows, resets or silently stops its connections."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import suppress
from threading import Event, Thread


class Proxy:
    """Forwards `port` to `target_port`. `carried` counts the bytes toward the target and back."""

    def __init__(self, target_port: int, bytes_per_s: float = float("inf")) -> None:
        self.bytes_per_s, self.carried = bytes_per_s, [0, 0]
        self.is_cut = False  # new connections are accepted, but never carry anything
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        self.port: int = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self._sockets: list[socket.socket] = []
        self._frozen = Event()  # shared by the connections that are open now
        self._threads = [Thread(target=self._accept, args=(target_port,), daemon=True)]
        self._threads[0].start()

    def freeze(self) -> None:
        """Stop the open connections for good without closing them, as an address change does."""
        frozen, self._frozen = self._frozen, Event()
        frozen.set()

    def reset(self) -> None:
        """Abort the open connections."""
        self.freeze()
        sockets, self._sockets = self._sockets, []
        for end in sockets:
            with suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def cut(self, resets: bool = False) -> None:
        """Carry nothing until `repair`. The open connections stay silent for good, unless it `resets` them."""
        self.is_cut = True
        (self.reset if resets else self.freeze)()

    def repair(self) -> None:
        """Forward new connections again."""
        self.is_cut = False

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        self.reset()
        for thread in self._threads:
            thread.join()

    def _accept(self, target_port: int) -> None:
        with suppress(OSError):
            while near := self._listener.accept()[0]:
                far = socket.socket()
                self._sockets += [near, far]
                if self.is_cut or far.connect_ex(("127.0.0.1", target_port)):
                    continue
                for args in (near, far, 0), (far, near, 1):
                    self._threads.append(Thread(target=self._carry, args=(*args, self._frozen), daemon=True))
                    self._threads[-1].start()

    def _carry(self, source: socket.socket, sink: socket.socket, direction: int, frozen: Event) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := source.recv(1 << 16)) and not frozen.is_set():
                if self.bytes_per_s < float("inf"):
                    time.sleep(len(data) / self.bytes_per_s)
                sink.sendall(data)
                self.carried[direction] += len(data)
            if not frozen.is_set():
                sink.shutdown(socket.SHUT_RDWR)
