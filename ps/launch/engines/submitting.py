"""The cases of `psctl run --on` that start no processes directly: `--dry-run` and Slurm batch submission."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from ps.launch.engines import kubernetes, ray, slurm, spark
from ps.launch.engines.base import Asked, host_of
from ps.launch.engines.placement import engine_of
from ps.launch.options import RunOptions

DRY_RUN = "--dry-run"
PLANNED = {
    "kubernetes": kubernetes.planned,
    "ray": ray.planned,
    "spark": spark.planned,
}  # these backends have no per-host command to print


def submitted(options: RunOptions, argv: Sequence[str], dry_run: bool) -> int | None:
    """Print the launch plan or submit a Slurm batch job, if either applies.

    `argv` holds the arguments after `psctl run`.

    Returns:
        The exit code, or None if the caller should launch the run itself.

    Raises:
        ConfigError: An option is invalid or the submission failed.
    """
    config, _ = options.check()
    if options.on == "slurm" and slurm.JOB not in os.environ:
        log = f"{options.log_dir}/slurm-%j.log"
        script_args_start = len(argv) - len(options.args)
        batch_argv = [arg for index, arg in enumerate(argv) if arg != DRY_RUN or index >= script_args_start]
        name, resumes = f"ps-{Path(options.script).stem}", config.checkpoint_dir is not None
        script = slurm.script_of(batch_argv, name, config.workers, options.engine_args, log, resumes)
        if not dry_run:
            return slurm.submit(script, log)
        print(script, end="")
        return 0
    if not dry_run:
        return None
    if options.on in PLANNED:
        print(PLANNED[options.on](Asked(options.hosts, options.engine_args, config.workers)))
        return 0
    engine = engine_of(options, config.workers)
    for kind, count in (("server", config.servers * config.replicas), ("worker", config.workers)):
        for number in range(count):
            host = host_of(engine, number)
            print(f"{kind} {number} on {host}: {shlex.join(engine.command(host))}")
    return 0
