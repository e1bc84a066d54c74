"""`psctl run --env`: environment variables for a run's processes, on whichever host they run.

Values can be secrets. They travel only in environments and through the backend's stdin, and no message contains them.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping, MutableMapping, Sequence

from ps.errors import ConfigError
from ps.launch.engines.remote_process_proxy import FORWARDED_PREFIXES, VARIABLES

FLAG = "--env"
STORAGE_PREFIXES = ("AWS_", "GOOGLE_", "AZURE_")  # the controller, which runs in the launcher, needs these too
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_SECRET_NAME = re.compile(r"SECRET|TOKEN|PASSWORD|KEY$", re.IGNORECASE)


def export_variables(specs: Sequence[str], environ: MutableMapping[str, str], is_remote: bool) -> None:
    """Apply `--env NAME[=VALUE]` flags to the launcher's environment, from which its processes get them.

    In a remote run, most variables are set only on the hosts, since one such as PATH would break the launcher.

    Raises:
        ConfigError: A name is invalid, or has no value.
    """
    known = {**environ, **forwarded_variables(environ)}  # a batch job inherits the values of its submitter
    values = dict(_parse(spec, position, known) for position, spec in enumerate(specs, 1))
    environ.pop(VARIABLES, None)
    if is_remote and values:
        environ[VARIABLES] = json.dumps(values)
    shared = (*STORAGE_PREFIXES, *FORWARDED_PREFIXES)
    environ.update({name: value for name, value in values.items() if not is_remote or name.startswith(shared)})


def forwarded_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that `export_variables` has selected for the remote hosts."""
    variables: dict[str, str] = json.loads(environ.get(VARIABLES, "{}"))
    return variables


def without_values(flags: Sequence[str]) -> list[str]:
    """Return the flags of `psctl run` with each `--env NAME=VALUE` reduced to `--env NAME`."""
    reduced = []
    for previous, flag in zip(["", *flags], flags, strict=False):
        if previous == FLAG:
            reduced.append(flag.partition("=")[0])
        else:
            reduced.append("=".join(flag.split("=")[:2]) if flag.startswith(f"{FLAG}=") else flag)
    return reduced


def _parse(spec: str, position: int, known: Mapping[str, str]) -> tuple[str, str]:
    name, has_value, value = spec.partition("=")
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{FLAG}: expected NAME or NAME=VALUE, got an invalid name in {FLAG} number {position}")
    if name.startswith("PS_"):
        raise ConfigError(f"{FLAG}: {name}: PS_ variables are set by ps or forwarded anyway. Export it instead.")
    if not has_value and name not in known:  # without the name, which may be a value that the shell has substituted
        raise ConfigError(f"{FLAG}: The variable of {FLAG} number {position} is not set. Export it or give NAME=VALUE.")
    if has_value and _SECRET_NAME.search(name):
        print(
            f"ps: Other users can read the value of {name} in a command line or file. Export it and use {FLAG} {name}.",
            file=sys.stderr,
        )
    return name, value if has_value else known[name]
