"""Push integer updates without a barrier, so that no controller is needed, and save the final parameters.

Usage: FOLDER CLOCKS CLOCK. All workers block at the gate "middle" in CLOCK.
"""

import sys

import ps
from tests.integration.processes.problems import integer_update, start_values
from tests.integration.processes.script_helpers import save_result, send_event, wait_at_gate

clocks, middle = map(int, sys.argv[2:4])

with ps.connect() as client:
    client.register(start_values())
    while client.clock < clocks:
        client.pull()
        if client.clock == middle:
            send_event("held", client.rank)
            wait_at_gate("middle")
        client.push(integer_update(client.rank, client.clock))
        client.tick()
        client.log(clock=client.clock)
    save_result(f"sum-{client.rank}", **client.pull())
