"""`psctl key`: generate the key file that all members of a cluster share."""

from __future__ import annotations

import typer

from ps.cli.common import report_errors
from ps.transport.key import make_key, read_key
from ps.web.auth import bearer_token


@report_errors("key")
def key(
    file: str = typer.Argument(
        ..., metavar="FILE", help="Key file to create, or with --token an existing key file.", show_default=False
    ),
    show_token: bool = typer.Option(
        False, "--token", help="Print the read-only bearer token that Prometheus needs to scrape metrics."
    ),
) -> int:
    """Generate a key file that secures a cluster.

    Copy FILE to every host and pass it to all commands with --key FILE or PS_KEY. Anyone who has it can join the
    cluster, submit and stop jobs, and read the parameters. The file is readable only by its owner. An existing file is
    never overwritten.
    """
    if show_token:
        print(bearer_token(read_key(file, "FILE")))
        return 0
    make_key(file)
    print(f"Created cluster key {file}. Copy it to every host (scp -p) and pass --key {file} to all commands.")
    return 0


def add_to(app: typer.Typer) -> None:
    """Register the `key` command."""
    app.command("key")(key)
