"""`psctl key`: makes the one file that the members of a cluster share."""

from __future__ import annotations

import typer

from ps.cli.common import one_line
from ps.transport.key import make_key, read_key
from ps.web.auth import token


@one_line("key")
def key(
    file: str = typer.Argument(..., metavar="FILE", help="A new file; with --token an old one.", show_default=False),
    show_token: bool = typer.Option(
        False, "--token", help="Print what lets Prometheus read the cluster's metrics, and nothing else."
    ),
) -> int:
    """Make a cluster's key: copy FILE to every host, and give it to all commands as --key FILE, or in PS_KEY.

    Anyone with the file may join the cluster, submit jobs, stop them and read the values. Only you may read the
    file; it is never overwritten.
    """
    if show_token:
        print(token(read_key(file, "FILE")))
        return 0
    make_key(file)
    print(f"{file}: the key of a cluster. Copy it to every host (scp -p), and give all commands --key {file}")
    return 0


def add_to(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("key")(key)
