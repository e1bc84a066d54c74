"""Creation and monitoring of ZeroMQ sockets with the limits and timeouts that `ZmqTransport` needs."""

from __future__ import annotations

import itertools
from typing import Any

import zmq

from ps.transport.curve import OVERHEAD_BYTES

FRAME_BYTES_MAX = 64 << 20  # per buffer or header; a peer that announces more is disconnected before any allocation
UNREAD_MAX = 16  # receive queue length per peer; further messages stay with the sender and count toward its limit
UNSENT_MAX = 1000  # libzmq's send queue length per peer
FLUSH_S = 1.0  # how long closing waits for unsent messages
# TCP keepalive: idle time, probe interval and probe count. libzmq's heartbeats are unsuitable: they disconnect a peer
# that is busy computing, or one that receives a long frame over a slow link, since only complete frames count as
# activity. The reconnection can then abort the process (libzmq#3937).
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES = 10, 5, 4
POLLIN = int(zmq.POLLIN)  # a plain int, because each enum operation costs a microsecond
_monitor_numbers = itertools.count()


def new_socket(context: zmq.Context[Any], kind: int, has_key: bool) -> zmq.Socket[bytes]:
    """Create a configured socket that is not yet bound or connected."""
    socket: zmq.Socket[bytes] = context.socket(kind)
    for option, value in (
        (zmq.LINGER, int(FLUSH_S * 1e3)),
        (zmq.MAXMSGSIZE, FRAME_BYTES_MAX + (OVERHEAD_BYTES if has_key else 0)),
        (zmq.SNDHWM, UNSENT_MAX),
        (zmq.RCVHWM, UNREAD_MAX),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_IDLE_S),
        (zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_INTERVAL_S),
        (zmq.TCP_KEEPALIVE_CNT, KEEPALIVE_PROBES),
        (zmq.IPV6, 1),
    ):
        socket.setsockopt(option, value)
    return socket


def open_monitor(context: zmq.Context[Any], socket: zmq.Socket[bytes]) -> zmq.Socket[bytes]:
    """Return a socket that reports the connections, handshakes and disconnections of `socket`.

    Its queue is unbounded, because a full queue would block libzmq's I/O thread and prevent the process from exiting.
    """
    endpoint = f"inproc://connection-{next(_monitor_numbers)}"
    socket.monitor(endpoint, int(zmq.Event.CONNECTED | zmq.Event.HANDSHAKE_SUCCEEDED | zmq.Event.DISCONNECTED))
    monitor: zmq.Socket[bytes] = context.socket(zmq.PAIR)
    monitor.setsockopt(zmq.RCVHWM, 0)
    monitor.connect(endpoint)
    return monitor


def close_monitor(socket: zmq.Socket[bytes], monitor: zmq.Socket[bytes] | None) -> None:
    """Detach and close a socket's monitor, if it has one."""
    if monitor is not None:
        socket.disable_monitor()
        monitor.close(0)


def get_int_option(socket: zmq.Socket[bytes], option: zmq.SocketOption) -> int:
    """Return the value of an integer socket option."""
    value: Any = socket.getsockopt(option)
    return int(value)


def is_readable(socket: zmq.Socket[bytes]) -> bool:
    """Return whether a socket has a message. This takes microseconds and consumes the event on its descriptor."""
    return bool(get_int_option(socket, zmq.EVENTS) & POLLIN)
