"""The SSH backend, for hosts that allow non-interactive login."""

from __future__ import annotations

import shlex

from ps.launch.engines.base import THERE, Asked, listed, words

# Never prompt, since there is no terminal, and detect a dead host within 20 s.
OPTIONS = ("BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=5", "ServerAliveCountMax=4", "LogLevel=ERROR")


class Ssh:
    """A backend that starts processes with `ssh`, passing `--engine-args` such as `-p 2222` through to it."""

    def __init__(self, request: Asked) -> None:
        self.hosts, self._args = listed(request.hosts), words(request.args)

    def command(self, host: str) -> list[str]:
        options = [arg for option in OPTIONS for arg in ("-o", option)]
        return ["ssh", "-T", *options, *self._args, host, shlex.join(THERE)]

    def close(self) -> None:
        """Do nothing, since this backend holds no resources."""
