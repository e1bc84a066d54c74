"""Serve a model while it trains: a local HTTP server answers requests with the latest parameters.

    python examples/serving.py            # test accuracy rises from 10% to 98% in 5 s

The script trains on scikit-learn's digits with two workers and sends test images to its own HTTP server until training
ends. It can also serve a multi-process run, as that run's evaluator:

    psctl run --workers 2 --optimizer sgd:lr=0.5 --evaluator examples/serving.py examples/digits.py --step-ms 5
"""

from __future__ import annotations

import json
import os
import time
from argparse import Namespace
from collections.abc import Callable
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from threading import Thread
from typing import Any

import numpy as np
from digits import (  # type: ignore[import-not-found, unused-ignore]  # sibling module
    Data,
    accuracy,
    forward,
    small_digits,
    train,
)

import ps

MAX_AGE_S = 0.05  # snapshot cache lifetime; bounds the load on the parameter servers at any request rate
TRAINING = Namespace(epochs=20, step_ms=2.0, slow=1.0)


def make_handler(get_snapshot: Callable[..., ps.Snapshot], data: Data) -> type[BaseHTTPRequestHandler]:
    """Create a handler: GET returns the test accuracy, POST classifies an image (a JSON list of 64 numbers)."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"  # keep-alive
        disable_nagle_algorithm = True  # avoids a 40 ms delay between headers and body

        def do_GET(self) -> None:
            snapshot = get_snapshot(max_age=MAX_AGE_S)
            self.send_json(snapshot, accuracy=accuracy(snapshot.values, data.test))

        def do_POST(self) -> None:
            snapshot = get_snapshot(max_age=MAX_AGE_S)  # not modified when other threads fetch a newer one
            image = np.array(json.loads(self.rfile.read(int(self.headers["Content-Length"]))), np.float32)
            self.send_json(snapshot, digit=int(forward(snapshot.values, image)[1].argmax()))

        def send_json(self, snapshot: ps.Snapshot, **fields: float) -> None:
            body = json.dumps({**fields, "version": snapshot.version, "clock": snapshot.clock}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: Any) -> None:
            """Suppress the access log, which would have thousands of lines."""

    return Handler


def send_requests(port: int, is_finished: Callable[[], bool], data: Data) -> None:
    """Send test images to the HTTP server until training ends, then print a summary."""
    server = HTTPConnection("127.0.0.1", port)

    def request(method: str, body: str | None = None) -> dict[str, Any]:
        server.request(method, "/", body)
        reply: dict[str, Any] = json.loads(server.getresponse().read())
        return reply

    first, requests, versions = request("GET"), 2, set()
    for image in cycle(data.test[0].tolist()):
        if is_finished():
            break
        versions.add(request("POST", json.dumps(image))["version"])
        requests += 1
    time.sleep(MAX_AGE_S)  # let the cached snapshot expire, so that the next reply uses the final parameters
    last = request("GET")
    server.close()
    print(
        f"accuracy {first['accuracy']:.1%} at clock {first['clock']}, {last['accuracy']:.1%} at clock {last['clock']}"
    )
    print(f"{requests:,} requests served from {len(versions | {first['version'], last['version']})} snapshots")


def serve(get_snapshot: Callable[..., ps.Snapshot], is_finished: Callable[[], bool], data: Data) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), make_handler(get_snapshot, data)) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        print(f"serving at http://127.0.0.1:{server.server_port}", flush=True)
        send_requests(server.server_port, is_finished, data)
        server.shutdown()


def main() -> None:
    data = small_digits()
    if os.environ.get("PS_ROLE") == "reader":  # started by `psctl run --evaluator`
        with ps.connect("reader") as reader:
            serve(reader.snapshot, lambda: reader.should_stop, data)
        return
    with ps.LocalCluster(workers=2, optimizer="sgd:lr=0.5") as cluster:
        cluster.start(lambda client: train(client, data, TRAINING))
        serve(cluster.snapshot, lambda: bool(cluster.status()["stopped"]), data)
        cluster.results()


if __name__ == "__main__":
    main()
