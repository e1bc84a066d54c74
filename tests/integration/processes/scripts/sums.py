"""Push integer updates. Rank 0 saves the sum, and every worker saves the clocks and versions of its pulls.

Usage: FOLDER CLOCKS [RANK:CLOCK:WHEN ...]. Unless it was restarted, worker RANK announces its pid and blocks at its
gate in CLOCK, `before` or `after` its push. With the suffix `:alive`, it keeps renewing its lease while blocked.
"""

import os
import sys

import numpy as np

import ps
from tests.integration.processes.problems import integers, start_values
from tests.integration.processes.script_helpers import leave, say, wait_at

clocks = int(sys.argv[2])
holds = {tuple(hold.split(":")[:3]): hold.endswith(":alive") for hold in sys.argv[3:]}

with ps.connect() as client:
    first_incarnation = client._worker.incarnation == 1
    client.register(start_values())
    session = client._worker.session

    def hold(when: str) -> None:
        position = (str(client.rank), str(client.clock), when)
        if position in holds and first_incarnation:
            say("held", client.rank, os.getpid(), os.environ["PS_CONTROLLER"], os.environ["PS_JOB"])
            wait_at(str(client.rank), (lambda: client.log(waits=1.0)) if holds[position] else None)

    pulls = []
    while client.clock < clocks:
        say(client.rank, "reads", client.clock)
        client.pull()
        pulls.append([client.clock, min(session.min_clock_S), *session.base_S])
        hold("before")
        client.push(integers(client.rank, client.clock))
        hold("after")
        client.tick()
    pulls_array = np.array(pulls, np.int64).reshape(len(pulls), -1)
    leave(f"seen-{client.rank}", seen=pulls_array)
    say(client.rank, "finished")
    client.barrier()
    if client.rank == 0:
        leave("sum", **client.pull())
