"""Minimize a logistic loss with L-BFGS. Usage: FOLDER SEED STEPS.

Rank 1 blocks in its third work item, and rank 0 at the fourth evaluation point.
"""

import os
import sys

import numpy as np

import ps
from tests.integration.processes.script_helpers import save_result, send_event, wait_at_gate
from tests.lbfgs_reference import ROWS, SIZE, flatten, logistic, unflatten

loss = logistic(int(sys.argv[2]))
points, work_items = set(), []

with ps.connect() as client:

    def gradient(values, rows):
        point = flatten(values)
        points.add(point.tobytes())
        work_items.append(rows[0])
        if (client.rank, len(work_items)) == (1, 3) or (
            client.rank == 0 and len(points) == 4 and "held" not in work_items
        ):
            work_items.append("held")
            send_event("held", client.rank, os.getpid())
            wait_at_gate(str(client.rank))
        total, grad = loss(point, rows)
        return total, unflatten(grad)

    client.register(unflatten(np.zeros(SIZE)))
    result = client.minimise(gradient, ROWS, steps=int(sys.argv[3]), memory=4, tolerance=0.0, portion=17)
    save_result(
        f"found-{client.rank}", loss=np.array(result.loss), passes=np.array(result.passes), point=flatten(client.pull())
    )
