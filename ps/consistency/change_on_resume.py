"""Comparing two consistency models, for a job that resumes under another one."""

from __future__ import annotations

from ps.consistency.base import Consistency, Gather


def is_lockstep(model: Consistency) -> bool:
    """Return whether all workers take part in every round, so that they share a clock."""
    decision = model.commit(1)
    return isinstance(decision, Gather) and decision.by == "clock"


def have_same_updates(old: Consistency, new: Consistency) -> bool:
    """Return whether both push the same quantity: gradients, pseudo-gradients or elastic differences.

    Otherwise the server optimizer has another role, and its state, learning rates and all residuals are meaningless.
    """
    return len({(model.cadence.carries, model.cadence.elastic is None) for model in (old, new)}) == 1


def have_same_rounds(old: Consistency, new: Consistency) -> bool:
    """Return whether workers exchange at the same clocks, and slice versions count the same thing."""
    return _rounds(old) == _rounds(new)


def _rounds(model: Consistency) -> tuple[object, ...]:
    decision, cadence = model.commit(1), model.cadence
    commits = (decision.by, decision.clocks) if isinstance(decision, Gather) else None
    return commits, cadence.push_every, cadence.fragments
