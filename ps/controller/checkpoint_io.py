"""What the controller writes into a checkpoint, and what it makes of one when a run goes on from there."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

from ps.checkpoint.manifest import VERSION, Manifest, SlicePlace
from ps.checkpoint.process_files import Part
from ps.checkpoint.series import Series, shard_file, worker_file
from ps.checkpoint.state_encoding import read_state
from ps.checkpoint.store import Store
from ps.config import RunConfig
from ps.config.auto import Decision
from ps.config.every import every
from ps.consistency import Gather
from ps.controller.core.checkpoint import Checkpoints, Made
from ps.controller.core.controller import Controller
from ps.controller.core.registration import Batch
from ps.controller.core.registration_conflicts import Claim
from ps.errors import ConfigError
from ps.intervals import Spans, united
from ps.messages import Spec

KEPT = 3  # checkpoints
LEASED = "ps.data."  # begins the names under which workers keep what they have done of leased data sets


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


def goes_on(config: RunConfig, records: bool = False) -> tuple[RunConfig, list[str]]:
    """The run with `resume` as the number of its checkpoint, or `never`; and what a person is to hear of it.

    Raises: ConfigError where it must go on and cannot, or is another run than then; OSError.
    """
    if (place := config.checkpoint_dir) is None:
        return config, []
    if ":/" not in place:
        place = str(Path(place).absolute())  # scripts may go to another folder
        config = config.model_copy(update={"checkpoint_dir": place})
    if config.resume == "never":
        return config, []
    series, said = Series(Store(place)), list[str]()
    if config.resume.isdecimal():
        found: Manifest | None = series.open(int(config.resume))
        assert found is not None
        if wrong := series.damage(found):
            raise ConfigError(f"resume: expected a whole checkpoint, got {wrong[0]}; take another, or --resume auto")
    else:
        found, said = series.newest()
    if found is None:
        if config.resume == "must" or said:  # what was there is not to be passed over in silence
            what = said[0] if said else f"none in {config.checkpoint_dir}"
            raise ConfigError(f"resume: expected a whole checkpoint, got {what}; begin anew: --resume never")
        return config.model_copy(update={"resume": "never"}), []
    _check_same(config, found)
    if records:
        raise ConfigError(
            f"record: expected a run from its beginning, got one that goes on from checkpoint {found.number}; leave it "
            f"out, or begin anew: --resume never"
        )
    said.append(f"goes on from checkpoint {found.number} in {config.checkpoint_dir}, at clock {found.clock}")
    return config.model_copy(update={"resume": str(found.number)}), said


def _check_same(config: RunConfig, manifest: Manifest) -> None:
    """Rates, and how many take part, may differ. Raises: ConfigError for what may not."""
    then = RunConfig.check(
        {**manifest.config, "checkpoint_dir": None, "checkpoint_every": None, "resume": "never"}, allow_divergent=True
    )
    kinds = [(one.optimizer or "").partition(":")[0] for one in (then, config)]
    same = [(name, getattr(then, name), getattr(config, name)) for name in ("consistency", "parts")]
    for name, was, now in (*same, ("optimizer", *kinds)):
        if was != now:
            raise ConfigError(
                f"{name}: expected {was or 'none'} as in checkpoint {manifest.number} of {config.checkpoint_dir}, got "
                f"{now or 'none'}; or begin anew: --resume never"
            )


def add_checkpoints(controller: Controller, config: RunConfig, finalizer: BackgroundFinalizer | None) -> None:
    """From now on the controller makes them as the run says, and goes on from the one that it names.

    Without a finalizer, manifests are written synchronously. Raises: ConfigError, OSError.
    """
    if config.checkpoint_dir is None:
        return
    series, decision = Series(Store(config.checkpoint_dir)), config.model().commit(config.workers)

    def finish(made: Made) -> None:
        manifest = None if made.why else _manifest(config, controller, made)
        end = partial(_finish, checkpoints, series, manifest, made)
        if finalizer is None:
            end()
        else:
            finalizer.start(end)

    exact = isinstance(decision, Gather) and decision.by == "clock"
    often, stretch = every(config.checkpoint_every), config.model().cadence.stretch
    controller.checkpoints = checkpoints = Checkpoints(
        controller, often, exact, stretch, series.next(), finish, config.parts
    )
    if config.resume.isdecimal():
        checkpoints.began_from = int(config.resume)
        manifest = series.open(checkpoints.began_from)
        _resume(controller, manifest)
        checkpoints.schedule_after(manifest.clock)
        controller.leases.done = _done(series.store, manifest)


def _done(store: Store, manifest: Manifest) -> dict[str, Spans]:
    """What was done of each leased data set: before the checkpoint began, and by those whose state is in it."""
    found = {data: [(start, stop) for start, stop in done] for data, done in manifest.job["leased"].items()}
    for name in manifest.workers.values():
        for key, state in read_state(store, name, LEASED).items():
            done = [(0, state["floor"]), *((start, stop) for start, stop in state["done"])]
            found.setdefault(key.removeprefix(LEASED), []).extend(done)
    return {data: united(done) for data, done in found.items()}


def _resume(controller: Controller, manifest: Manifest) -> None:
    made = []
    for parameters, batch in zip(manifest.parameters, manifest.job["batches"], strict=True):
        settled = tuple(map(Spec.of, parameters))
        asked = tuple(Spec(**spec | {"shape": tuple(spec["shape"])}) for spec in batch["asked"]) or settled
        made.append((Claim(asked, manifest.optimizer), settled, Decision(batch["spec"], batch["why"])))
    controller.batches.resume(made, f"as in checkpoint {manifest.number}")
    controller.epoch_ended = manifest.job["epoch_ended"]
    least = min(manifest.clocks.values(), default=manifest.clock)
    for rank, member in controller.members.items():
        member.clock = manifest.clocks.get(rank, least)


def _manifest(config: RunConfig, controller: Controller, made: Made) -> Manifest:
    batches = controller.batches
    keyspace, shard_S = batches.keyspace, batches.map.shard_S.tolist()
    return Manifest(
        version=VERSION if keyspace.tables else 1,
        number=made.number,
        clock=made.clock or min(made.clocks.values()),
        clocks=made.clocks,
        config=config.model_dump(mode="json"),
        optimizer=batches.optimizer,
        parameters=tuple(tuple(spec.parameter() for spec in batch.place.specs) for batch in batches.all),
        slices=tuple(
            SlicePlace(part=shard_file(made.number, shard), pieces=item.pieces)
            for shard, item in zip(shard_S, keyspace.slices, strict=True)
        ),
        parts=tuple(Part(part.name, part.nbytes, part.crc32) for part in made.parts.values()),
        workers={rank: worker_file(made.number, rank) for rank in sorted(made.clocks)},
        job={
            "batches": [_described(batch) for batch in batches.all],
            "leased": made.leased,
            "epoch_ended": controller.epoch_ended,
        },
    )


def _described(batch: Batch) -> Mapping[str, Any]:
    """How a batch was registered. asked: what workers said, where that is not what has become of it."""
    [claim, *_] = batch.claims.all
    asked = [] if claim.specs == batch.place.specs else [asdict(spec) for spec in claim.specs]
    return {"asked": asked, **batch.decision._asdict()}


def _finish(checkpoints: Checkpoints, series: Series, manifest: Manifest | None, made: Made) -> None:
    """Makes a checkpoint of its parts; without a manifest they are let go."""
    failed, next_number = made.why, 0
    try:
        failed = _commit(checkpoints, series, manifest, made)
        next_number = series.next()
    except ConfigError as error:
        failed = str(error)
    except OSError:  # a safe guess unless another job shares the directory
        next_number = made.number + 1
    finally:
        checkpoints.on_finalized(next_number, failed)


def _commit(checkpoints: Checkpoints, series: Series, manifest: Manifest | None, made: Made) -> str:
    """Write the manifest and prune old checkpoints, or delete a failed checkpoint's files. Return any error."""
    failed = made.why
    try:
        if manifest is None:
            series.discard(made.number)
        else:
            series.finish(manifest)
            checkpoints.last = made
            series.prune(KEPT, checkpoints.began_from)
    except (OSError, ConfigError) as error:
        failed = failed or f"checkpoint {made.number}: {error}"
    return failed and f"{failed}; the next one is tried"
