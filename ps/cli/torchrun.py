"""`psctl torchrun`: `psctl run` with torchrun's flags, for scripts that were written for `DistributedDataParallel`."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec
from typing import Any

import typer

from ps.cli import run
from ps.cli.common import make_parameter, report_errors, with_parameters
from ps.cli.flags import config_file_option, key_option
from ps.config.conflicts import check_drop_in
from ps.errors import ConfigError
from ps.launch.options import RunOptions

HELP = """Run a script that was written for torchrun and DistributedDataParallel, without changing it.

Takes the flags of psctl run and the common flags of torchrun. Run it once, on one machine; --on starts the workers on
the others. Under bsp, the default, the script gets the same gradients as with DDP. Any optimizer works under any
consistency model.

\b
Examples:
  psctl torchrun --nproc-per-node 4 train.py
  psctl torchrun --on ssh --hosts a,b --consistency local:every=50 --compression int8 train.py
"""
# They configure torchrun's rendezvous and agent, which ps replaces. They are accepted so that a command can be pasted.
IGNORED_FLAGS = (
    "rdzv-backend", "rdzv-endpoint", "rdzv-id", "rdzv-conf", "master-addr", "master-port", "local-addr",
    "monitor-interval", "start-method", "role", "tee", "redirects",
)  # fmt: skip
# The flags of `psctl run` that never apply.
OMITTED = ("parts", "factors", "epoch_share", "module", "max_restarts")
COUNT_ACCELERATORS = "import torch; print(torch.accelerator.device_count())"


def _option(name: str, metavar: str = "X", text: str = "") -> inspect.Parameter:
    """Build a flag that has both of torchrun's spellings. It is hidden if it has no help text."""
    flags = dict.fromkeys([f"--{name}", f"--{name.replace('-', '_')}"])
    option = typer.Option(None, *flags, metavar=metavar, help=text, hidden=not text, show_default=False)
    return make_parameter(name.replace("-", "_"), str | None, option)


def torchrun_options() -> list[inspect.Parameter]:
    """Return the flags that come from torchrun."""
    restarts = (
        "Restart all processes up to N times after any of them fails. The script resumes from its own checkpoint."
    )
    return [
        _option(
            "nproc-per-node", "N|gpu|cpu|auto", "Workers on each host, or one per accelerator or core. [default: 1]"
        ),
        _option("nnodes", "N", "Number of hosts, which requires --on. [default: the number of --hosts, or 1]"),
        _option("node-rank"),
        *map(_option, IGNORED_FLAGS),
        make_parameter("standalone", bool, typer.Option(False, "--standalone", hidden=True)),
        make_parameter(
            "max_restarts",
            int | None,
            typer.Option(None, "--max-restarts", "--max_restarts", metavar="N", help=restarts, show_default=False),
        ),
        make_parameter("module", bool, typer.Option(False, "-m", "--module", help="Run SCRIPT as a module.")),
    ]


def _count(flag: str, text: str) -> int:
    low, _, high = text.partition(":")
    if high not in ("", low):
        raise ConfigError(f"{flag}: The size of a DDP job is fixed. For an elastic one, use DistributedOptimizer.")
    if not low.isdecimal() or not int(low):
        raise ConfigError(f"{flag}: expected a number >= 1, got {text!r}")
    return int(low)


def _workers_per_host(text: str, is_remote: bool) -> int:
    if text not in ("auto", "cpu", "gpu", "xpu"):
        return _count("--nproc-per-node", text)
    if is_remote:
        raise ConfigError(f"--nproc-per-node: With --on, expected a number, got {text!r}")
    command = [sys.executable, "-P", "-c", COUNT_ACCELERATORS]
    output = "" if text == "cpu" else subprocess.run(command, capture_output=True, text=True, timeout=120).stdout
    accelerators = int(output) if output.strip().isdecimal() else 0
    if not accelerators and text in ("gpu", "xpu"):
        raise ConfigError(f"--nproc-per-node {text}: PyTorch finds no accelerator on this machine. Give a number.")
    return accelerators or os.cpu_count() or 1


def _count_workers(options: RunOptions, per_host: str | None, nodes: str | None) -> int:
    """Return the number of workers that `--workers`, or else torchrun's flags, ask for."""
    if "workers" in options.config:
        if per_host or nodes:
            raise ConfigError("--workers: Give either this option, or --nproc-per-node and --nnodes.")
        return _count("--workers", str(options.config["workers"]))
    hosts = 1
    if options.on is not None and options.hosts is not None:
        from ps.launch.engines.base import parse_hosts  # imported lazily: local runs do not need it

        hosts = len(set(parse_hosts(options.hosts)))
    count = hosts if nodes is None else _count("--nnodes", nodes)
    if count > 1 and options.on is None:
        raise ConfigError(
            "--nnodes: Run this command once, with --on ssh --hosts or another backend, not on each host."
        )
    if count != hosts and options.hosts is not None:
        raise ConfigError(f"--nnodes: expected the number of --hosts, {hosts}, got {count}")
    return count * _workers_per_host(per_host or "1", options.on is not None)


@report_errors("torchrun")
def torchrun(**flags: Any) -> int:
    """Translate torchrun's flags, launch the run and return its exit code."""
    if flags.pop("node_rank") not in (None, "0"):
        raise ConfigError("--node-rank: Run this command once, with --on ssh --hosts or another backend.")
    for name in ("standalone", *IGNORED_FLAGS):
        del flags[name.replace("-", "_")]
    per_host, nodes, dry_run = flags.pop("nproc_per_node"), flags.pop("nnodes"), flags.pop("dry_run")
    options = run.read_options(flags)
    if options.on is None and not (find_spec("torch") and find_spec("xxhash")):
        raise ConfigError("PyTorch or xxhash is not installed. Install ps with its torch extra.")
    workers = _count_workers(options, per_host, nodes)
    config = {"on_worker_loss": "wait", **options.config, "workers": workers}
    options = replace(options, config=config, is_torchrun=True)
    checked, _ = options.check()
    check_drop_in(checked.settings())
    if options.max_restarts and checked.rule().state and checked.checkpoint_dir is None:
        raise ConfigError(
            "--max-restarts: Add --checkpoint-dir, so that the server optimizer's state survives a restart."
        )
    if workers > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")  # as torchrun does; the number of threads affects rounding
    return run.launch(options, dry_run)


def add_to(app: typer.Typer) -> None:
    """Register the `torchrun` command."""
    inherited = [key_option(), config_file_option(), *run.config_options(), *run.run_options()]
    parameters = [*torchrun_options(), *(parameter for parameter in inherited if parameter.name not in OMITTED)]
    settings = {"allow_interspersed_args": False}
    app.command("torchrun", cls=run.RunCommand, help=HELP, context_settings=settings)(
        with_parameters(torchrun, parameters)
    )
