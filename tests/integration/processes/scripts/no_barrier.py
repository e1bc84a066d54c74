"""Push integer updates without a barrier, so that no controller is needed, and save the final parameters.

Usage: FOLDER CLOCKS CLOCK. All workers block at the gate "middle" in CLOCK.
"""

import sys

import ps
from tests.integration.processes.problems import integers, start_values
from tests.integration.processes.script_helpers import leave, say, wait_at

clocks, middle = map(int, sys.argv[2:4])

with ps.connect() as client:
    client.register(start_values())
    while client.clock < clocks:
        client.pull()
        if client.clock == middle:
            say("held", client.rank)
            wait_at("middle")
        client.push(integers(client.rank, client.clock))
        client.tick()
        client.log(clock=client.clock)
    leave(f"sum-{client.rank}", **client.pull())
