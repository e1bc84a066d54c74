"""Restarts of a whole job: how many it gets, and the point from which each attempt continues."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from ps.config import RunConfig
from ps.controller.resume import resolve_resume
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import ConfigError
from ps.launch.job.terminal import write_line
from ps.launch.requeue import resolve_resume_once

if TYPE_CHECKING:
    from ps.launch.job.lifecycle import Job

ELASTIC_RESTARTS = 3  # default for a job with a range: restarts in a row without progress


def is_elastic(config: RunConfig) -> bool:
    """Return whether a job has a range of workers or servers."""
    return bool(config.workers_max or config.server_machines)


class RestartBudget:
    """The restarts of one worker or one job: `--max-restarts` in total, or by default a few in a row if elastic."""

    def __init__(self, max_restarts: int | None, config: RunConfig) -> None:
        self.limit = ELASTIC_RESTARTS * is_elastic(config) if max_restarts is None else max_restarts
        self._is_renewed = max_restarts is None
        self._used = 0

    def take(self, has_progressed: bool) -> str:
        """Use a restart and return a text such as "restart 1 of 3", or "" if none is left."""
        if has_progressed and self._is_renewed:
            self._used = 0
        if self._used >= self.limit:
            return ""
        self._used += 1
        return f"restart {self._used} of {self.limit}"


def select_start(
    requested: RunConfig, state: str | None, resume: str | None, *, may_recover: bool, records: bool = False
) -> tuple[RunConfig, WriteAheadLog | None, list[str]]:
    """Select what an attempt continues: the running job in the state file, a checkpoint, or nothing.

    Args:
        requested: The user's options. Their `resume` holds only for the job's first start.
        state: The path of the state file, if any.
        resume: The value of `resume` for a restart, or None for the first attempt of this launcher.
        may_recover: Whether the processes of the job in the state file can have outlived their controller.
        records: Whether the job is recorded for replay.

    Returns:
        The resolved configuration, the open state file, and notices for the user.

    Raises:
        ConfigError: The state file or the checkpoints cannot be used.
    """
    log = None if state is None else WriteAheadLog(Path(state), requested)
    notices = []
    if log is not None and not log.is_new:
        if may_recover and resume is None:
            return log.config, log, [f"Resuming the job from {state}. Servers and workers reconnect automatically."]
        notices, resume = [f"The processes of the job in {state} have ended. Starting them again."], resume or "auto"
    try:
        if resume is None:  # a scheduler may still have restarted the launcher
            config, found = resolve_resume_once(requested, records)
        else:
            config, found = resolve_resume(requested.model_copy(update={"resume": resume}), records)
    except (ConfigError, OSError) as error:
        if log is not None:
            log.close()
        if isinstance(error, ConfigError):
            raise
        raise ConfigError(f"--checkpoint-dir: Cannot read the checkpoints: {error}") from None
    if log is not None and not log.is_new:
        log.remove()
        log = WriteAheadLog(log.path, requested)
    return config, log, [*notices, *found]


def run_with_restarts(run_attempt: Callable[[str | None], tuple[int, Job | None]]) -> int:
    """Run a job until it ends for good, and return the last exit code.

    Args:
        run_attempt: Runs one attempt, with the `resume` of `select_start`. Returns its exit code and the ended job, or
            None if it could not start.
    """
    resume, budget = None, None
    while True:
        code, job = run_attempt(resume)
        if job is None or not job.may_restart:
            return code
        budget = budget or RestartBudget(job.options.max_restarts, job.config)
        if not (reason := job.free_restart or budget.take(job.monitor.has_checkpoint)):
            return code
        resume = "auto" if job.monitor.has_checkpoint or job.is_recovered else job.config.resume
        origin = "the beginning" if resume == "never" else "the last checkpoint"
        message = f"Restarting all processes{'' if job.script_resumes else f' from {origin}'} ({reason})."
        write_line(sys.stderr, f"ps: {message}")
        if job.plan.dashboard is not None:
            job.plan.dashboard.state.add_event(message)
