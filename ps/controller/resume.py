"""Resuming a job: selecting a checkpoint, checking the settings against it, and restoring the controller."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.config.auto_compression import Decision, with_selected_codec
from ps.config.onebit_migration import unrotated, unrotated_parameter
from ps.controller.core.controller import Controller
from ps.controller.core.registration_conflicts import RequestedParameters
from ps.controller.resume_changes import check_changes, describe_changes, resumed_optimizer
from ps.errors import ConfigError
from ps.messages import Spec


def resolve_resume(config: RunConfig, records: bool = False) -> tuple[RunConfig, list[str]]:
    """Select the checkpoint to resume from.

    Args:
        records: Whether the run is recorded for replay, which is only possible from its start.

    Returns:
        The configuration with `resume` set to a checkpoint number or "never", and notices to show the user.

    Raises:
        ConfigError: A required checkpoint is missing or corrupt, or it is incompatible with the configuration.
        OSError: The checkpoint directory cannot be read.
    """
    if (location := config.checkpoint_dir) is None:
        return config, []
    if ":/" not in location:
        location = str(Path(location).absolute())  # scripts may change their working directory
        config = config.model_copy(update={"checkpoint_dir": location})
    if config.resume == "never":
        return config, []
    series, notices = CheckpointSeries(CheckpointStore(location, timeout_s=config.timeout_s)), list[str]()
    abandoned: list[str] = []
    if config.resume.isdecimal():
        manifest: Manifest | None = series.open(int(config.resume))
        assert manifest is not None
        if problems := series.verify(manifest):
            raise ConfigError(
                f"resume: The checkpoint is corrupt ({problems[0]}). Choose another or use --resume auto."
            )
    else:
        manifest, notices = series.newest()
        abandoned = series.describe_abandoned(manifest, "--resume")
        if manifest is not None and (exact := _exact_alternative(series, manifest)) is not None:
            notices.append(
                f"Skipping checkpoint {manifest.number} (clock {manifest.clock}), which a script error may have left "
                f"in the middle of a step. To continue from it anyway, use --resume {manifest.number}."
            )
            manifest = exact
    if manifest is None:
        if config.resume == "must" or notices:  # never silently start over when checkpoints exist
            problem = [*notices, *abandoned, f"none found in {location}"][0]
            raise ConfigError(f"resume: No usable checkpoint ({problem}). Use --resume never to start over.")
        notice = f"No checkpoint to resume in {location}. Starting from the beginning."
        return config.model_copy(update={"resume": "never"}), [*abandoned, notice]
    check_changes(config, manifest)
    if records:
        raise ConfigError(
            f"record: Cannot record a run that resumes from checkpoint {manifest.number}. Disable recording, or use "
            "--resume never to start over."
        )
    notices += abandoned
    notices.append(f"Resuming from checkpoint {manifest.number} in {config.checkpoint_dir} (clock {manifest.clock}).")
    notices += _describe_ending(manifest) + describe_changes(config, manifest)
    return config.model_copy(update={"resume": str(manifest.number)}), notices


def afresh_if_finished(options: dict[str, Any]) -> dict[str, Any]:
    """Return run options that start over if their job has finished, unless they choose a checkpoint themselves."""
    if options.get("checkpoint_dir") is None or "resume" in options:
        return options
    manifest, _ = CheckpointSeries(CheckpointStore(options["checkpoint_dir"])).newest()
    return options | {"resume": "never"} if manifest is not None and _has_finished(manifest) else options


def _has_finished(manifest: Manifest) -> bool:
    """Return whether a checkpoint was written because all workers of its job had finished."""
    return bool(manifest.job.get("ending", {}).get("cause") == "finished")


def _exact_alternative(series: CheckpointSeries, manifest: Manifest) -> Manifest | None:
    """Return the checkpoint before one that a script error has left inexact, if that is intact and exact."""
    ending = manifest.job.get("ending")
    if ending is None or ending["cause"] != "error" or ending["is_exact"]:
        return None
    try:
        previous = series.open(ending["previous"])
    except ConfigError:
        return None
    is_exact = previous.job.get("ending", {}).get("is_exact", True)
    return previous if is_exact and not series.verify(previous) else None


def _describe_ending(manifest: Manifest) -> list[str]:
    """Return the notices about a checkpoint that was written without live workers."""
    notices = []
    if _has_finished(manifest):
        notices.append(
            "This job has finished. It trains further only if the script asks for more, such as more epochs."
        )
    states = manifest.job.get("ending", {}).get("inexact_states", {})
    if missing := [rank for rank, clock in states.items() if clock is None]:
        notices.append(f"The checkpoint has no state of worker {', '.join(missing)}, which ended without saving any.")
    for rank, clock in states.items():
        if clock is not None and clock < manifest.clocks[int(rank)]:
            notices.append(f"The state of worker {rank} is from clock {clock}, the newest at which it was saved.")
        elif clock is not None:
            notices.append(
                f"The state of worker {rank} was saved when the job failed, possibly in the middle of a step."
            )
    return notices


def _restore_registration(
    config: RunConfig, saved: RequestedParameters, resolved: tuple[Spec, ...], decision: Decision
) -> tuple[RequestedParameters, tuple[Spec, ...], Decision]:
    """Return a saved `register` call. Its codecs are fixed, but the run may add `rotate=false` to `onebit`."""
    specs = tuple(
        unrotated_parameter(spec, config.apply_rules(spec.name, spec.to_parameter().options)) for spec in saved.specs
    )
    if not decision.spec:
        return saved._replace(specs=specs), specs, decision
    if config.compression and config.compression == unrotated(decision.spec):
        decision = decision._replace(spec=config.compression)
    resolved = tuple(
        unrotated_parameter(final, with_selected_codec(config, spec.to_parameter().options, decision.spec))
        for spec, final in zip(specs, resolved, strict=True)
    )
    return saved._replace(specs=specs), resolved, decision


def restore_controller(controller: Controller, config: RunConfig, manifest: Manifest) -> None:
    """Restore a checkpoint's registrations, epoch and worker clocks."""
    registrations, optimizer = [], resumed_optimizer(config, manifest)
    for parameters, registration in zip(manifest.parameters, manifest.job["batches"], strict=True):
        resolved = tuple(map(Spec.from_parameter, parameters))
        requested = tuple(Spec(**spec | {"shape": tuple(spec["shape"])}) for spec in registration["asked"]) or resolved
        request = RequestedParameters(requested, manifest.optimizer if optimizer.saved else "")
        decision = Decision(registration["spec"], registration["why"])
        registrations.append(_restore_registration(config, request, resolved, decision))
    controller.registry.resume(registrations, f"as in checkpoint {manifest.number}", optimizer)
    if [item.pieces for item in controller.registry.keyspace.slices] != [item.pieces for item in manifest.slices]:
        raise ConfigError(
            f"resume: These codecs change which parameters share a slice in checkpoint {manifest.number}. Add "
            "rotate=false to every use of onebit, or to none."
        )
    controller.epochs.ended = manifest.job["epoch_ended"]
    min_clock = min(manifest.clocks.values(), default=manifest.clock)
    for rank, member in controller.members.items():
        member.clock = manifest.clocks.get(rank, min_clock)
