"""Add 1 to every element for 20 clocks, block at the gate "half", then run 20 more clocks. Usage: FOLDER."""

import os

import numpy as np

import ps
from tests.integration.processes.script_helpers import send_event, wait_at_gate

with ps.connect() as client:
    client.register({"w": np.zeros(5000), "b": np.zeros(3)})
    for half in range(2):
        while client.clock < 20 * (half + 1):
            client.push({"w": np.ones(5000), "b": np.ones(3)})
            client.tick()
            client.pull()
        if half == 0:
            send_event("half", client.rank, os.environ["PS_CONTROLLER"])
            wait_at_gate("half")
