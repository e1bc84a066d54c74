"""Count each example, taking BATCHES batches per step. Usage: FOLDER BATCHES. It is slow until FOLDER/hurry exists."""

import os
import sys
import time

import numpy as np

import ps
from tests.integration.processes.script_helpers import FOLDER, send_event

EXAMPLES, BATCHES = 2000, int(sys.argv[2])

with ps.connect() as client:
    client.register({"counts": np.zeros(EXAMPLES, np.float32)})
    send_event("starts", client.rank, os.getpid())
    counts, previous = np.zeros(EXAMPLES, np.float32), client.clock
    for index, (examples,) in enumerate(ps.data.shard((np.arange(EXAMPLES),), client, batch=2, epochs=1), 1):
        counts[examples] += 1
        if index % BATCHES == 0:
            client.push_pull({"counts": counts})
            counts[:] = 0
            if client.clock == 5 or client.clock > previous + 1:
                send_event("trains" if client.clock == 5 else "skips", client.rank)
            previous = client.clock
            time.sleep(0 if (FOLDER / "hurry").exists() else 0.1)
    if counts.any():
        client.push_pull({"counts": counts})
