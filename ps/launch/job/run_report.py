"""The first and last lines that `psctl run` prints, and its exit code."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ps.launch.job.exit_status import Failure, describe_missed_faults, exited_cleanly
from ps.launch.job.lifecycle import Job
from ps.launch.job.terminal import write_line
from ps.launch.options import RunOptions, ignored_variables
from ps.launch.process.supervisor import ProcessExit
from ps.types import server_peer

RELATIVE_IMPORT_ERROR = "attempted relative import with no known parent package"  # text of Python's ImportError
BANNER_OPTIONS = ("compression", "push_compression", "pull_compression", "stragglers")  # shown at startup if set


def announce_run(job: Job, options: RunOptions) -> None:
    """Print the job's size and settings, and how to see its status."""
    config, view, address, key = job.config, job.view, job.env["PS_CONTROLLER"], job.plan.key
    fields = [f"{n} {role}{'s' * (n > 1)}" for n, role in ((config.servers, "server"), (config.workers, "worker"))]
    if config.workers_max > config.workers:
        fields[1] = f"{config.workers} to {config.workers_max} workers"
    fields += [f"{config.parts} pipeline stages"] * (config.parts > 1) + [config.consistency, config.optimizer_in_words]
    fields += [f"{name} {value}" for name in BANNER_OPTIONS if (value := getattr(config, name)) is not None]
    logs = "" if job.log_dir is None else f"; logs in {job.log_dir}"
    if not options.quiet:
        view.note(", ".join(fields) + logs + ("" if options.record is None else f"; recording in {options.record}"))
    for variable in ignored_variables(os.environ):
        view.note(f"{variable} is ignored. Pass --{variable[3:].lower().replace('_', '-')} to psctl run instead.")
    if options.on is None or options.key is not None:  # a key generated for --on is not the user's
        key_flags = [] if key is None else ["--key", key.path]
        view.info(f"To see the job's status, run: {shlex.join(['psctl', 'status', address, *key_flags])}")
    else:
        view.info(f"The controller is at {address}. To use psctl status, start the job with --key.")
    # a key generated for --on does not protect the dashboard
    if (dashboard := job.plan.dashboard) is not None and dashboard.key is not None:
        status_command = shlex.join(["psctl", "status", address, "--dashboard", "--key", dashboard.key.path])
        view.info(f"To get a new dashboard link, run: {status_command}")


def report_run(job: Job, options: RunOptions, missed_faults: Sequence[str], restarts: Mapping[int, int]) -> int:
    """Print the run's outcome, followed by any traceback, and return the exit code."""
    monitor, view, failure = job.monitor, job.view, _blame_server(job, job.final_failure())
    monitor.interrupted = bool(job.supervisor.signals)
    outcome = monitor.poll()
    reason = failure.reason if failure is not None else outcome[0] if outcome is not None else "all workers exited"
    lost = None if failure is None else failure.lost_peer(monitor.workers)
    if missed_faults:
        reason = describe_missed_faults(len(options.faults), missed_faults, monitor.clocks, reason)
        failure, lost = Failure(reason, None if failure is None else failure.exit), None
    code = 0 if failure is None else failure.code
    if monitor.interrupted:
        failure, lost, code, reason = None, None, 128 + job.supervisor.signals[0], f"interrupted{_describe_save(job)}"
    seconds, headline = monitor.seconds, reason.partition("\n")[0]
    processes = resource_usage(job.supervisor.exits) if options.on is None else {}  # unknown for remote processes
    counts = {str(rank): count for rank, count in restarts.items()}
    monitor.end(reason=reason, exit_code=code, lost=lost, restarts=counts, processes=processes)
    view.close()
    if (evaluator := job.exits.get("evaluator")) is not None and not options.quiet:
        view.note(f"The evaluator used {evaluator.cpu_s:.1f} s of CPU time during the {seconds:.1f} s run.")
    if failure is not None:
        view.note(f"failed after {seconds:.1f} s: {headline}{'' if 'save' in job.exits else _describe_save(job)}")
        output_tail = failure.format_output()
        if any(RELATIVE_IMPORT_ERROR in line for line in output_tail):
            view.note(f"The script uses relative imports. Run it as a module: psctl run ... -m {options.module_name}")
        write_line(sys.stderr, "\n".join(output_tail))
    elif code or not options.quiet:
        view.note(f"ended after {seconds:.1f} s: {headline}")
    return code


def _blame_server(job: Job, failure: Failure | None) -> Failure | None:
    """Return `failure` with the exit of the server that caused it, or a new one if a server did not exit cleanly."""
    unclean = [exit for name, exit in job.exits.items() if name.startswith("server") and not exited_cleanly(exit)]
    if failure is None:
        return next((Failure(f"{exit.name} did not shut down cleanly", exit) for exit in unclean), None)
    if failure.exit is not None or failure.culprit not in [*map(server_peer, range(job.config.servers))]:
        return failure
    # The controller noticed the loss first. In a pool of servers, a process's number is not that of its shard.
    return replace(failure, exit=min(reversed(unclean), key=lambda exit: exit.requested, default=None))


def _describe_save(job: Job) -> str:
    """Return a message suffix that states whether `--save` succeeded, or "" if it was not requested."""
    path, exit = job.options.save, job.exits.get("save")
    if path is None:
        return ""
    if exit is not None and exit.code == 0:
        return f"; parameters saved to {path}"
    return f"; nothing was saved to {path}" + (f": {exit.tail[-1]}" if exit is not None and exit.tail else "")


def resource_usage(exits: Iterable[ProcessExit]) -> dict[str, dict[str, float]]:
    """Return total CPU seconds and peak memory per process name, across restarts."""
    usage: dict[str, dict[str, float]] = {}
    for exit in exits:
        previous = usage.get(exit.name, {"cpu_s": 0.0, "peak_mb": 0.0})
        cpu_s, peak_mb = previous["cpu_s"] + exit.cpu_s, max(previous["peak_mb"], exit.peak_mb)
        usage[exit.name] = {"cpu_s": round(cpu_s, 3), "peak_mb": round(peak_mb, 1)}
    return usage
