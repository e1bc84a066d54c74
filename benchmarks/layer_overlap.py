"""Overlap of communication and compute for a 100 MB model whose layers are pushed during the backward pass.

psctl run --workers 2 --servers colocated benchmarks/layer_overlap.py     # any consistency and compression

Compute is emulated by sleeping, so only communication uses the CPU. Each worker prints one line of JSON with the step
time and the milliseconds from the end of the backward pass until the first layer, and all layers, are updated.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time

import numpy as np

import ps

LAYERS, ELEMENTS = 24, 1 << 20  # 4 MiB per layer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=7)
    parser.add_argument("--backward-s", type=float, default=0.4)
    parser.add_argument("--forward-s", type=float, default=0.2)
    parser.add_argument("--together", action="store_true", help="exchange all layers between the two passes")
    args = parser.parse_args()
    names = [f"layer{number}" for number in range(LAYERS)]
    first_ms, all_ms, step_ms = [], [], []
    with ps.connect() as client:
        params = client.register({name: np.zeros(ELEMENTS, np.float32) for name in names})
        grad = np.full(ELEMENTS, 1e-3, np.float32)
        for step in range(args.steps + 2):
            start = time.perf_counter()
            for name in reversed(names):
                time.sleep(args.backward_s / LAYERS)
                if not args.together:
                    client.push({name: grad})
            backward_end = time.perf_counter()
            if args.together:
                pull = client.push_pull_later(dict.fromkeys(names, grad), out=params)
                pull.result()
            else:
                client.tick()
                pull = client.pull_later(out=params)
            for name in names:
                pull.wait([name])
                if name == names[0]:
                    first_ready = time.perf_counter()
                time.sleep(args.forward_s / LAYERS)
            pull.result()
            end = time.perf_counter()
            if step >= 2:
                first_ms.append((first_ready - backward_end) * 1e3)
                all_ms.append((end - backward_end) * 1e3)
                step_ms.append((end - start) * 1e3)
        client.barrier()
    timings = {"first_ms": first_ms, "all_ms": all_ms, "step_ms": step_ms}
    print(json.dumps({name: [round(f(ms), 1) for f in (min, statistics.median, max)] for name, ms in timings.items()}))


if __name__ == "__main__":
    main()
