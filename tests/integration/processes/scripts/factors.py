"""Push seeded factored gradients and save each worker's final parameters and byte counts. Usage: FOLDER."""

import ps
from tests.integration.processes.factor_problem import train
from tests.integration.processes.script_helpers import save_result

with ps.connect() as client:
    save_result(f"worker-{client.rank}", **train(client))
