"""Train the BSP problem and save each worker's final parameters and a digest of every pull.

Usage: FOLDER WORKERS [RANK CLOCK]. Worker RANK announces its pid and blocks during CLOCK, unless it was restarted.
"""

import hashlib
import os
import sys

import numpy as np

import ps
from tests.integration.processes.problems import bsp_problem
from tests.integration.processes.script_helpers import save_result, send_event, wait_at_gate

problem = bsp_problem(int(sys.argv[2]))
victim = tuple(map(int, sys.argv[3:5])) or (-1, -1)

with ps.connect() as client:
    first_incarnation = client.clock == 0

    def hold(clock: int) -> float:
        if (client.rank, clock) == victim and first_incarnation:
            send_event("held", client.rank, os.getpid())
            wait_at_gate(str(client.rank))
        return 0.0

    read = problem.run(client, hold)
    digests = [hashlib.sha256(b"".join(values[n].tobytes() for n in sorted(values))).hexdigest() for values in read]
    save_result(f"worker-{client.rank}", digests=np.array(digests), **read[-1])
