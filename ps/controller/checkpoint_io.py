"""The controller's checkpoint I/O: writing manifests, selecting a checkpoint to resume, and restoring from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

from ps.checkpoint.manifest import VERSION, Manifest, SliceLocation
from ps.checkpoint.numbered_checkpoints import CheckpointSeries, shard_file, worker_file
from ps.checkpoint.process_files import CheckpointFile
from ps.checkpoint.state_encoding import read_state
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.config.auto_compression import Decision, with_selected_codec
from ps.config.every import every
from ps.config.onebit_migration import unrotated, unrotated_parameter
from ps.consistency import Gather
from ps.controller.core.checkpoint import CheckpointAttempt, CheckpointCoordinator
from ps.controller.core.controller import Controller
from ps.controller.core.registration import RegistrationState
from ps.controller.core.registration_conflicts import RequestedParameters
from ps.errors import ConfigError
from ps.intervals import Spans, union
from ps.messages import Spec

CHECKPOINTS_KEPT = 3  # number of checkpoints to retain
LEASE_STATE_PREFIX = "ps.data."  # prefix of the worker state entries that record progress on leased datasets


class BackgroundFinalizer:
    """A thread that writes manifests and prunes checkpoints, so that slow storage does not block the controller."""

    def __init__(self) -> None:
        self._thread: Thread | None = None

    def start(self, finalize: Callable[[], None]) -> None:
        """Run `finalize` in the background. The controller finalizes one checkpoint at a time."""
        thread = Thread(target=finalize, name="ps manifest")
        thread.start()
        self._thread = thread

    def join(self, timeout_s: float) -> None:
        """Wait until the most recent checkpoint is finalized."""
        if self._thread is not None:
            self._thread.join(timeout_s)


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
    series, notices = CheckpointSeries(CheckpointStore(location)), list[str]()
    if config.resume.isdecimal():
        manifest: Manifest | None = series.open(int(config.resume))
        assert manifest is not None
        if problems := series.verify(manifest):
            raise ConfigError(
                f"resume: The checkpoint is corrupt ({problems[0]}). Choose another or use --resume auto."
            )
    else:
        manifest, notices = series.newest()
    if manifest is None:
        if config.resume == "must" or notices:  # never silently start over when checkpoints exist
            problem = notices[0] if notices else f"none found in {config.checkpoint_dir}"
            raise ConfigError(f"resume: No usable checkpoint ({problem}). Use --resume never to start over.")
        return config.model_copy(update={"resume": "never"}), []
    _check_compatible(config, manifest)
    if records:
        raise ConfigError(
            f"record: Cannot record a run that resumes from checkpoint {manifest.number}. Disable recording, or use "
            "--resume never to start over."
        )
    notices.append(f"Resuming from checkpoint {manifest.number} in {config.checkpoint_dir} (clock {manifest.clock}).")
    return config.model_copy(update={"resume": str(manifest.number)}), notices


def _check_compatible(config: RunConfig, manifest: Manifest) -> None:
    """Raise ConfigError if the consistency model, stage count or optimizer type differs from the checkpoint's.

    Learning rates and the numbers of workers and servers may change.
    """
    saved = RunConfig.check(
        {**manifest.config, "checkpoint_dir": None, "checkpoint_every": None, "resume": "never"}, allow_divergent=True
    )
    optimizer_types = [(source.optimizer or "").partition(":")[0] for source in (saved, config)]
    fixed_options = [(name, getattr(saved, name), getattr(config, name)) for name in ("consistency", "parts")]
    for name, old, new in (*fixed_options, ("optimizer", *optimizer_types)):
        if old != new:
            raise ConfigError(
                f"{name}: expected {old or 'none'} as in checkpoint {manifest.number} of {config.checkpoint_dir}, got "
                f"{new or 'none'}. Restore that setting, or use --resume never to start over."
            )


def enable_checkpoints(controller: Controller, config: RunConfig, finalizer: BackgroundFinalizer | None) -> None:
    """Enable checkpointing if it is configured, and restore the checkpoint that `config.resume` selects.

    Args:
        finalizer: Writes manifests in the background. If None, they are written synchronously.

    Raises:
        ConfigError: The checkpoint location or manifest is invalid.
        OSError: The checkpoint storage cannot be accessed.
    """
    if config.checkpoint_dir is None:
        return
    series, decision = CheckpointSeries(CheckpointStore(config.checkpoint_dir)), config.model().commit(config.workers)

    def finish(attempt: CheckpointAttempt) -> None:
        manifest = None if attempt.error else _build_manifest(config, controller, attempt)
        finalize = partial(_finalize, checkpoints, series, manifest, attempt)
        if finalizer is None:
            finalize()
        else:
            finalizer.start(finalize)

    exact = isinstance(decision, Gather) and decision.by == "clock"
    interval, exchange_period = every(config.checkpoint_every), config.model().cadence.stretch
    controller.checkpoints = checkpoints = CheckpointCoordinator(
        controller, interval, exact, exchange_period, series.reserve_number(), finish, config.parts
    )
    if config.resume.isdecimal():
        checkpoints.resumed_from = int(config.resume)
        manifest = series.open(checkpoints.resumed_from)
        _resume(controller, config, manifest)
        checkpoints.schedule_after(manifest.clock)
        controller.leases.done = _completed_ranges(series.store, manifest)


def _completed_ranges(store: CheckpointStore, manifest: Manifest) -> dict[str, Spans]:
    """Return the completed ranges of each leased dataset, merged from the manifest and the saved worker states."""
    completed = {data: [(start, stop) for start, stop in done] for data, done in manifest.job["leased"].items()}
    for name in manifest.workers.values():
        for key, state in read_state(store, name, LEASE_STATE_PREFIX).items():
            done = [(0, state["floor"]), *((start, stop) for start, stop in state["done"])]
            completed.setdefault(key.removeprefix(LEASE_STATE_PREFIX), []).extend(done)
    return {data: union(done) for data, done in completed.items()}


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


def _resume(controller: Controller, config: RunConfig, manifest: Manifest) -> None:
    registrations = []
    for parameters, registration in zip(manifest.parameters, manifest.job["batches"], strict=True):
        resolved = tuple(map(Spec.from_parameter, parameters))
        requested = tuple(Spec(**spec | {"shape": tuple(spec["shape"])}) for spec in registration["asked"]) or resolved
        request = RequestedParameters(requested, manifest.optimizer)
        decision = Decision(registration["spec"], registration["why"])
        registrations.append(_restore_registration(config, request, resolved, decision))
    controller.registry.resume(registrations, f"as in checkpoint {manifest.number}")
    if [item.pieces for item in controller.registry.keyspace.slices] != [item.pieces for item in manifest.slices]:
        raise ConfigError(
            f"resume: These codecs change which parameters share a slice in checkpoint {manifest.number}. Add "
            "rotate=false to every use of onebit, or to none."
        )
    controller.epoch_ended = manifest.job["epoch_ended"]
    min_clock = min(manifest.clocks.values(), default=manifest.clock)
    for rank, member in controller.members.items():
        member.clock = manifest.clocks.get(rank, min_clock)


def _build_manifest(config: RunConfig, controller: Controller, attempt: CheckpointAttempt) -> Manifest:
    registry = controller.registry
    keyspace, shard_S = registry.keyspace, registry.map.shard_S.tolist()
    return Manifest(
        version=VERSION if keyspace.tables else 1,
        number=attempt.number,
        clock=attempt.clock or min(attempt.clocks.values()),
        clocks=attempt.clocks,
        config=config.model_dump(mode="json"),
        optimizer=registry.optimizer,
        parameters=tuple(
            tuple(spec.to_parameter() for spec in registration.placement.specs)
            for registration in registry.registrations
        ),
        slices=tuple(
            SliceLocation(part=shard_file(attempt.number, shard), pieces=item.pieces)
            for shard, item in zip(shard_S, keyspace.slices, strict=True)
        ),
        parts=tuple(CheckpointFile(file.name, file.nbytes, file.crc32) for file in attempt.files.values()),
        workers={rank: worker_file(attempt.number, rank) for rank in sorted(attempt.clocks)},
        job={
            "batches": [_describe_registration(registration) for registration in registry.registrations],
            "leased": attempt.leased,
            "epoch_ended": controller.epoch_ended,
        },
    )


def _describe_registration(registration: RegistrationState) -> Mapping[str, Any]:
    """Describe one `register` call for the checkpoint manifest.

    The stored key `asked` holds the requested specs if they differ from the final ones.
    """
    [request, *_] = registration.votes.requests
    requested = [] if request.specs == registration.placement.specs else [asdict(spec) for spec in request.specs]
    return {"asked": requested, **registration.decision._asdict()}


def _finalize(
    checkpoints: CheckpointCoordinator, series: CheckpointSeries, manifest: Manifest | None, attempt: CheckpointAttempt
) -> None:
    """Commit a checkpoint, or discard it if `manifest` is None, and report the result to the coordinator."""
    failure, next_number = attempt.error, 0
    try:
        failure = _commit(checkpoints, series, manifest, attempt)
        next_number = series.reserve_number()
    except ConfigError as error:
        failure = str(error)
    except OSError:  # a safe guess unless another job shares the directory
        next_number = attempt.number + 1
    finally:
        checkpoints.on_finalized(next_number, failure)


def _commit(
    checkpoints: CheckpointCoordinator, series: CheckpointSeries, manifest: Manifest | None, attempt: CheckpointAttempt
) -> str:
    """Write the manifest and prune old checkpoints, or delete a failed checkpoint's files. Return any error."""
    failure = attempt.error
    try:
        if manifest is None:
            series.discard(attempt.number)
        else:
            series.finish(manifest)
            checkpoints.last = attempt
            series.prune(CHECKPOINTS_KEPT, checkpoints.resumed_from)
    except (OSError, ConfigError) as error:
        failure = failure or f"checkpoint {attempt.number}: {error}"
    return failure and f"{failure}; training continues and checkpointing will be retried"
