"""Applying `--resume never` and `--resume N` only once when a scheduler restarts a job with the same command line.

A launch is one submission to a scheduler, including all its restarts. Its first start leaves a record in the checkpoint
store, from which a restart can tell the launch's own checkpoints from older ones.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from pydantic import BaseModel, ValidationError

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.controller.resume import resolve_resume

LAUNCH_ID_VARIABLE = "PS_LAUNCH_ID"  # equal in all restarts of a launch, and different for each launch
RECORD_FILE = "launch.json"


class LaunchRecord(BaseModel, frozen=True):
    """The first start of a launch. Checkpoints with a higher number than `newest_checkpoint` are its own."""

    launch_id: str
    resume: str
    newest_checkpoint: int


def resolve_resume_once(config: RunConfig, records: bool = False) -> tuple[RunConfig, list[str]]:
    """Like `resolve_resume`, but a restarted launch that has written a checkpoint resumes as with `--resume auto`."""
    launch_id, may_be_restart = _identify_launch(os.environ)
    if not launch_id or config.checkpoint_dir is None or config.resume in ("auto", "must"):
        return resolve_resume(config, records)
    store = CheckpointStore(config.checkpoint_dir, timeout_s=config.timeout_s)
    newest = max(CheckpointSeries(store).numbers(), default=0)
    first = _read_record(store) if may_be_restart else None
    if first is None or (first.launch_id, first.resume) != (launch_id, config.resume):
        record = LaunchRecord(launch_id=launch_id, resume=config.resume, newest_checkpoint=newest)
        store.put(RECORD_FILE, [record.model_dump_json().encode()])
    elif newest > first.newest_checkpoint:
        config, notices = resolve_resume(config.model_copy(update={"resume": "auto"}), records)
        return config, [f"This job was restarted. --resume {first.resume} applied only to its first start.", *notices]
    return resolve_resume(config, records)


def _identify_launch(environ: Mapping[str, str]) -> tuple[str, bool]:
    """Return the launch's id, or "" if there is none, and whether this process can be a restart."""
    if launch_id := environ.get(LAUNCH_ID_VARIABLE):
        return launch_id, True
    if job := environ.get("SLURM_JOB_ID"):  # the id alone is not enough: one allocation can run many commands
        return f"slurm-{job}", environ.get("SLURM_RESTART_COUNT", "0") != "0"
    return "", False


def _read_record(store: CheckpointStore) -> LaunchRecord | None:
    try:
        return LaunchRecord.model_validate_json(bytes(store.get(RECORD_FILE)))
    except (FileNotFoundError, ValidationError):
        return None
