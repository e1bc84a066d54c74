"""Selection of a run's push and pull codecs."""

from __future__ import annotations

from ps.compression.slice_codecs import Codecs
from ps.config.conflict_features import AUTO as AUTO
from ps.config.conflict_features import PER_CLOCK_OPTIMIZER, PULL_CODEC, PUSH_CODEC, Settings
from ps.config.conflicts import check_conflicts, find_conflict
from ps.consistency import Consistency
from ps.errors import ConfigError
from ps.optim import Optimizer


def chosen(
    both: str | None,
    push: str | None,
    pull: str | None,
    rule: Optimizer,
    model: Consistency,
    *,
    allow_divergent: bool = False,
) -> Codecs:
    """Resolve the three compression options to one codec per direction.

    Args:
        both: Codec for each direction that has none of its own. Pulls stay uncompressed if it is unsafe for them. None
            selects the codec that the optimizer implies.
        push: Codec for pushes.
        pull: Codec for pulls.
        rule: The server optimizer.
        model: The consistency model.
        allow_divergent: Accept codecs that work but are known not to converge.

    Raises:
        ConfigError: A codec conflicts with the optimizer or the consistency model.
    """
    for name, spec in (("push_compression", push), ("pull_compression", pull)):
        if spec == AUTO:
            raise ConfigError(
                f"{name}: expected a codec, got 'auto'. Use --compression auto, which sets both directions."
            )
    both = rule.IMPLIES.format(**vars(rule)) if both is None else both
    settings = Settings(model=model, optimizer=rule, push=push or both, pull=pull or both)
    check_conflicts({PER_CLOCK_OPTIMIZER: True}, settings)
    check_conflicts(
        {PUSH_CODEC: True}, settings, prefix=None if push else "compression", allow_divergent=allow_divergent
    )
    if pull:
        check_conflicts({PULL_CODEC: True}, settings, allow_divergent=allow_divergent)
    elif find_conflict({PULL_CODEC: True}, settings):
        return Codecs(settings.push)
    return Codecs(settings.push, settings.pull)


def wrong_push(spec: str, rule: Optimizer, model: Consistency) -> str | None:
    """Return why the codec cannot compress pushes with this optimizer and consistency model, or None if it can."""
    return find_conflict({PUSH_CODEC: True}, Settings(model=model, optimizer=rule, push=spec), prefix="") or None


def wrong_pull(spec: str, rule: Optimizer) -> str | None:
    """Return why the codec cannot compress pulls with this optimizer, or None if it can."""
    return find_conflict({PULL_CODEC: True}, Settings(optimizer=rule, pull=spec), prefix="") or None
