"""The SSH backend, for hosts that allow non-interactive login."""

from __future__ import annotations

import shlex

from ps.launch.engines.base import REMOTE_EXEC_COMMAND, BackendRequest, parse_hosts, split_engine_args

# Never prompt, since there is no terminal, and detect a dead host within 35 s. An unanswered keepalive, sent after 5 s,
# is retransmitted by TCP 13 s and 26 s later, so an earlier deadline would often end a session after a cut of 15 s.
OPTIONS = ("BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=5", "ServerAliveCountMax=6", "LogLevel=ERROR")


class Ssh:
    """A backend that starts processes with `ssh`, passing `--engine-args` such as `-p 2222` through to it."""

    def __init__(self, request: BackendRequest) -> None:
        self.hosts, self._args = parse_hosts(request.hosts), split_engine_args(request.args)

    def command(self, host: str) -> list[str]:
        options = [arg for option in OPTIONS for arg in ("-o", option)]
        # ssh uses the first value that it gets for an option, so the user's flags go first.
        return ["ssh", "-T", *self._args, *options, host, shlex.join(REMOTE_EXEC_COMMAND)]

    def close(self) -> None:
        """Do nothing, since this backend holds no resources."""
