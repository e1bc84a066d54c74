"""Run two pipeline stages that exchange integers and add what they receive to their own parameter.

Usage: FOLDER CLOCKS [RANK:CLOCK]. Worker RANK blocks after receiving in CLOCK, unless it was restarted.
"""

import os
import sys

import numpy as np

import ps
from ps.errors import StoppedError
from tests.integration.processes.script_helpers import save_result, send_event, wait_at_gate

clocks = int(sys.argv[2])
hold = sys.argv[3] if len(sys.argv) > 3 else ""

with ps.connect() as client:
    name, other = f"part{client.part}", 1 - client.part
    client.register({name: np.zeros(3)})
    while client.clock < clocks and not client.should_stop:
        try:
            if client.part == 0:
                client.send("forward", np.arange(3.0) + client.clock + client.data_rank, other)
            received = client.receive("forward" if client.part else "back")
            if hold == f"{client.rank}:{client.clock}" and client._worker.incarnation == 1:
                send_event("held", os.getpid())
                wait_at_gate(str(client.rank))
            if client.part == 1:
                client.send("back", 2 * received, other)
        except StoppedError:
            continue
        client.push_pull({name: received})
    send_event(client.rank, "finished", client.clock)
    if not client.should_stop:
        client.barrier()
        if client.data_rank == 0:
            save_result(name, **client.pull())
