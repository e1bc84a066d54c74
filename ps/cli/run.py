"""`psctl run`: flag definitions, including one generated flag per `RunConfig` field."""

from __future__ import annotations

import inspect
import math
import os
import sys
from typing import Any

import typer

from ps.cli.common import ScriptCommand, make_parameter, report_errors, with_parameters
from ps.cli.flags import (
    config_file_option,
    http_option,
    key_option,
    log_to_option,
    merge_config_file,
    text_option,
    validate_http,
)
from ps.cli.help_sections import SectionedCommand
from ps.config import FLAG_OPTIONS, RunConfig
from ps.errors import ConfigError
from ps.launch.config_file import RunFile, flag_names
from ps.launch.engines.forwarded_variables import export_variables
from ps.launch.job.restarts import ELASTIC_RESTARTS
from ps.launch.options import LOG_DIR, RunOptions, locate_errors
from ps.launch.run import run_cluster
from ps.transport.key import key_in

# Help text per RunConfig field. Types, ranges and defaults come from RunConfig itself.
CONFIG_HELP = {
    "servers": "Number of servers, each holding one shard of the parameters, or colocated for one per worker.",
    "workers": "Number of worker processes that run the training script.",
    "parts": "Number of pipeline-parallel stages. Each group of N consecutive workers holds one copy of the model.",
    "consistency": "Consistency model, such as bsp, ssp:staleness=3 or async.",
    "optimizer": "Server-side optimizer, such as sgd:lr=0.1, momentum:lr=0.1,decay=0.9 or adagrad:lr=0.1.",
    "schedule": "Learning-rate schedule, as a function of the clock (training step).",
    "slice_elements": "Elements per parameter slice. Smaller slices spread parameters more evenly across servers.",
    "clip_norm": "Clip each worker's gradient to this global norm.",
    "clip_value": "Clip each gradient element to this magnitude, on the server.",
    "max_skipped_steps": "Fail the job when a worker has skipped this many steps in a row because of NaN or Inf. With "
    "0, it never fails.",
    "compression": "Codec for gradients and, where safe, for pulled parameters, such as onebit, int8, fp16 or "
    "topk:ratio=0.01.",
    "push_compression": "Codec for pushed gradients. [default: same as --compression]",
    "pull_compression": "Codec for pulled parameters. [default: same as --compression, where safe]",
    "factors": "Where to send factored gradients of linear layers: to the server, or also to the other workers, which "
    "then compute the updated weights locally.",
    "on_worker_loss": "Whether to wait for a lost worker to return, or drop it and continue. --max-restarts changes "
    "the default to wait.",
    "epoch_share": "Fraction of workers that must finish a data epoch before it ends for all workers.",
    "seed": "Random seed for the run.",
    "compute_s": "Emulate this many seconds of compute per step by sleeping.",
    "stragglers": "Emulate slow workers, for example with transient:chance=0.05,factor=8, persistent:factor=4 or "
    "speeds:of=1/1/2/4.",
    "timeout_s": "Timeout in seconds for an unresponsive server or controller. A longer wait for a live worker logs "
    "its rank.",
    "resend_s": "Seconds before an unanswered message is queried, and resent if lost. Backs off exponentially.",
    "lease_s": "Seconds without progress after which a worker is declared lost.",
    "restart_s": "With --on-worker-loss wait, seconds that a lost worker has to return before the job fails.",
    "inflight_clocks": "Maximum number of clocks for which a worker may have unacknowledged pushes.",
    "replicas": "Replicas per shard, 1 or 2. With 2, the run survives a server failure and uses twice as many servers.",
    "server_lease_s": "With --replicas 2, seconds without a heartbeat after which a server is replaced.",
    "checkpoint_dir": "Checkpoint location: a directory shared by all hosts, or an s3://, gs:// or az:// URL.",
    "checkpoint_every": "Checkpoint interval, such as 30s, 10min, 2h or 500clocks. [default: 10min]",
    "checkpoint_keep": "Number of recent checkpoints to keep. The last healthy one is never deleted.",
    "resume": "Whether to resume from the newest checkpoint: auto (if one exists), never, or must (fail without one). "
    "A number selects a specific checkpoint.",
    "transport": "Transport for large arrays: auto uses shared memory within a host, fabric adds RDMA between hosts, "
    "and zmq uses only sockets.",
    "trace": "Record the most recent timing spans of each worker and server for psctl trace.",
}

# for fields whose metavar does not follow from their type
METAVARS = {
    "servers": "N|colocated",
    "factors": "server|workers",
    "on_worker_loss": "wait|drop",
    "transport": "auto|fabric|zmq",
    "clip_norm": "X",
    "clip_value": "X",
    "seed": "N",
    "checkpoint_dir": "URL",
    "checkpoint_every": "TIME|CLOCKS",
    "resume": "auto|never|must|N",
}
TYPE_METAVARS: dict[Any, str] = {int: "N", float: "X", bool: "BOOL"}

RUN_HELP = """Run SCRIPT on a cluster of local or remote processes.

Starts a controller, servers and workers on this machine, or on other hosts with --on. Each worker runs SCRIPT, which
must call ps.connect(). Arguments after SCRIPT are passed to the script.

If a process fails, its traceback is printed last and its exit code is returned. Ctrl-C stops the run, after saving the
parameters if --save is set. A second Ctrl-C stops it immediately.

\b
Examples:
  psctl run --servers 2 --workers 4 train.py --epochs 3
  psctl run --workers 4 --consistency ssp:staleness=3 --optimizer adagrad:lr=0.1 \\
      --stop-when 'val_acc>=0.97' --save model.safetensors train.py
"""


class RunCommand(ScriptCommand, SectionedCommand):
    """A command that takes a script with arguments and groups its flags in `--help`."""


def config_options() -> list[inspect.Parameter]:
    """Return one flag per `RunConfig` field. Values stay strings, so that `RunConfig` does all validation."""
    options = []
    for name in FLAG_OPTIONS:
        info = RunConfig.model_fields[name]
        default = info.default
        default_note = "" if default is None or default == math.inf else f" [default: {str(default).lower()}]"
        flags = flag_names(name)
        metavar = METAVARS.get(name) or TYPE_METAVARS.get(info.annotation, "SPEC")
        option = typer.Option(
            None, *flags, help=f"{CONFIG_HELP[name]}{default_note}", metavar=metavar, show_default=False
        )
        options.append(make_parameter(name, str | None, option))
    return options


def stop_rule_options() -> list[inspect.Parameter]:
    """Return the flags that define stop rules."""
    patience = (
        "Stop after N logged values of metric NAME without improvement. Lower is better if NAME contains 'loss' or "
        "'err'; otherwise higher is better."
    )
    return [
        text_option(
            "stop_after",
            "GOAL",
            "Stop after a limit such as 5000clocks, 600s or 10epochs (the script must log `epoch`).",
        ),
        text_option("stop_when", "TEST", "Stop when a logged metric meets a condition, such as 'val_acc>=0.97'."),
        text_option("patience", "NAME:N", patience),
    ]


def evaluator_option() -> inspect.Parameter:
    """Return the `--evaluator` flag."""
    text = "Evaluation script to run during training as a read-only client. Workers never wait for it."
    return text_option("evaluator", "FILE", text)


def restarts_option(text: str) -> inspect.Parameter:
    """Return the `--max-restarts` flag with the help text `text`."""
    text += f" [default: 0, or with a range, {ELASTIC_RESTARTS} in a row without progress]"
    return make_parameter("max_restarts", int | None, typer.Option(None, metavar="N", help=text, show_default=False))


def run_options() -> list[inspect.Parameter]:
    """Return the launcher's own flags and the SCRIPT and ARGS arguments."""
    env = "Set a variable for all servers and workers. Repeatable. Give only NAME to forward a secret from this shell."
    return [
        text_option("save", "FILE", "Save the final parameters to this safetensors file."),
        text_option("record", "DIR", "Record all server updates in this new directory for psctl replay."),
        *stop_rule_options(),
        evaluator_option(),
        restarts_option(
            "Maximum restarts per crashed worker. Also limits how often the whole run restarts from a checkpoint after "
            "a server crash."
        ),
        text_option(
            "state",
            "FILE",
            "Record the running job in this file, which prevents a second launch. After a crash of the launcher, the "
            "same command resumes from the newest checkpoint, whatever --resume says.",
        ),
        text_option("on", "ENGINE", "Launch on remote hosts through ssh, slurm, mpi, kubernetes, ray or spark."),
        text_option(
            "hosts",
            "H1,H2|FILE",
            "Hosts for --on ssh or mpi: a comma-separated list, or a file with one host per line.",
        ),
        text_option(
            "engine_args", "FLAGS", "Extra flags for the --on backend, in quotes, such as '-p gpu --gres=gpu:1'."
        ),
        make_parameter(
            "env", list[str], typer.Option(None, "--env", metavar="NAME[=VALUE]", help=env, show_default=False)
        ),
        make_parameter(
            "dry_run", bool, typer.Option(False, "--dry-run", help="With --on, print what would be launched and exit.")
        ),
        make_parameter(
            "page",
            bool | None,
            typer.Option(None, *flag_names("page"), help="Open the live dashboard in a browser.", show_default=False),
        ),
        http_option("Serve the dashboard and Prometheus metrics at this address"),
        text_option("log_dir", "DIR", f"Directory in which each run creates its log directory. [default: {LOG_DIR}]"),
        log_to_option(),
        make_parameter(
            "quiet", bool, typer.Option(False, "--quiet", help="Do not print progress. Script output is still shown.")
        ),
        make_parameter("module", bool, typer.Option(False, "-m", help="Run SCRIPT as a module, like python -m.")),
        make_parameter(
            "script", str, typer.Argument(..., metavar="SCRIPT", help="Python training script.", show_default=False)
        ),
        make_parameter(
            "args", list[str], typer.Argument(None, metavar="ARGS", help="Arguments for SCRIPT.", show_default=False)
        ),
    ]


@report_errors("run")
def run(**flags: Any) -> int:
    """Launch the run that the flags describe, and return its exit code."""
    dry_run = flags.pop("dry_run")
    return launch(read_options(flags), dry_run)


def read_options(flags: dict[str, Any]) -> RunOptions:
    """Build the run options from the flags and the config file, and export the variables of `--env`."""
    options, locations = merge_config_file(flags, RunFile)
    config = {name: options.pop(name) for name in RunConfig.model_fields if name in options}
    args = tuple(flags.pop("args") or ())
    export_variables(options.pop("env", ()), os.environ, is_remote=options.get("on") is not None)
    if options.get("http") is not None:
        with locate_errors(locations):
            validate_http(options["http"], None, key_in(options.get("key")))
    return RunOptions(args=args, config=config, locations=locations, **options, **flags)


def launch(options: RunOptions, dry_run: bool) -> int:
    """Run a job, submit it to a scheduler or print its plan, and return the exit code."""
    if options.on is None:
        for flag, value in (("--hosts", options.hosts), ("--engine-args", options.engine_args), ("--dry-run", dry_run)):
            if value:
                raise ConfigError(f"{flag}: This option requires --on ENGINE.")
    else:
        from ps.launch.engines.dry_run_and_sbatch import dry_run_or_submit  # imported lazily: local runs do not need it

        if (code := dry_run_or_submit(options, sys.argv[2:], dry_run)) is not None:
            return code
    return run_cluster(options)


def add_to(app: typer.Typer) -> None:
    """Register the `run` command with a signature generated from the fields of `RunConfig`."""
    command = with_parameters(run, [key_option(), config_file_option(), *config_options(), *run_options()])
    # Stop parsing flags at SCRIPT; the remaining arguments belong to the script.
    app.command("run", cls=RunCommand, help=RUN_HELP, context_settings={"allow_interspersed_args": False})(command)
