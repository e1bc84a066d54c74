"""The features that appear in the conflict table (`ps.config.conflicts`), and how each one is detected."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ps.compression import Codec, compressor
from ps.compression.dgc import Dgc
from ps.compression.powersgd import PowerSgd
from ps.compression.threshold import Threshold
from ps.compression.topk import TopK
from ps.config.every import CHECKPOINTS_KEPT
from ps.consistency import Consistency, Gather
from ps.consistency.bsp import BulkSynchronous
from ps.optim import OPTIMIZERS, WRAPPERS, Optimizer, Wrapper
from ps.optim.add import Add
from ps.optim.delayed_nesterov import DelayedNesterov
from ps.optim.momentum import Momentum
from ps.optim.nesterov import Nesterov
from ps.optim.sgd import Sgd
from ps.stragglers import slowdowns

AUTO = "auto"  # `--compression auto`: `ps.config.auto_compression` selects the codec when parameters are registered

# Stability limits of error feedback under local steps. docs/benchmarks/local-steps.md has the measurements.
TOPK_GAIN_PER_RATIO_MAX = 75
TOPK_PULL_GAIN_PER_RATIO_MAX = 30  # applies above HIGH_GAIN, where the delays of pushes and pulls add up
HIGH_GAIN = 2
THRESHOLD_GAIN_MAX = 3


@dataclass(frozen=True)
class Settings:
    """The run settings in which features are detected. Callers may omit fields that their features do not read."""

    options: Mapping[str, Any] = field(default_factory=dict)  # RunConfig fields by name
    model: Consistency = field(default_factory=BulkSynchronous)
    optimizer: Optimizer = field(default_factory=lambda: Sgd(lr=1.0))
    push: str = "none"  # codec spec
    pull: str = "none"

    @property
    def optimizer_chain(self) -> list[Optimizer]:
        """The optimizer's wrappers, outermost first, followed by the optimizer itself."""
        chain = [self.optimizer]
        while isinstance(last := chain[-1], Wrapper):
            chain.append(last.inner)
        return chain

    @property
    def optimizer_names(self) -> list[str]:
        """The registry name of each entry of `optimizer_chain`."""
        names = {cls: name for registry in (OPTIMIZERS, WRAPPERS) for name, cls in registry.items()}
        return [names.get(type(link), type(link).__name__) for link in self.optimizer_chain]

    @property
    def outer_gain(self) -> float:
        """The total step that the servers take per unit of pseudo-gradient, lr / (1 - momentum), or 0 if unknown."""
        optimizer = self.optimizer_chain[-1]
        if isinstance(optimizer, Momentum | Nesterov | DelayedNesterov):
            return round(optimizer.lr / (1 - optimizer.decay), 9)
        return optimizer.lr if isinstance(optimizer, Sgd | Add) else 0.0


@dataclass(frozen=True, eq=False)
class Feature:
    """An option, argument or API call that may conflict with another one.

    Attributes:
        label: Noun phrase for error messages and the documentation.
        detect: Returns a true value if the settings use the feature. A string is shown after the label in errors. None
            for a feature that the settings do not reveal; the code that implements it passes it to the check instead.
        option: The option, argument or call that errors about this feature start with.
    """

    label: str
    detect: Callable[[Settings], object] | None = None
    option: str = ""


def _option(label: str, name: str, default: object = None) -> Feature:
    """Return a feature that is in use whenever a run option differs from its default."""
    return Feature(
        label, lambda s: s.options[name] != default and f"--{name.replace('_', '-')} {s.options[name]}", name
    )


def _consistency(label: str, matches: Callable[[Consistency], bool]) -> Feature:
    return Feature(label, lambda s: matches(s.model) and s.options.get("consistency", True), "consistency")


def _optimizer(label: str, matches: Callable[[Optimizer], bool]) -> Feature:
    return Feature(label, lambda s: matches(s.optimizer) and "+".join(s.optimizer_names), "optimizer")


def _rounds_by_version(model: Consistency) -> bool:
    commit = model.commit(1)
    return isinstance(commit, Gather) and commit.by != "clock"


def _commits_every_clock(model: Consistency) -> bool:
    return isinstance(model.commit(1), Gather) and not model.cadence.accumulates


def _rejected_optimizer(settings: Settings) -> str:
    codec = compressor(settings.push)
    reasons = codec.REFUSES if isinstance(codec, Codec) else {}
    return next((f"{name}: {reasons[name]}" for name in settings.optimizer_names if name in reasons), "")


def _unsupported_payload(settings: Settings) -> bool:
    codec = compressor(settings.push)
    return isinstance(codec, Codec) and settings.model.cadence.carries not in codec.CARRIES


def _push_only_reason(settings: Settings) -> str:
    codec = compressor(settings.pull)
    return (codec.PULLS or settings.pull) if isinstance(codec, Codec) and codec.PULLS is not None else ""


def _gain_above(settings: Settings, limit: float) -> str:
    is_unstable = settings.model.cadence.carries == "delta" and settings.outer_gain > limit
    return f"server lr / (1 - momentum) is {settings.outer_gain:.3g}, the limit is {limit:.3g}" if is_unstable else ""


def _unstable_pushes(settings: Settings) -> str:
    match compressor(settings.push):
        case TopK(error_feedback=True, ratio=ratio):
            return _gain_above(settings, TOPK_GAIN_PER_RATIO_MAX * ratio)
        case PowerSgd(error_feedback=True, rank=rank):
            return _gain_above(settings, rank)
        case Threshold():
            return _gain_above(settings, THRESHOLD_GAIN_MAX)
    return ""


def _unstable_pulls(settings: Settings) -> str:
    codec = compressor(settings.pull)  # pulls always carry over what they omit, whatever `error_feedback` is
    if not isinstance(codec, TopK):
        return ""
    both_directions = max(HIGH_GAIN, TOPK_PULL_GAIN_PER_RATIO_MAX * codec.ratio)
    return _gain_above(settings, min(TOPK_GAIN_PER_RATIO_MAX * codec.ratio, both_directions))


def _pull_codec_source(settings: Settings) -> str:
    if settings.pull == "none" and settings.options["compression"] != AUTO:
        return ""
    name = next(name for name in ("pull_compression", "compression", "optimizer") if settings.options[name])
    return f"--{name.replace('_', '-')} {settings.options[name]}"


# ---- run options ----------------------------------------------------------------------------------------------------

PIPELINE = Feature(
    "pipeline parallelism",
    lambda s: s.options["parts"] > 1 and f"--pipeline-stages {s.options['parts']}",
    "pipeline_stages",
)
UNEVEN_WORKERS = Feature(
    "a worker count that is not a multiple of the stage count",
    lambda s: s.options["workers"] % s.options["parts"] and f"--workers {s.options['workers']}",
)
WORKER_RANGE = Feature("an elastic worker range", lambda s: s.options["workers_max"])
SERVER_RANGE = Feature("an elastic server range", lambda s: s.options["server_machines"])
FACTOR_BROADCAST = _option("factor broadcast between workers", "factors", "server")
REPLICATION = _option("shard replication", "replicas", 1)
CLIP_NORM = _option("gradient norm clipping", "clip_norm")
CLIP_VALUE = _option("gradient value clipping", "clip_value")
EPOCH_SHARE = _option("ending epochs early", "epoch_share", 1.0)
CHECKPOINT_INTERVAL = _option("a checkpoint interval", "checkpoint_every")
CHECKPOINT_RETENTION = _option("a number of checkpoints to keep", "checkpoint_keep", CHECKPOINTS_KEPT)
REQUIRED_RESUME = Feature(
    "a mandatory resume",
    lambda s: s.options["resume"] not in ("auto", "never") and f"--resume {s.options['resume']}",
    "resume",
)
NO_CHECKPOINT_DIR = Feature("a run without a checkpoint directory", lambda s: s.options["checkpoint_dir"] is None)
SHORTENED_STEPS = Feature(
    "a straggler model that can shorten steps",
    lambda s: any(model.hastens for model in slowdowns(s.options["stragglers"]).parts) and s.options["stragglers"],
    "stragglers",
)
REAL_COMPUTE_TIME = Feature("real compute time", lambda s: s.options["compute_s"] is None)
SERVER_OPTIMIZER = _option("a server optimizer", "optimizer")
LR_SCHEDULE = _option("a server learning-rate schedule", "schedule", "constant")
OPTIMIZER_RULES = Feature(
    "parameter rules that set lr_scale, weight_decay or frozen",
    lambda s: any(
        getattr(rule, name) is not None
        for rule in s.options["parameters"]
        for name in ("lr_scale", "weight_decay", "frozen")
    ),
)

# ---- consistency models ---------------------------------------------------------------------------------------------

NOT_BSP = _consistency("a consistency model other than bsp", lambda model: not isinstance(model, BulkSynchronous))
NOT_PLAIN_BSP = _consistency(
    "a consistency model other than the built-in bsp", lambda model: model != BulkSynchronous()
)
QUORUM = _consistency("quorum consistency", _rounds_by_version)
ELASTIC_AVERAGING = _consistency("elastic averaging", lambda model: model.cadence.elastic is not None)
IRREGULAR_COMMITS = _consistency("asynchronous or multi-step commits", lambda model: not _commits_every_clock(model))
ACCUMULATED_PUSHES = _consistency("accumulated pushes", lambda model: model.cadence.accumulates)
DOWNPOUR = _consistency(
    "Downpour",
    lambda model: model.cadence.carries == "gradient" and (model.cadence.accumulates or model.cadence.steps_locally),
)
WORKER_SIDE_UPDATES = _consistency(
    "local steps or accumulated pushes", lambda model: model.cadence.steps_locally or model.cadence.accumulates
)

# ---- server optimizers ----------------------------------------------------------------------------------------------

GRADIENT_OPTIMIZER = _optimizer("an optimizer other than add", lambda optimizer: optimizer.TAKES != "sum")
PER_CLOCK_OPTIMIZER = _optimizer("an optimizer that counts commits as clocks", lambda optimizer: optimizer.PER_CLOCK)
DELAY_COMPENSATION = _optimizer("delay compensation", lambda optimizer: optimizer.needs_base)
DENSE_OPTIMIZER = _optimizer("an optimizer without sparse updates", lambda optimizer: not optimizer.takes_rows())

# ---- codecs ---------------------------------------------------------------------------------------------------------

PUSH_CODEC = Feature("push compression", lambda s: isinstance(compressor(s.push), Codec) and s.push, "push_compression")
PULL_CODEC = Feature("pull compression", lambda s: isinstance(compressor(s.pull), Codec) and s.pull, "pull_compression")
MOMENTUM_CODEC = Feature("a codec that applies momentum", lambda s: isinstance(compressor(s.push), Dgc) and s.push)
PULL_CODEC_OR_AUTO = Feature("pull compression", _pull_codec_source)
REJECTED_OPTIMIZER = Feature("an optimizer that the codec does not support", _rejected_optimizer)
UNSUPPORTED_PAYLOAD = Feature("a consistency model whose pushes the codec cannot encode", _unsupported_payload)
PUSH_ONLY_CODEC = Feature("a push-only codec", _push_only_reason)
UNSTABLE_PUSHES = Feature("local steps whose outer step is too large for the codec", _unstable_pushes)
UNSTABLE_PULLS = Feature(UNSTABLE_PUSHES.label, _unstable_pulls)

# ---- features that the calling code declares ------------------------------------------------------------------------

TABLES = Feature("embedding tables")
WEIGHT_DECAY = Feature("weight decay")
RECORDING = Feature("recording", option="--record")
RESTART_AFTER_DROP = Feature("restarting dropped workers", option="--on-worker-loss")
LBFGS = Feature("L-BFGS", option="minimize")
COMPRESSED_PARAMETERS = Feature("compression")
HALF_PRECISION = Feature("16-bit parameters")
DATA_LEASES = Feature("data leasing", option="data.leased")
DYNAMIC_LOCAL_STEPS = Feature("a per-worker number of local steps", option="take_steps")
TORCH_OVERLAP = Feature("DistributedOptimizer(overlap=True)", option="overlap")
TORCH_CLIP_NORM = Feature("DistributedOptimizer(clip_norm=...)", option="clip_norm")
TORCH_SCALER = Feature("a GradScaler", option="scaler")
TORCH_PROCESS_GROUP = Feature("DistributedOptimizer(process_group=...)", option="process_group")
DDP_DROP_IN = Feature("the DistributedDataParallel drop-in (psctl torchrun)")
DDP_GRADIENT_AVERAGING = Feature("the DistributedDataParallel drop-in under bsp")
