"""Push integer updates. Rank 0 saves the sum, and every worker saves the clocks and versions of its pulls.

Usage: FOLDER CLOCKS [RANK:CLOCK:WHEN ...]. Unless it was restarted, worker RANK announces its pid and blocks at its
gate in CLOCK, `before` or `after` its push. With the suffix `:alive`, it keeps renewing its lease while blocked.
"""

import os
import sys

import numpy as np

import ps
from tests.integration.processes.problems import integer_update, start_values
from tests.integration.processes.script_helpers import save_result, send_event, wait_at_gate

clocks = int(sys.argv[2])
holds = {tuple(hold.split(":")[:3]): hold.endswith(":alive") for hold in sys.argv[3:]}

with ps.connect() as client:
    first_incarnation = client._worker.incarnation == 1
    client.register(start_values())
    session = client._worker.session

    def hold(when: str) -> None:
        position = (str(client.rank), str(client.clock), when)
        if position in holds and first_incarnation:
            send_event("held", client.rank, os.getpid(), os.environ["PS_CONTROLLER"], os.environ["PS_JOB"])
            wait_at_gate(str(client.rank), (lambda: client.log(waits=1.0)) if holds[position] else None)

    pulls = []
    while client.clock < clocks:
        send_event(client.rank, "reads", client.clock)
        client.pull()
        pulls.append([client.clock, min(session.min_clock_S), *session.base_S])
        hold("before")
        client.push(integer_update(client.rank, client.clock))
        hold("after")
        client.tick()
    pulls_array = np.array(pulls, np.int64).reshape(len(pulls), -1)
    save_result(f"seen-{client.rank}", seen=pulls_array)
    send_event(client.rank, "finished")
    client.barrier()
    if client.rank == 0:
        save_result("sum", **client.pull())
