"""Add 1 + clock to every dense element and table row, up to the clock in the file FOLDER/until. Usage: FOLDER."""

import numpy as np

import ps
from tests.integration.processes.script_helpers import FOLDER, save_result, send_event

IDS = np.arange(-500, 500) * 10**15
until = int((FOLDER / "until").read_text())

with ps.connect() as client:
    client.register({"w": np.zeros(5000), "b": np.zeros(3), "rows": ps.Table(2, init="zeros", buckets=4)})
    send_event("begins", client.rank, client.clock)
    while client.clock < until and not client.should_stop:
        increment = 1.0 + client.clock
        rows = ps.Rows(IDS, np.full((len(IDS), 2), increment))
        client.push({"w": np.full(5000, increment), "b": np.full(3, increment), "rows": rows})
        client.tick()
        client.pull()
    if not client.should_stop:
        client.barrier()
        save_result(f"values-{client.rank}", **client.pull(rows={"rows": IDS}))
