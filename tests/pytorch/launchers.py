"""Running the same script under `torchrun` and under `psctl torchrun`, on loopback."""

import os
import signal
import sys
from pathlib import Path

from tests.integration.engines.conftest import free_port
from tests.integration.processes.helpers import environment, status, wait_until

SCRIPTS = Path(__file__).with_name("ddp_scripts")
DEADLINE_S = 240.0
DILOCO = ["--consistency=local:every=4", "--optimizer=nesterov:lr=0.7,decay=0.5"]
OFFLINE = {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "WANDB_MODE": "disabled"}


def start(harness, name, script, *args, flags=(), workers=2, uses_ps=True):
    """Start a script whose first argument is its own folder, `harness.folder / name`."""
    if uses_ps:
        launcher = ["ps.cli.main", "torchrun", *flags]
    else:
        launcher = ["torch.distributed.run", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    argv = [sys.executable, "-m", *launcher, f"--nproc-per-node={workers}", SCRIPTS / script, harness.folder / name]
    return harness.start(name, [*argv, *args], environment(**OFFLINE))


def finish(running):
    """Wait for a launcher to succeed, and return all of its output."""
    assert running.wait(DEADLINE_S).code == 0, running.output()
    return running.output()


def await_pause(harness, name, running):
    """Return the pid of rank 1 and the controller's address."""
    paths = [harness.folder / name / f"paused{rank}" for rank in range(2)]
    wait_until("both ranks pause", lambda: all(map(os.path.exists, paths)) or running.process.poll(), DEADLINE_S)
    assert running.process.poll() is None, running.output()
    pid, address = paths[1].read_text().split()
    return int(pid), address


def kill_primary(harness, name, running):
    _, address = await_pause(harness, name, running)
    wait_until("the follower is ready", lambda: status(address)["servers"][0]["follower"] == "ready", DEADLINE_S)
    os.kill(status(address)["servers"][0]["pid"], signal.SIGKILL)
    (harness.folder / name / "go").touch()
