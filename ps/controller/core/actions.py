"""Actions that the controller core returns for its runtime to perform."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ps.types import PeerId


@dataclass(frozen=True, slots=True)
class ControlSend:
    """An instruction to send a message to a peer."""

    to: PeerId
    body: Any
