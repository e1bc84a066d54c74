"""The Slurm backend's batch script, node list and job monitoring, with canned replies from Slurm's tools."""

from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from ps.errors import ConfigError
from ps.launch.engines import slurm
from ps.launch.engines.base import BackendRequest


def test_job_survives_node_failure_unless_the_user_objects():
    lines = slurm.build_batch_script(["train.py"], "ps", 2, "--no-kill=off", "log", resumes=False).splitlines()
    assert lines.index("#SBATCH --no-kill") < lines.index("#SBATCH --no-kill=off")


@pytest.mark.parametrize(
    ("name", "args", "log"),
    [("ps", "--comment 'a\nb'", "log"), ("ps", "'-Ja\rb'", "log"), ("a\nb", "", "log"), ("ps", "", "a\nb")],
)
def test_line_break_in_directive_is_refused(name, args, log):
    with pytest.raises(ConfigError, match="cannot contain a line break"):
        slurm.build_batch_script(["train.py"], name, 2, args, log, resumes=False)


@pytest.mark.parametrize(
    ("tasks", "hosts"), [("4,1(x2)", "a b c a a a"), ("2(x3)", "a b c a b c"), ("", "a b c"), ("1", "a b c")]
)
def test_nodes_get_processes_in_proportion_to_their_tasks(monkeypatch, tasks, hosts):
    monkeypatch.setenv("SLURM_TASKS_PER_NODE", tasks)
    monkeypatch.setattr(slurm, "_run_command", lambda *command: "a\nb\nc\n")
    assert slurm.Slurm(BackendRequest(None, None, 6)).hosts == hosts.split()


def watch(monkeypatch, tmp_path, runs_s, accounting):
    """Follow a job that is purged after `runs_s` of virtual time. Return the exit code and the times of the queries."""
    clock, queries = SimpleNamespace(now=0.0), []
    clock.monotonic, clock.sleep = lambda: clock.now, lambda seconds: setattr(clock, "now", clock.now + seconds)

    def run(command, **options):
        if command[0] == "sacct":
            if accounting is None:
                raise FileNotFoundError
            return CompletedProcess(command, 0, accounting, "")
        queries.append(clock.now)
        if clock.now < runs_s:
            return CompletedProcess(command, 0, "JobId=7 JobState=RUNNING Reason=None ExitCode=0:0", "")
        return CompletedProcess(command, 1, "", "slurm_load_jobs error: Invalid job id specified")

    monkeypatch.setattr(slurm, "time", clock)
    monkeypatch.setattr(slurm, "subprocess", SimpleNamespace(run=run))
    return slurm._stream_output("7", tmp_path / "log"), queries


@pytest.mark.parametrize(
    ("accounting", "code"),
    [("COMPLETED|0:0\n", 0), ("FAILED|3:0\n", 3), ("CANCELLED by 7|0:15\n", 143), ("", 1), (None, 1)],
)
def test_purged_job_succeeds_only_if_accounting_says_so(monkeypatch, tmp_path, capsys, accounting, code):
    assert watch(monkeypatch, tmp_path, 3, accounting)[0] == code
    assert ("no longer knows its exit code" in capsys.readouterr().err) == (not accounting)


def test_long_job_is_queried_rarely(monkeypatch, tmp_path):
    _, queries = watch(monkeypatch, tmp_path, 3600, "COMPLETED|0:0\n")
    assert len(queries) < 180 and queries[-1] <= 3630
