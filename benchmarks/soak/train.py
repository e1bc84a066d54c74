"""The soak test's training script. A step sleeps, and then adds 1 to the counter of its example on every shard.

Usage: train.py EXAMPLES STEP_S shard|leased

Each process journals a step before it pushes. Steps stop sleeping once the file "finish" exists.
"""

from __future__ import annotations

import secrets
import socket
import sys
import time
from pathlib import Path

import numpy as np

import ps
import ps.data


def main() -> None:
    examples, step_s, split = int(sys.argv[1]), float(sys.argv[2]), getattr(ps.data, sys.argv[3])
    path = Path("journals", f"{socket.gethostname()}-{secrets.token_hex(4)}")
    with ps.connect() as client, path.open("w", buffering=1) as journal:
        names = [f"count/{shard}" for shard in range(client.config.servers)]  # equal sizes, so each shard gets one
        client.register({name: np.zeros(examples, np.float32) for name in names})
        for (batch,) in split((np.arange(examples),), client, batch=1, epochs=1):
            started = time.monotonic()
            duration_s = 0.0 if Path("finish").exists() else step_s
            time.sleep(duration_s)
            increment = np.zeros(examples, np.float32)
            increment[batch] = 1
            journal.writelines(f"{example} {started:.3f} {started + duration_s:.3f}\n" for example in batch)
            client.push_pull(dict.fromkeys(names, increment))


if __name__ == "__main__":
    main()
