"""What `psctl run --on ENGINE` does before any process starts: shows what would be, or hands the run to a queue."""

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
}  # in words, as there is no command to show


def submitted(options: RunOptions, words: Sequence[str], dry_run: bool) -> int | None:
    """The exit code where nothing is left to do here; None: the run starts from this process.

    words: those behind `psctl run`. Raises: ConfigError.
    """
    config, _ = options.check()
    if options.on == "slurm" and slurm.JOB not in os.environ:
        log = f"{options.log_dir}/slurm-%j.log"
        own = len(words) - len(options.args)  # what follows is the script's
        again = [word for place, word in enumerate(words) if word != DRY_RUN or place >= own]
        name, resumes = f"ps-{Path(options.script).stem}", config.checkpoint_dir is not None
        script = slurm.script_of(again, name, config.workers, options.engine_args, log, resumes)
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
