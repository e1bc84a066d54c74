"""A baseline for mlp_torch.py without `ps`: the same model, kernels and frames, synchronously over raw ZeroMQ.

It has no exactly-once delivery, deadlines or placement, and checks only for finite values, so it bounds the throughput.

    python -m benchmarks.mlp_bare server tcp://127.0.0.1:7272 --workers 2 &
    python -m benchmarks.mlp_bare worker tcp://127.0.0.1:7272                    # once per worker
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable
from typing import Any

os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1")
import numpy as np
import torch
import zmq

from benchmarks.mlp_torch import BATCH, LR, WARM_UP, cpu_s, network
from ps import kernels
from ps.buffer_pool import Pool
from ps.compression.base import Memory
from ps.compression.onebit import OneBit

Array = np.ndarray[Any, Any]
CODEC = OneBit()
RAW_BELOW = 1024  # arrays with fewer elements are sent uncompressed


def matrix_shape(parameter: torch.Tensor) -> tuple[int, int]:
    """Return a parameter's rows and columns. A vector is one row."""
    return parameter.numel() // parameter.shape[-1], parameter.shape[-1]


class ServerParameter:
    """One parameter on the server."""

    def __init__(self, shape: tuple[int, int]) -> None:
        self.shape = shape
        self.w, self.view, self.mean = (np.zeros(shape[0] * shape[1], np.float32) for _ in range(3))
        self.memory, self.frames = Memory(*shape, None), list[Array]()

    def commit(self, pool: Pool) -> bytes:
        """Apply the mean of the received gradients and return the frame that updates the workers' copies."""
        frames, self.frames = self.frames, []
        if self.w.size < RAW_BELOW:
            self.w -= np.float32(LR) * np.mean([frame.view(np.float32) for frame in frames], axis=0, dtype=np.float32)
            return self.w.tobytes()
        for frame in frames:
            CODEC.check(frame, *self.shape)
        CODEC.mean(frames, [1.0] * len(frames), float(len(frames)), self.mean)
        kernels.sgd(self.w, self.mean, self.w, LR, 0.0)
        frame = np.empty(CODEC.bytes_max(*self.shape), np.uint8)
        return frame[: CODEC.move(self.w, self.view, self.memory, frame, pool)].tobytes()


def serve(endpoint: str, workers: int) -> None:
    """Run the server. Requests and replies are (layer, weight frame, bias frame); replies wait for all workers."""
    socket = zmq.Context().socket(zmq.ROUTER)
    socket.bind(endpoint)
    pool, peers = Pool(), set[bytes]()
    linear = [module for module in network() if isinstance(module, torch.nn.Linear)]
    values = [[ServerParameter(matrix_shape(p)) for p in (module.weight, module.bias)] for module in linear]
    start, active = 0.0, workers
    while active:
        peer, layer, *frames = socket.recv_multipart(copy=False)
        if not frames:
            active -= 1
            continue
        start = start or cpu_s()
        peers.add(peer.bytes)
        pair = values[int(layer.bytes)]
        for param, frame in zip(pair, frames, strict=True):
            param.frames.append(np.frombuffer(frame.buffer, np.uint8))
        if len(pair[0].frames) == workers:
            reply = [param.commit(pool) for param in pair]
            for to in peers:
                socket.send_multipart([to, layer.bytes, *reply])
    print(json.dumps({"server_cpu_s": cpu_s() - start}), flush=True)


class Exchange:
    """A worker's connection. It pushes each layer during backward and awaits the update before its next forward."""

    def __init__(self, model: torch.nn.Sequential, endpoint: str) -> None:
        self.socket = zmq.Context().socket(zmq.DEALER)
        self.socket.connect(endpoint)
        linear = [module for module in model if isinstance(module, torch.nn.Linear)]
        self.layers = [[module.weight, module.bias] for module in linear]
        self.memory = [[CODEC.memory(*matrix_shape(p)) for p in layer] for layer in self.layers]
        self.ready, self.pending = [0] * len(self.layers), set[int]()
        for number, module in enumerate(linear):
            module.register_forward_pre_hook(self._forward_hook(number))
            for parameter in self.layers[number]:
                parameter.register_post_accumulate_grad_hook(self._grad_hook(number))

    def receive(self) -> None:
        """Receive one reply and apply it to the model's parameters."""
        layer, *frames = self.socket.recv_multipart(copy=False)
        for parameter, frame in zip(self.layers[int(layer.bytes)], frames, strict=True):
            values, data = parameter.data.numpy().reshape(-1), np.frombuffer(frame.buffer, np.uint8)
            if values.size < RAW_BELOW:
                values[:] = data.view(np.float32)
            else:
                CODEC.check(data, *matrix_shape(parameter))
                CODEC.decode_add(data, values, 1.0)
        self.pending.discard(int(layer.bytes))

    def _forward_hook(self, number: int) -> Callable[..., None]:
        def wait(*_: Any) -> None:
            while number in self.pending:
                self.receive()

        return wait

    def _grad_hook(self, number: int) -> Callable[[torch.Tensor], None]:
        def on_grad(_: torch.Tensor) -> None:
            self.ready[number] += 1
            if self.ready[number] % 2 == 0:
                self.pending.add(number)
                frames = [self._encode(p, m) for p, m in zip(self.layers[number], self.memory[number], strict=True)]
                self.socket.send_multipart([str(number).encode(), *frames])

        return on_grad

    def _encode(self, parameter: torch.Tensor, memory: Memory) -> bytes:
        assert parameter.grad is not None
        grad = parameter.grad.numpy().reshape(-1)
        assert kernels.all_finite(grad)
        if grad.size < RAW_BELOW:
            return grad.tobytes()
        frame = np.empty(CODEC.bytes_max(memory.rows, memory.columns), np.uint8)
        return frame[: CODEC.encode(grad, memory, frame)].tobytes()


def train(endpoint: str, steps: int) -> None:
    """Run the same training steps as mlp_torch.py."""
    model = network()
    exchange = Exchange(model, endpoint)
    x, y = torch.randn(BATCH, 784), torch.randint(0, 10, (BATCH,))
    start = cpu = 0.0
    for step in range(WARM_UP + steps):
        if step == WARM_UP:
            start, cpu = time.perf_counter(), cpu_s()
        model.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
    while exchange.pending:
        exchange.receive()
    seconds, cpu = time.perf_counter() - start, cpu_s() - cpu
    print(json.dumps({"images_per_s": BATCH * steps / seconds, "cpu_ms_per_step": 1e3 * cpu / steps}), flush=True)
    exchange.socket.send(b"over")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("role", choices=("server", "worker"))
    parser.add_argument("endpoint", help="tcp://host:port")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--steps", type=int, default=300)
    options = parser.parse_args()
    if options.role == "server":
        serve(options.endpoint, options.workers)
    else:
        train(options.endpoint, options.steps)


if __name__ == "__main__":
    main()
