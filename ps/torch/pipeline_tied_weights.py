"""Parameters, buffers and tables that several layers of a pipelined model share.

Stages do not synchronize with each other, so shared state must stay within one stage unless it is constant.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch

from ps.errors import ConfigError
from ps.torch.embedding import Embedding


@dataclass
class SharedState:
    """A tensor or table that occurs more than once in a model."""

    first_layer: int
    last_layer: int
    needs_one_stage: bool = False  # known to change in training, or not yet initialized
    uses: list[tuple[int, torch.nn.Module, str]] = field(default_factory=list)  # layer index, module, attribute

    def crosses(self, boundaries: Iterable[int]) -> bool:
        """Return whether starting a stage at any of these layer indices would separate the uses."""
        return any(self.first_layer < boundary <= self.last_layer for boundary in boundaries)

    def uses_in(self, layers: range) -> list[tuple[torch.nn.Module, str]]:
        """Return the module and attribute name of each use within `layers`."""
        return [(module, name) for layer, module, name in self.uses if layer in layers]

    @property
    def conflict(self) -> str:
        """The error message for a split that separates the uses."""
        _, module, name = self.uses[0]
        return (
            f"Layers {self.first_layer} and {self.last_layer} share {type(module).__name__}.{name}, which cannot be "
            "synchronized across pipeline stages. Put them in one stage with parts=, or give each layer its own copy."
        )


def find_shared_state(layers: Sequence[torch.nn.Module]) -> list[SharedState]:
    """Find every parameter, buffer and table that occurs more than once in `layers`."""
    states: dict[int, SharedState] = {}
    for index, layer in enumerate(layers):
        for module in layer.modules():
            for name, needs_one_stage in _state_attributes(module):
                state = states.setdefault(id(getattr(module, name)), SharedState(index, index))
                state.last_layer = index
                state.needs_one_stage |= needs_one_stage
                state.uses.append((index, module, name))
    return [state for state in states.values() if len(state.uses) > 1]


def _state_attributes(module: torch.nn.Module) -> Iterator[tuple[str, bool]]:
    """Yield the name of each of a module's own tensors and tables, and whether it must stay within one stage."""
    if isinstance(module, Embedding):
        yield "table", True
    for name, tensor in (*module._parameters.items(), *module._buffers.items()):
        if tensor is not None:
            yield name, tensor.requires_grad or tensor.is_meta or getattr(module, "track_running_stats", False)


class ConstantGuard:
    """A check that a buffer or frozen parameter shared with another stage, such as a mask, stays constant."""

    def __init__(self, module: torch.nn.Module, name: str, message: str) -> None:
        self._module, self._name, self._message = module, name, message

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Raise ConfigError if the block changes the buffer, or if the parameter has become trainable."""
        tensor = getattr(self._module, self._name)
        before = None if isinstance(tensor, torch.nn.Parameter) else tensor.clone()
        yield
        if tensor.requires_grad or (before is not None and not torch.equal(before, getattr(self._module, self._name))):
            raise ConfigError(self._message)
