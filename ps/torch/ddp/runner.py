"""The worker process of `psctl torchrun`. Its arguments are RESTART RESTARTS_MAX PUBLISHES [-m] SCRIPT ARGS.

It joins the job, sets torchrun's variables, redirects `torch.distributed` to `ps`, and runs the script. PUBLISHES is 0
if nothing will read the model after the script has ended, and otherwise 1.
"""

from __future__ import annotations

import logging
import os
import runpy
import socket
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist

import ps
from ps.client.client import Client
from ps.client.exit_state import is_clean_exit
from ps.errors import StoppedError
from ps.torch.ddp.group import worker_group
from ps.torch.ddp.library_patches import REFUSALS, WITHOUT_LOCKSTEP, patch_on_import
from ps.torch.ddp.module import DistributedDataParallel
from ps.torch.ddp.process_group import init_process_group, refuse

log = logging.getLogger("ps")


def torchrun_variables(rank: int, hosts: Sequence[str]) -> dict[str, str]:
    """Return the variables that torchrun sets, given the host name of each rank."""
    nodes, host = list(dict.fromkeys(hosts)), hosts[rank]
    numbers = {
        "RANK": rank,
        "WORLD_SIZE": len(hosts),
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": len(hosts),
        "LOCAL_RANK": hosts[:rank].count(host),
        "LOCAL_WORLD_SIZE": hosts.count(host),
        "GROUP_RANK": nodes.index(host),
        "GROUP_WORLD_SIZE": len(nodes),
    }
    # Frameworks read the master's address, but nothing connects to it.
    texts = {"ROLE_NAME": "default", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    return texts | {name: str(number) for name, number in numbers.items()}


def install(client: Client) -> None:
    """Make this process look to a script like one that torchrun has started. This is a collective call."""
    group, allows_loss = worker_group(client), client.config.on_worker_loss == "drop"
    hosts = group.gather_bytes("start-up", socket.gethostname().encode())
    os.environ.update(torchrun_variables(client.rank, [host.decode() for host in hosts.values()]))
    torch_new_group = dist.new_group

    def init(*args: Any, **kwargs: Any) -> None:
        init_process_group(client, allow_worker_loss=allows_loss)

    def new_group(ranks: Sequence[int] | None = None, *args: Any, **kwargs: Any) -> Any:
        if ranks is not None and set(ranks) != set(range(group.size)):
            refuse("A process group of only some workers", "Use the default group.")
        return torch_new_group()

    def monitored_barrier(*args: Any, **kwargs: Any) -> None:
        group.barrier()

    for module in (dist, dist.distributed_c10d):
        vars(module).update(init_process_group=init, new_group=new_group, monitored_barrier=monitored_barrier)
    for module in (torch.nn.parallel, torch.nn.parallel.distributed):
        vars(module).update(DistributedDataParallel=DistributedDataParallel)
    patch_on_import(REFUSALS if group.averages_gradients else REFUSALS | WITHOUT_LOCKSTEP)


def run_script(argv: list[str]) -> None:
    """Run a script, or after `-m` a module, as the main program. It remains `__main__` until the process exits."""
    is_module, path = argv[0] == "-m", os.path.abspath(argv[0])
    sys.argv = argv[is_module:]
    sys.path.insert(0, os.getcwd() if is_module else os.path.dirname(os.path.realpath(path)))
    module = sys.modules["__main__"] = ModuleType("__main__")
    if is_module:
        runpy._run_module_as_main(sys.argv[0])  # type: ignore[attr-defined]
    else:
        module.__file__ = path
        exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(module))


def main() -> None:
    """Run the script. Unless it fails, the client closes at exit, after the script's threads and exit handlers."""
    restart, restarts_max, publishes, *argv = sys.argv[1:]
    os.environ.update(TORCHELASTIC_RESTART_COUNT=restart, TORCHELASTIC_MAX_RESTARTS=restarts_max)
    os.environ.update(TORCHELASTIC_RUN_ID=os.environ["PS_JOB"], TORCHELASTIC_USE_AGENT_STORE="False")
    client = ps.connect()
    client._sharing.publishes_model = publishes == "1"
    try:
        install(client)
        run_script(argv)
    except BaseException as error:
        is_stop = isinstance(error, StoppedError) and not (client._worker.stopped and client._worker.stopped.failed)
        if not (is_stop or is_clean_exit(error)):
            client.close("".join(traceback.format_exception(error)))
            raise
    else:
        if not (client._worker.registrar.count or client.rank):
            log.warning(
                "The script has not created a DistributedDataParallel, so ps has exchanged no gradients. Processes "
                "that it starts itself, as with torch.multiprocessing.spawn, do not use ps."
            )
    worker_group(client).before_collective()


if __name__ == "__main__":
    main()
