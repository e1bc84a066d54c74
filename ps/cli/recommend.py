"""`psctl recommend`: predict the fastest settings for a script on a given number of hosts."""

from __future__ import annotations

import typer

from ps.cli.common import ScriptCommand, report_errors
from ps.errors import ConfigError
from ps.experiments.config_file import Link
from ps.launch.options import check_script
from ps.predict.fit_cost_model import measure, observe_empty_workload
from ps.predict.recommend import COMPRESSIONS, advise, check_servers, format_advice, loopback_mbit

RATE_HELP = "Link bandwidth per host in Mbit/s. [default: the measured loopback bandwidth]"
SERVERS_HELP = "Server layouts to compare: colocated (one per worker), or a number N (on the first N hosts)."
HOSTS_HELP = "Number of hosts, with one worker each."
OPTIMIZER_HELP = "Server-side optimizer, such as sgd:lr=0.1. [default: the script's optimizer]"


@report_errors("recommend")
def recommend(
    script: str = typer.Argument(..., metavar="SCRIPT", help="Python training script.", show_default=False),
    args: list[str] = typer.Argument(None, metavar="ARGS", help="Arguments for SCRIPT.", show_default=False),
    hosts: int = typer.Option(..., metavar="N", min=2, max=64, help=HOSTS_HELP, show_default=False),
    rate_mbit: float | None = typer.Option(None, metavar="R", help=RATE_HELP, show_default=False),
    delay_ms: float = typer.Option(0.0, metavar="D", min=0.0, help="One-way latency between hosts in milliseconds."),
    servers: str = typer.Option("colocated,1", metavar="S,...", help=SERVERS_HELP),
    optimizer: str | None = typer.Option(None, metavar="SPEC", help=OPTIMIZER_HELP, show_default=False),
) -> int:
    """Recommend the fastest settings for a script and cluster.

    Profiles SCRIPT for up to a minute, simulates several settings on N hosts and prints the three fastest. The
    prediction covers time per step, not the number of steps needed to converge. Flags must come before SCRIPT.
    """
    if rate_mbit is not None and not 0 < rate_mbit < float("inf"):
        raise ConfigError(f"--rate-mbit: expected a finite number > 0, got {rate_mbit}")
    check_script("SCRIPT", script)
    check_servers(servers.split(","), hosts)
    link = Link(rate_mbit=loopback_mbit() if rate_mbit is None else rate_mbit, delay_ms=delay_ms)
    script_args, overrides, baseline = (
        args or [],
        {} if optimizer is None else {"optimizer": optimizer},
        observe_empty_workload(),
    )
    profiles = {
        codec: measure(script, script_args, {**overrides, "compression": codec}, baseline, with_check=codec == "none")
        for codec in COMPRESSIONS
    }
    rate_source = "measured on loopback" if rate_mbit is None else "as given"
    print(f"{hosts} hosts, {link.rate_mbit:,.0f} Mbit/s ({rate_source}), {delay_ms:g} ms one way")
    advice = advise(profiles, hosts, link, servers.split(","), optimizer)
    print(*format_advice(advice, hosts, [script, *script_args], optimizer), sep="\n")
    return 0


def add_to(app: typer.Typer) -> None:
    """Register the `recommend` command. Arguments after SCRIPT are passed to the script."""
    app.command("recommend", cls=ScriptCommand, context_settings={"allow_interspersed_args": False})(recommend)
