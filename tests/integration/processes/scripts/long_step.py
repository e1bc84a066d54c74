"""Run one long step with a pull in flight. Rank 0 spins and the others sleep. Usage: FOLDER SECONDS."""

import os
import sys
import time

import numpy as np

import ps
from tests.integration.processes.script_helpers import save_result, send_event

SIZE = 25_000_000  # 100 MB: more than the socket and libzmq buffers hold

with ps.connect() as client:
    client.register({"w": np.zeros(SIZE, np.float32)})
    client.push({"w": np.ones(SIZE, np.float32)})
    client.tick()
    values = client.pull_later(out={"w": np.zeros(SIZE, np.float32)})
    send_event("computes", client.rank, os.getpid())
    end = time.monotonic() + float(sys.argv[2])
    while time.monotonic() < end:
        if client.rank == 0:
            sum(range(1000))
        else:
            time.sleep(0.1)
    seen = values.result()["w"]
    client.barrier()
    save_result(f"values-{client.rank}", seen=seen[:: SIZE - 1], after=client.pull()["w"][:: SIZE - 1])
