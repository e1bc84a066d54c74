"""`--env` gives variables to a run's processes, and never shows their values."""

import json
import os
from unittest import mock

import pytest
import typer
from typer.testing import CliRunner

from ps.cli import run
from ps.errors import ConfigError
from ps.launch.engines import remote_process_proxy
from ps.launch.engines.dry_run_and_sbatch import dry_run_or_submit
from ps.launch.engines.forwarded_variables import export_variables, forwarded_variables
from ps.launch.options import RunOptions


def test_local_run_sets_the_variables():
    environ = {"A": "1"}
    export_variables(["A", "B=x=y", "C="], environ, is_remote=False)
    assert environ == {"A": "1", "B": "x=y", "C": ""}


def test_remote_run_changes_only_storage_settings_in_the_launcher(monkeypatch):
    environ = {"PATH": "/local", "MY_TOKEN": "hunter2", "UNLISTED": "1"}
    export_variables(["PATH=/remote", "MY_TOKEN", "AWS_REGION=x", "PYTHONPATH=/lib"], environ, is_remote=True)
    assert (environ["PATH"], environ["AWS_REGION"]) == ("/local", "x")
    environ["PYTHONPATH"] += ":/script"  # as the launcher does for a server
    calls = []
    monkeypatch.setattr(remote_process_proxy, "run", lambda *args: calls.append(args) or (0, []))
    with mock.patch.dict(os.environ, environ, clear=True):
        remote_process_proxy.main(["ssh", "h1", "---", "train.py"])
    [(command, request)] = calls
    expected = {"PATH": "/remote", "MY_TOKEN": "hunter2", "AWS_REGION": "x", "PYTHONPATH": "/lib:/script"}
    assert command == ["ssh", "h1"] and json.loads(request)["env"] == expected


@pytest.mark.parametrize("spec", ["hunter2", "a/hunter2", "=hunter2", "A B=hunter2", "PS_RANK=hunter2"])
def test_errors_do_not_repeat_what_may_be_a_secret(spec):
    with pytest.raises(ConfigError, match=r"^--env: ") as error:
        export_variables(["A=1", spec], {}, is_remote=True)
    assert "hunter2" not in str(error.value)


def test_batch_script_has_names_and_the_job_inherits_values(tmp_path, capsys):
    (script := tmp_path / "train.py").touch()
    argv = ["--env", "MY_TOKEN=hunter2", "--env=B=hunter2=", "--dry-run", str(script), "--env", "own=argument"]
    with mock.patch.dict(os.environ, {}, clear=True):
        export_variables(["MY_TOKEN=hunter2", "B=hunter2="], os.environ, is_remote=True)
        dry_run_or_submit(RunOptions(str(script), tuple(argv[-2:]), on="slurm"), argv, dry_run=True)
        in_job = dict(os.environ)
    out, err = capsys.readouterr()
    assert f"run --env MY_TOKEN --env=B {script} --env own=argument\n" in out and "hunter2" not in out + err
    assert "Export it and use --env MY_TOKEN." in err and "MY_TOKEN, B" in err
    export_variables(["MY_TOKEN", "B"], in_job, is_remote=True)
    assert forwarded_variables(in_job) == {"MY_TOKEN": "hunter2", "B": "hunter2="}


@pytest.mark.parametrize(("flags", "expected"), [([], {"A": "1", "B": "2"}), (["--env", "C=3"], {"C": "3"})])
def test_config_file_sets_variables_unless_the_flag_is_given(tmp_path, flags, expected):
    (tmp_path / "run.toml").write_text('env = ["A=1", "B"]\non = "ssh"\nhosts = "h1"\n')
    (tmp_path / "train.py").touch()
    run.add_to(app := typer.Typer())
    with mock.patch.dict(os.environ, B="2"):
        args = ["--config", str(tmp_path / "run.toml"), "--dry-run", *flags, str(tmp_path / "train.py")]
        result = CliRunner().invoke(app, args)
        assert result.exit_code == 0 and forwarded_variables(os.environ) == expected, result.output
