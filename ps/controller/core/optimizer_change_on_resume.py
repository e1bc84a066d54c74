"""Changing the server optimizer of a resumed job: its hyperparameters may change, but not the kind of its state."""

from __future__ import annotations

from typing import NamedTuple

from ps.errors import ConfigError
from ps.optim import optimizer


class ResumedOptimizer(NamedTuple):
    """What a script may request in its first `register` call after a resume.

    Attributes:
        saved: The optimizer whose state the servers restored, or empty if they start without any.
        default: The optimizer of the run, which applies if the script requests none.
    """

    saved: str
    default: str

    def resolve(self, requested: str, reference: str) -> str:
        """Return the spec that the servers must use. `reference` is a phrase that names the checkpoint.

        Raises:
            ConfigError: That optimizer cannot continue from the saved state.
        """
        spec = requested or self.default
        if self.saved and _kind(spec) != _kind(self.saved):
            name = self.saved.partition(":")[0]
            raise ConfigError(
                f"optimizer: expected {name} {reference}, got {spec.partition(':')[0]}. The saved optimizer state "
                f"belongs to {self.saved}; keep {name}, with any hyperparameters. To train these parameters with "
                "another optimizer, export them with psctl checkpoints --export and start a new job from that file."
            )
        return spec


def _kind(spec: str) -> tuple[type, tuple[str, ...]]:
    rule = optimizer(spec)
    return type(rule), rule.state
