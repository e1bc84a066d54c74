"""The exceptions of `ps`, grouped by remedy: fix the input, fix the peer, or retry.

Violated internal invariants use `assert` instead.
"""

from __future__ import annotations


class Error(Exception):
    """The base class of all `ps` exceptions."""


class ConfigError(Error, ValueError):
    """An argument, option or file is invalid, or the script uses the API incorrectly.

    The message names the problem and how to fix it.
    """


class PeerError(Error):
    """A peer violated the protocol, for example with an invalid message or an outdated epoch.

    The message names the peer and the violation.
    """


class FrameError(PeerError):
    """Bytes received from a peer are not a valid message or frame."""


class OutboxFull(Error):
    """The send queue to a peer is full, so the send must be retried later."""


class DeadlineError(Error, TimeoutError):
    """A wait timed out. The message names the missing peer and the time since its last message."""


class DivergenceError(Error):
    """A worker skipped too many steps in a row because of NaN or Inf. The message names the checkpoint to resume."""


class StoppedError(Error):
    """The job was ended by `stop(reason)`, a failed peer or cluster shutdown. The message includes the reason."""
