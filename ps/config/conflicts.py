"""The table of features that cannot be combined. It drives validation and generates docs/reference/compatibility.md.

To add a conflict, add a row to `CONFLICTS`. `RunConfig.check` tests every row that depends only on run options. Code
that implements any other feature calls `check_conflicts` when a script uses it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import ps.config.conflict_features as f
from ps.config.conflict_features import Feature, Settings
from ps.consistency.bsp import BulkSynchronous
from ps.errors import ConfigError


class Conflict(NamedTuple):
    """Two features that cannot be used together. The row is tested whenever `first` is checked."""

    first: Feature
    second: Feature
    reason: str
    remedy: str
    diverges: bool = False  # the combination runs but does not converge, so stored runs may contain it


CONFLICTS = (
    # Server optimizers
    Conflict(
        f.GRADIENT_OPTIMIZER,
        f.ELASTIC_AVERAGING,
        "Workers push parameter changes that the servers must add unchanged.",
        "Remove --optimizer, or use add.",
    ),
    Conflict(
        f.PER_CLOCK_OPTIMIZER,
        f.IRREGULAR_COMMITS,
        "Optimizers such as onebit_adam need exactly one gradient commit per clock.",
        "Use bsp or quorum.",
    ),
    # Compression
    Conflict(
        f.PUSH_CODEC,
        f.REJECTED_OPTIMIZER,
        "The codec changes gradients in a way that the optimizer does not expect.",
        "Use a different codec or optimizer.",
    ),
    Conflict(
        f.PUSH_CODEC,
        f.UNSUPPORTED_PAYLOAD,
        "Local steps push pseudo-gradients, and codecs such as dgc encode only single-step gradients.",
        "Use a different codec, such as int8.",
    ),
    Conflict(
        f.PUSH_CODEC,
        f.UNSTABLE_PUSHES,
        "Error feedback delays updates by many rounds while workers keep repeating them, so training diverges.",
        "Use int8, raise the codec's ratio or rank, or lower the server optimizer's lr or momentum.",
        diverges=True,
    ),
    Conflict(
        f.PULL_CODEC,
        f.PUSH_ONLY_CODEC,
        "Codecs such as dgc, powersgd, qsgd and threshold cannot encode parameter values.",
        "Use this codec for pushes only.",
    ),
    Conflict(
        f.PULL_CODEC,
        f.DELAY_COMPENSATION,
        "The optimizer (dcasgd) needs the exact values that each worker received.",
        "Compress pushes only.",
    ),
    Conflict(
        f.PULL_CODEC,
        f.UNSTABLE_PULLS,
        "Sparse pulls leave workers with values that are many rounds old, so training diverges.",
        "Leave pulls uncompressed, use int8, or raise the codec's ratio.",
        diverges=True,
    ),
    # Pipeline parallelism
    Conflict(
        f.PIPELINE,
        f.UNEVEN_WORKERS,
        "Each stage of each pipeline needs its own worker.",
        "Set --workers to a multiple of --pipeline-stages.",
    ),
    Conflict(
        f.PIPELINE,
        f.WORKER_RANGE,
        "Workers cannot join or leave a pipeline individually.",
        "Use a fixed number of workers.",
    ),
    Conflict(f.PIPELINE, f.QUORUM, "All stages must go through the same clocks.", "Use bsp, ssp, async or local."),
    Conflict(
        f.PIPELINE,
        f.CLIP_NORM,
        "No stage has the whole gradient.",
        "Remove --clip-norm. In PyTorch, call Pipeline.clip_grad_norm_ instead.",
    ),
    Conflict(f.PIPELINE, f.EPOCH_SHARE, "All stages must process the same batches.", "Remove --epoch-share."),
    Conflict(f.DATA_LEASES, f.PIPELINE, "All stages must process the same batches.", "Use ps.data.shard."),
    Conflict(f.DYNAMIC_LOCAL_STEPS, f.PIPELINE, "All stages must take the same steps.", "Remove the take_steps call."),
    Conflict(
        f.TORCH_CLIP_NORM, f.PIPELINE, "No stage has the whole gradient.", "Call Pipeline.clip_grad_norm_ instead."
    ),
    Conflict(
        f.TORCH_SCALER,
        f.PIPELINE,
        "No stage can check the whole gradient for overflow.",
        "Use bfloat16, which needs no scaler.",
    ),
    Conflict(f.TORCH_PROCESS_GROUP, f.PIPELINE, "Each stage must be a single process.", "Remove process_group."),
    Conflict(
        f.RESTART_AFTER_DROP,
        f.PIPELINE,
        "Dropping a worker stops the other stages of its pipeline.",
        "Use --on-worker-loss wait, or remove --max-restarts.",
    ),
    # Factor broadcast
    Conflict(
        f.FACTOR_BROADCAST,
        f.NOT_BSP,
        "Only bsp guarantees that all workers apply the same updates.",
        "Use bsp or --factors server.",
    ),
    Conflict(
        f.FACTOR_BROADCAST,
        f.PULL_CODEC_OR_AUTO,
        "Workers need the exact server values to reproduce an update.",
        "Use --push-compression alone, or --factors server.",
    ),
    Conflict(f.FACTOR_BROADCAST, f.PIPELINE, "Every worker must hold the same parameters.", "Use --factors server."),
    Conflict(
        f.FACTOR_BROADCAST,
        f.CLIP_NORM,
        "Clipping needs the dense gradient.",
        "Remove --clip-norm, or use --factors server.",
    ),
    # Fault tolerance and simulation
    Conflict(f.RECORDING, f.REPLICATION, "A recording cannot continue after a failover.", "Remove one of them."),
    Conflict(
        f.CHECKPOINT_INTERVAL, f.NO_CHECKPOINT_DIR, "There is nowhere to write checkpoints.", "Set --checkpoint-dir."
    ),
    Conflict(f.CHECKPOINT_RETENTION, f.NO_CHECKPOINT_DIR, "No checkpoints are written.", "Set --checkpoint-dir."),
    Conflict(f.REQUIRED_RESUME, f.NO_CHECKPOINT_DIR, "There is no checkpoint to load.", "Set --checkpoint-dir."),
    Conflict(
        f.SHORTENED_STEPS,
        f.REAL_COMPUTE_TIME,
        "Real computation can be delayed but not sped up.",
        "Set a simulated step time with --compute-s.",
    ),
    # Embedding tables
    Conflict(
        f.TABLES,
        f.WORKER_SIDE_UPDATES,
        "Workers keep no local copy of table rows.",
        "Use bsp, ssp, async or quorum, or register a dense array.",
    ),
    Conflict(
        f.TABLES,
        f.DENSE_OPTIMIZER,
        "Servers update only the rows that were pushed.",
        "Use sgd, adagrad or add, or register a dense array.",
    ),
    Conflict(
        f.TABLES,
        f.WEIGHT_DECAY,
        "Weight decay would also change rows that were not pushed.",
        "Set weight_decay to 0, or register a dense array.",
    ),
    Conflict(f.TABLES, f.CLIP_NORM, "Row gradients are not clipped.", "Remove --clip-norm, or register a dense array."),
    Conflict(
        f.TABLES, f.TORCH_PROCESS_GROUP, "Row gradients are not reduced across the group.", "Remove process_group."
    ),
    Conflict(
        f.TABLES, f.TORCH_OVERLAP, "Row gradients are not pushed during the backward pass.", "Remove overlap=True."
    ),
    Conflict(f.TABLES, f.TORCH_CLIP_NORM, "Row gradients are not clipped.", "Remove clip_norm."),
    Conflict(
        f.TABLES,
        f.TORCH_SCALER,
        "The scaler does not unscale row gradients.",
        "Remove the scaler and autocast to bfloat16.",
    ),
    Conflict(
        f.RECORDING, f.TABLES, "Recordings store dense arrays only.", "Remove --record, or register a dense array."
    ),
    # L-BFGS
    Conflict(f.LBFGS, f.NOT_PLAIN_BSP, "All workers must evaluate the same point.", "Use bsp."),
    Conflict(f.LBFGS, f.REPLICATION, "The solver's vectors are not replicated.", "Remove --replicas."),
    Conflict(
        f.LBFGS, f.PIPELINE, "Every worker must be able to evaluate the whole model.", "Remove --pipeline-stages."
    ),
    Conflict(
        f.LBFGS,
        f.SERVER_RANGE,
        "The solver's vectors cannot migrate between machines.",
        "Use a fixed number of servers.",
    ),
    Conflict(f.LBFGS, f.CLIP_NORM, "The solver needs exact gradients.", "Remove --clip-norm."),
    Conflict(f.LBFGS, f.CLIP_VALUE, "The solver needs exact gradients.", "Remove --clip-value."),
    Conflict(f.LBFGS, f.TABLES, "The solver's vectors have a fixed size.", "Register dense arrays only."),
    Conflict(
        f.LBFGS,
        f.COMPRESSED_PARAMETERS,
        "The solver needs exact values and gradients.",
        "Remove the codecs from the run and from all trainable parameters.",
    ),
    Conflict(
        f.LBFGS,
        f.HALF_PRECISION,
        "The line search needs more precision.",
        "Register trainable parameters as float32 or float64.",
    ),
    # Overlapping pushes with the backward pass
    Conflict(
        f.TORCH_OVERLAP, f.TORCH_CLIP_NORM, "Clipping needs all gradients before the first push.", "Remove one of them."
    ),
    Conflict(
        f.TORCH_OVERLAP,
        f.TORCH_SCALER,
        "The overflow check needs all gradients before the first push.",
        "Remove one of them.",
    ),
    Conflict(
        f.TORCH_OVERLAP,
        f.TORCH_PROCESS_GROUP,
        "The group reduces all gradients before the first push.",
        "Remove one of them.",
    ),
    Conflict(
        f.TORCH_OVERLAP, f.CLIP_NORM, "Clipping needs all gradients before the first push.", "Remove one of them."
    ),
    Conflict(
        f.TORCH_OVERLAP,
        f.ACCUMULATED_PUSHES,
        "This consistency model does not send gradients at every step.",
        "Remove overlap=True.",
    ),
    # The DistributedDataParallel drop-in
    Conflict(f.DDP_DROP_IN, f.WORKER_RANGE, "A DDP script has a fixed world size.", "Use a fixed number of workers."),
    Conflict(f.DDP_DROP_IN, f.PIPELINE, "Every worker holds the whole model.", "Remove --pipeline-stages."),
    Conflict(f.DDP_DROP_IN, f.FACTOR_BROADCAST, "It sends no factored gradients.", "Remove --factors."),
    Conflict(f.DDP_DROP_IN, f.QUORUM, "A late worker's optimizer has already taken its step.", "Use ssp or async."),
    Conflict(f.DDP_DROP_IN, f.DOWNPOUR, "The script's optimizer takes the steps.", "Use async_local."),
    Conflict(f.DDP_DROP_IN, f.MOMENTUM_CODEC, "The script's optimizer has its own momentum.", "Use onebit or int8."),
    *(
        Conflict(
            f.DDP_GRADIENT_AVERAGING, feature, "The servers only average gradients.", "Set this in the script instead."
        )
        for feature in (f.SERVER_OPTIMIZER, f.LR_SCHEDULE, f.CLIP_NORM, f.CLIP_VALUE, f.OPTIMIZER_RULES)
    ),
)


def find_conflict(
    features: Mapping[Feature, object],
    settings: Settings | None = None,
    *,
    prefix: str | None = None,
    allow_divergent: bool = False,
) -> str:
    """Return the error message of the first matching conflict, or an empty string if there is none.

    Args:
        features: The features to check. For a feature without a detector, the value tells whether it is in use; a
            string is also shown in the message.
        settings: Input for the detectors. If None, only features without a detector can match.
        prefix: Start of the message. Defaults to the option of the conflict's first feature.
        allow_divergent: Skip conflicts that affect only convergence.
    """

    def describe_use(feature: Feature) -> str:
        use = features.get(feature) if feature.detect is None else settings and feature.detect(settings)
        if not use:
            return ""
        return f"{feature.label} ({use})" if isinstance(use, str) else feature.label

    for row in CONFLICTS:
        if row.first not in features or (row.diverges and allow_divergent):
            continue
        if (first := describe_use(row.first)) and (second := describe_use(row.second)):
            message = f"{first[0].upper()}{first[1:]} cannot be combined with {second}. {row.reason} {row.remedy}"
            option = row.first.option if prefix is None else prefix
            return f"{option}: {message}" if option else message
    return ""


def check_conflicts(
    features: Mapping[Feature, object],
    settings: Settings | None = None,
    *,
    prefix: str | None = None,
    allow_divergent: bool = False,
) -> None:
    """Raise ConfigError if any of the features is in conflict. See `find_conflict` for the arguments."""
    if message := find_conflict(features, settings, prefix=prefix, allow_divergent=allow_divergent):
        raise ConfigError(message)


def check_drop_in(settings: Settings) -> None:
    """Raise ConfigError if the DistributedDataParallel drop-in cannot run with these settings."""
    check_conflicts(
        {f.DDP_DROP_IN: True, f.DDP_GRADIENT_AVERAGING: isinstance(settings.model, BulkSynchronous)}, settings
    )
