"""What a worker's samplers learn about the script's loop. It is replicated, so a new process knows it at once."""

from __future__ import annotations

from dataclasses import dataclass
from weakref import WeakKeyDictionary

from ps.client.client import Client
from ps.client.state_entry import StateEntry
from ps.torch.loop_position import LoopPosition


@dataclass
class SamplerRole:
    """How the loop uses one sampler.

    Attributes:
        early_end: The epoch and batch number at which the script last broke out of an epoch.
        is_secondary: Each step takes a batch from another sampler first, which therefore defines the epochs.
    """

    early_end: list[int] | None = None
    is_secondary: bool = False


class SamplerGroup:
    """The state that all samplers of one worker share."""

    def __init__(self) -> None:
        self.position = LoopPosition()
        self._roles: dict[str, SamplerRole] = {}
        self._leader = (-1, "")  # a clock, and the sampler that handed out its first batch

    def role(self, client: Client, name: str) -> SamplerRole:
        """Return a sampler's role, which the first call restores."""
        if name not in self._roles:
            attributes = vars(self._roles.setdefault(name, SamplerRole()))
            entry = StateEntry(attributes.copy, attributes.update, moves_behind=True, replicated=True)
            client._register_entry(f"ps.torch.sampler.{name}", entry)
        return self._roles[name]

    def on_batch(self, name: str, clock: int) -> None:
        """Note that a sampler hands out a batch after the script's setup has ended."""
        if self._leader[0] != clock:
            self._leader = clock, name
        self._roles[name].is_secondary = self._leader[1] != name


_GROUPS: WeakKeyDictionary[Client, SamplerGroup] = WeakKeyDictionary()


def sampler_group(client: Client) -> SamplerGroup:
    """Return the sampler group of the worker that owns `client`."""
    return _GROUPS.setdefault(client, SamplerGroup())
