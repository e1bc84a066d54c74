"""The options that differ between a checkpoint and the run that resumes it: refusing some, and describing the rest."""

from __future__ import annotations

from ps.checkpoint.manifest import Manifest
from ps.config import RunConfig
from ps.consistency.change_on_resume import have_same_updates, is_lockstep
from ps.controller.core.optimizer_change_on_resume import ResumedOptimizer
from ps.errors import ConfigError

STORAGE_OPTIONS = {"checkpoint_dir": None, "checkpoint_every": None, "resume": "never"}  # never compared


def saved_config(manifest: Manifest) -> RunConfig:
    """Return the options of the run that wrote a checkpoint."""
    return RunConfig.check({**manifest.config, **STORAGE_OPTIONS}, allow_divergent=True)


def resumed_optimizer(config: RunConfig, manifest: Manifest) -> ResumedOptimizer:
    """Return the optimizer whose state the servers restore, if any, and the one that the run defaults to."""
    saved, model = saved_config(manifest), config.model()
    old = manifest.optimizer_spec
    return ResumedOptimizer(old if have_same_updates(saved.model(), model) else "", config.optimizer or model.OPTIMIZER)


def check_changes(config: RunConfig, manifest: Manifest) -> None:
    """Raise ConfigError if the run cannot continue from the checkpoint without losing or repeating updates."""
    saved, reference = saved_config(manifest), f"as in checkpoint {manifest.number} of {config.checkpoint_dir}"
    if saved.parts != config.parts:
        raise ConfigError(
            f"parts: expected {saved.parts} {reference}, got {config.parts}. Restore that setting, or export the "
            "parameters with psctl checkpoints --export and start a new job from that file."
        )
    if obstacle := _model_obstacle(saved, config, manifest):
        raise ConfigError(
            f"consistency: expected {saved.consistency} {reference}, got {config.consistency}. {obstacle}"
        )
    resumed_optimizer(config, manifest).resolve(config.optimizer or manifest.optimizer, reference)


def _model_obstacle(saved: RunConfig, config: RunConfig, manifest: Manifest) -> str:
    """Return why the consistency model cannot change in this way and what to do instead, or an empty string."""
    old, new, clocks = saved.model(), config.model(), manifest.clocks
    if old.cadence.fragments > 1 and new.cadence.carries != "delta":
        return (
            "The checkpoint holds local steps that only a model with local steps can deliver. Resume with fragments=1 "
            "first, and switch after its next checkpoint."
        )
    if manifest.has_unsent_steps and new.cadence.carries != "delta":
        return (
            "The job stopped in mid-round, so the checkpoint holds local steps that only a model with local steps can "
            "deliver. Resume with the old setting first, and switch after its next checkpoint."
        )
    is_aligned = len(set(clocks.values())) == 1 and len(clocks) >= saved.workers
    if is_lockstep(new) and not (is_lockstep(old) or is_aligned):
        return (
            "That needs all workers at one clock, and the checkpoint has them at different ones. Keep the setting, or "
            "use a model without a common clock, such as ssp:staleness=0, quorum or async_local."
        )
    if not have_same_updates(old, new) and any(p.buckets for batch in manifest.parameters for p in batch):
        return "Embedding tables do not support local steps. Use bsp, ssp, async or quorum."
    return ""


def describe_changes(config: RunConfig, manifest: Manifest) -> list[str]:
    """Return one notice for each option that has changed since the checkpoint."""
    saved = saved_config(manifest)
    old, new = (source.model_dump(exclude=set(STORAGE_OPTIONS), exclude_none=True) for source in (saved, config))
    notices = [
        f"Changed on resume: {name}: {old.get(name, 'none')} -> {new.get(name, 'none')}"
        for name in RunConfig.model_fields
        if old.get(name) != new.get(name)
    ]
    if not have_same_updates(saved.model(), config.model()):
        notices.append(
            "The servers now receive another kind of update. Training continues from their parameters, with fresh "
            "optimizer state, learning rates and compression residuals."
        )
    return notices
