"""The controller's checkpoint I/O: writing manifests and pruning old checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from threading import Thread
from typing import Any

from ps.checkpoint.divergence_marks import read_health
from ps.checkpoint.exit_files import LEASE_STATE_PREFIX
from ps.checkpoint.manifest import VERSION, Manifest, SliceLocation
from ps.checkpoint.numbered_checkpoints import CheckpointSeries, shard_file, worker_file
from ps.checkpoint.process_files import CheckpointFile
from ps.checkpoint.state_encoding import read_state
from ps.checkpoint.store import CheckpointStore
from ps.checkpoint.worker_state_keys import DATA_CURSORS
from ps.config import RunConfig
from ps.config.every import CHECKPOINTS_KEPT as CHECKPOINTS_KEPT
from ps.config.every import every
from ps.consistency import Gather
from ps.controller.core.checkpoint import CheckpointAttempt, CheckpointCoordinator
from ps.controller.core.controller import Controller
from ps.controller.core.registration import RegistrationState
from ps.controller.exit_states import add_worker_states, delete_exit_files
from ps.controller.resume import restore_controller
from ps.errors import ConfigError
from ps.intervals import Spans, union
from ps.optim import optimizer

UNSAVED_OPTIONS = {"checkpoint_keep", "max_skipped_steps"}  # irrelevant to a resume, and unknown to older releases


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


def enable_checkpoints(
    controller: Controller,
    config: RunConfig,
    finalizer: BackgroundFinalizer | None,
    job: bytes = b"",
    is_recovered: bool = False,
) -> None:
    """Enable checkpointing if it is configured, and restore the checkpoint that `config.resume` selects.

    Args:
        finalizer: Writes manifests in the background. If None, they are written synchronously.
        job: The job id, by which other processes recognize the store.
        is_recovered: The job was started by an earlier controller, whose checkpoints are not abandoned.

    Raises:
        ConfigError: The checkpoint location or manifest is invalid.
        OSError: The checkpoint storage cannot be accessed.
    """
    if config.checkpoint_dir is None:
        return
    series = CheckpointSeries(CheckpointStore(config.checkpoint_dir, timeout_s=config.timeout_s), job)
    decision = config.model().commit(config.workers)
    parent = None if is_recovered else int(config.resume) if config.resume.isdecimal() else 0

    def finish(attempt: CheckpointAttempt) -> None:
        manifest = None if attempt.error or attempt.is_redundant else _build_manifest(config, controller, attempt)
        trainable = {i for i, item in enumerate(controller.registry.keyspace.slices) if item.trainable}
        commit = partial(_commit, checkpoints, series, manifest, attempt, trainable, config.checkpoint_keep, first)
        finalize = partial(_finalize, checkpoints, series, commit, attempt)
        if finalizer is None:
            finalize()
        else:
            finalizer.start(finalize)

    exact = isinstance(decision, Gather) and decision.by == "clock"
    interval, exchange_period = every(config.checkpoint_every), config.model().cadence.stretch
    number = series.reserve_number(parent)
    first = series.first_reserved_by(job) if is_recovered else number
    controller.shutdown.checkpoints = checkpoints = CheckpointCoordinator(
        controller, interval, exact, exchange_period, number, finish, config.parts, config.model()
    )
    if config.resume.isdecimal():
        checkpoints.resumed_from = int(config.resume)
        manifest = series.open(checkpoints.resumed_from).for_workers(config.workers)
        restore_controller(controller, config, manifest)
        checkpoints.resumed_clocks = manifest.clocks
        checkpoints.schedule_after(manifest.clock)
        controller.leases.done = _completed_ranges(series.store, manifest)
        has_unequal_clocks = len(set(manifest.clocks.values())) > 1
        positions, holder_of = _data_positions(series.store, manifest), _holder_of_unsent_steps(config, manifest)
        controller.data.restore(manifest.job.get("data", {}), positions, has_unequal_clocks, holder_of)
        controller.data.unsent_until = manifest.clock if manifest.has_unsent_steps else -1


def _holder_of_unsent_steps(config: RunConfig, manifest: Manifest) -> Callable[[int], int] | None:
    """Return a function from a saved data rank to the one that restores its local steps, as `ReplicaRestorer` does.

    There is none without such steps, or if every worker restores their mean.
    """
    is_averaged = len(manifest.workers) != config.workers and optimizer(manifest.optimizer_spec).TAKES != "sum"
    if is_averaged or not manifest.has_unsent_steps:
        return None
    return lambda rank: rank % (config.workers // config.parts)


def _completed_ranges(store: CheckpointStore, manifest: Manifest) -> dict[str, Spans]:
    """Return the completed ranges of each leased dataset, merged from the manifest and the saved worker states."""
    completed = {data: [(start, stop) for start, stop in done] for data, done in manifest.job["leased"].items()}
    for name in manifest.workers.values():
        for key, state in read_state(store, name, LEASE_STATE_PREFIX).items():
            done = [(0, state["floor"]), *((start, stop) for start, stop in state["done"])]
            completed.setdefault(key.removeprefix(LEASE_STATE_PREFIX), []).extend(done)
    return {data: union(done) for data, done in completed.items()}


def _data_positions(store: CheckpointStore, manifest: Manifest) -> dict[tuple[str, int], Any]:
    """Return each saved worker's position in each statically sharded dataset, by (dataset, rank)."""
    if "ending" in manifest.job:  # its records are complete, and its workers' states may be older
        return {}
    return {
        (data, rank): position
        for rank, name in manifest.workers.items()
        for data, position in read_state(store, name, DATA_CURSORS).get(DATA_CURSORS, {}).items()
    }


def _build_manifest(config: RunConfig, controller: Controller, attempt: CheckpointAttempt) -> Manifest:
    registry = controller.registry
    keyspace, shard_S = registry.keyspace, registry.map.shard_S.tolist()
    return Manifest(
        version=VERSION if keyspace.tables else 1,
        number=attempt.number,
        clock=attempt.clock or min(attempt.clocks.values()),
        clocks=attempt.clocks,
        config=config.model_dump(mode="json", exclude=UNSAVED_OPTIONS),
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
            "data": attempt.data,
            "chief": controller.chief.rank,
            "epoch_ended": controller.epochs.ended,
        }
        | ({"cuts_round": True} if attempt.ending is None and attempt.clock % config.model().cadence.stretch else {}),
    )


def _describe_registration(registration: RegistrationState) -> Mapping[str, Any]:
    """Describe one `register` call for the checkpoint manifest.

    The stored key `asked` holds the requested specs if they differ from the final ones.
    """
    [request, *_] = registration.votes.requests
    requested = [] if request.specs == registration.placement.specs else [asdict(spec) for spec in request.specs]
    return {"asked": requested, **registration.decision._asdict()}


def _finalize(
    checkpoints: CheckpointCoordinator, series: CheckpointSeries, commit: Callable[[], str], attempt: CheckpointAttempt
) -> None:
    """Run `commit`, reserve the next checkpoint number and report the result to the coordinator."""
    failure, next_number = attempt.error, 0
    try:
        failure = commit()
        next_number = series.reserve_number()
    except ConfigError as error:
        failure = str(error)
    except OSError:  # a safe guess unless another job shares the directory
        next_number = attempt.number + 1
    finally:
        checkpoints.on_finalized(next_number, failure)


def _commit(
    checkpoints: CheckpointCoordinator,
    series: CheckpointSeries,
    manifest: Manifest | None,
    attempt: CheckpointAttempt,
    trainable: set[int],
    keep: int,
    first: int,
) -> str:
    """Write the manifest and prune old checkpoints, or delete a failed checkpoint's files. Return any error.

    Args:
        first: The number of this job's first checkpoint, which an earlier controller may have written.
    """
    failure = attempt.error
    try:
        if manifest is not None:
            series.check_files(manifest)  # before they are read, which would fail without naming the cause
            earlier = _earlier_numbers(series, first, checkpoints.resumed_from) if attempt.is_final else []
            if attempt.ending is not None:
                manifest = add_worker_states(series, manifest, attempt.ending, earlier)
            manifest = manifest.model_copy(update={"health": read_health(series.store, manifest, trainable)})
            if not manifest.health.finite and earlier and series.open(earlier[0]).health.finite:
                failure = f"checkpoint {attempt.number}: Discarded, because it has NaN or Inf, unlike the one before"
                manifest, attempt.is_hopeless = None, True
        if manifest is None:
            series.discard(attempt.number)
        else:
            series.finish(manifest)
            checkpoints.last = attempt
            series.prune(keep, checkpoints.resumed_from)
            if attempt.ending is not None:
                delete_exit_files(series)
    except (OSError, ConfigError) as error:
        failure = failure or f"checkpoint {attempt.number}: {error}"
    return (
        failure if attempt.is_final else failure and f"{failure}; training continues and checkpointing will be retried"
    )


def _earlier_numbers(series: CheckpointSeries, first: int, resumed_from: int) -> list[int]:
    """Return the numbers of this job's checkpoints, from the newest to the oldest."""
    return [number for number in reversed(series.numbers()) if number >= first or number == resumed_from]
