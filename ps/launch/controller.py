"""Entry point of `psctl controller`: a controller for servers and workers that are started separately."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace

from ps.config import RunConfig
from ps.control.addresses import is_wildcard
from ps.controller.rpc.service import ControlServer
from ps.launch.dashboard.routes import serve_dashboard
from ps.launch.job.lifecycle import Job, JobPlan
from ps.launch.job.restarts import run_with_restarts
from ps.launch.job.standalone import StandaloneJob
from ps.launch.options import ControllerOptions
from ps.launch.sinks import Sink
from ps.launch.stop_rules import StopRule

Attempt = tuple[RunConfig, list[StopRule], Mapping[str, Sink], ControllerOptions]


def run_controller(
    config: RunConfig,
    rules: list[StopRule],
    sinks: Mapping[str, Sink],
    options: ControllerOptions,
    reopen: Callable[[str], Attempt] | None = None,
) -> int:
    """Run a controller until its job ends. Must be called in the main thread, because it handles signals.

    Args:
        reopen: Returns the first four arguments for a restart, given its value of `resume`. Without it, the job does
            not restart.

    Returns:
        The exit code: 0 on success, or 1 if the job failed.

    Raises:
        ConfigError: The port is unavailable, or the state file belongs to another run.
    """
    port = options.port

    def run_attempt(resume: str | None) -> tuple[int, Job | None]:
        nonlocal port
        attempt = (config, rules, sinks, options) if resume is None or reopen is None else reopen(resume)
        code, job = _run_attempt(JobPlan(*attempt[:3], options.key, dashboard), replace(attempt[3], port=port))
        port = int(job.control.address.rpartition(":")[2])  # where restarted servers and workers look for it
        return code, None if reopen is None else job

    with serve_dashboard(options.http, options.key) as dashboard:
        return run_with_restarts(run_attempt)


def _run_attempt(plan: JobPlan, options: ControllerOptions) -> tuple[int, Job]:
    recovered = None if options.state is None or options.state.is_new else options.state
    control = ControlServer(
        plan.config,
        host=options.host,
        port=options.port or (0 if recovered is None else recovered.port),
        job=None if recovered is None else recovered.job,
        hold=options.save is not None or options.evaluator is not None,
        accepts_jobs=True,
        key=options.key,
        log=options.state,
        http="" if plan.dashboard is None else plan.dashboard.address,
    )
    with closing(control):
        try:
            address = control.start()
            if is_wildcard(options.host):
                address = f"{'[::1]' if '[' in address else '127.0.0.1'}:{address.rpartition(':')[2]}"
            job = StandaloneJob(options, plan, control)
            job.is_recovered = recovered is not None
            return job.run(address), job
        except BaseException:
            if options.state is not None:  # a controller bug must not stop a job that can be resumed
                control.detach()
            raise
