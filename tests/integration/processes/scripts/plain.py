"""A worker that is started with plain `python`. Usage: FOLDER MODE. It adds 1 per clock until it is told to stop."""

import ctypes
import multiprocessing
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np

import ps
from tests.integration.processes.script_helpers import send_event

mode = sys.argv[2]
is_signaled = False


def own_handler(*_) -> None:
    global is_signaled
    is_signaled = True


def hang_in_native_code() -> None:
    """Lock a mutex twice. Like a hung collective, the call does not return on a signal."""
    mutex, libc = ctypes.create_string_buffer(64), ctypes.CDLL(None)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def terminate_new_children() -> None:
    for _ in range(20):
        child = multiprocessing.get_context("fork").Process(target=hang_in_native_code)
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM


def train() -> None:
    with ps.connect() as client:
        if mode == "handler_after":
            signal.signal(signal.SIGTERM, own_handler)
        client.register({"w": np.zeros(4, np.float32)})
        if mode == "forks":
            terminate_new_children()
            time.sleep(1.5 * client.config.timeout_s)  # their signals must not start this process's deadline
        if mode == "hangs":
            send_event("training", client.rank)
            hang_in_native_code()
        while mode == "ignores" or not (client.should_stop or is_signaled):
            client.push_pull({"w": np.ones(4, np.float32)})
            if client.clock == 3:
                send_event("training", client.rank)
            time.sleep(0.01)
        print("stopped at", client.clock, "by its handler" if is_signaled else "by ps")


if mode == "handler_before":
    signal.signal(signal.SIGTERM, own_handler)
if mode == "closes_in_thread":
    client = ps.connect()
    client.register({"w": np.zeros(4, np.float32)})
    ThreadPoolExecutor().submit(client.close).result()
    send_event("training", client.rank)
    time.sleep(600)
elif mode == "connects_in_thread":
    ThreadPoolExecutor().submit(train).result()
else:
    train()
handler = signal.getsignal(signal.SIGTERM)
print("handler:", "own" if handler is own_handler else getattr(handler, "name", handler), signal.set_wakeup_fd(-1))
