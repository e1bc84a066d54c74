"""Handling of `--dry-run` and Slurm batch submission, for which `psctl run --on` starts no processes itself."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from ps.launch.engines import kubernetes, ray, slurm, spark
from ps.launch.engines.base import BackendRequest, assign_host
from ps.launch.engines.forwarded_variables import forwarded_variables, without_values
from ps.launch.engines.placement import contiguous_host, create_backend
from ps.launch.options import RunOptions

DRY_RUN = "--dry-run"
# these backends have no per-host command to print
PLAN_FORMATTERS = {
    "kubernetes": kubernetes.describe_plan,
    "ray": ray.describe_plan,
    "spark": spark.describe_plan,
}


def dry_run_or_submit(options: RunOptions, argv: Sequence[str], dry_run: bool) -> int | None:
    """Print the launch plan or submit a Slurm batch job, if either applies.

    `argv` holds the arguments after `psctl run`.

    Returns:
        The exit code, or None if the caller should launch the run itself.

    Raises:
        ConfigError: An option is invalid or the submission failed.
    """
    config, _ = options.check()
    if dry_run and (names := forwarded_variables(os.environ)):
        print(f"ps: Variables for the hosts (values not shown): {', '.join(names)}", file=sys.stderr)
    if options.on == "slurm" and slurm.JOB_ID_VARIABLE not in os.environ:
        log = f"{options.log_dir}/slurm-%j.log"
        script_args_start = len(argv) - len(options.args)
        # The job inherits the values of --env through its environment.
        flags = without_values([arg for arg in argv[:script_args_start] if arg != DRY_RUN])
        batch_argv = [*flags, *argv[script_args_start:]]
        name, resumes = f"ps-{Path(options.script).stem}", config.checkpoint_dir is not None
        script = slurm.build_batch_script(
            batch_argv, name, config.workers, options.engine_args, log, resumes, options.subcommand
        )
        if not dry_run:
            return slurm.submit(script, log)
        print(script, end="")
        return 0
    if not dry_run:
        return None
    if options.on in PLAN_FORMATTERS:
        print(PLAN_FORMATTERS[options.on](BackendRequest(options.hosts, options.engine_args, config.workers)))
        return 0
    engine = create_backend(options, config.workers)
    for kind, count in (("server", config.servers * config.replicas), ("worker", config.workers)):
        for number in range(count):
            is_contiguous = options.is_torchrun and kind == "worker"
            host = contiguous_host(engine.hosts, number, count) if is_contiguous else assign_host(engine, number)
            print(f"{kind} {number} on {host}: {shlex.join(engine.command(host))}")
    return 0
