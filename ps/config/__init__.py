"""Run configuration. The controller validates it once and sends it to every worker and server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, ValidationError

from ps.compression.slice_codecs import Codecs
from ps.config.codec_selection import AUTO, chosen
from ps.config.codec_selection import wrong_pull as wrong_pull
from ps.config.codec_selection import wrong_push as wrong_push
from ps.config.conflict_features import GRADIENT_OPTIMIZER, PULL_CODEC, PUSH_CODEC, Settings
from ps.config.conflicts import CONFLICTS, check_conflicts, find_conflict
from ps.config.every import CHECKPOINTS_KEPT, every
from ps.config.factor_broadcast import wrong_sharing as wrong_sharing
from ps.config.pipeline import wrong_split as wrong_split
from ps.consistency import Consistency, consistency
from ps.errors import ConfigError
from ps.keyspace import SLICE_ELEMENTS_MAX, SLICE_ELEMENTS_MIN, Options
from ps.optim import optimizer, schedule
from ps.optim.base import Optimizer
from ps.optim.schedules import Schedule
from ps.plugins import format_validation_error
from ps.stragglers import slowdowns

SliceElements = Annotated[int, Field(ge=SLICE_ELEMENTS_MIN, le=SLICE_ELEMENTS_MAX)]
ALIASES = {"pipeline_stages": "parts"}  # user-facing option name -> field that stores it
SUGGESTIONS_MAX = 3  # number of similar names suggested for a pattern that matches nothing


class ParameterRule(BaseModel, frozen=True, extra="forbid"):
    """Options for all parameters whose names match a pattern such as `*.bias`. Fields left as None change nothing."""

    match: str  # case-sensitive shell pattern: * ? [a-z]
    push_compression: str | None = None
    pull_compression: str | None = None
    lr_scale: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    weight_decay: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    frozen: bool | None = None
    slice_elements: SliceElements | None = None

    def changes(self) -> dict[str, Any]:
        """Return the `Options` fields that this rule sets."""
        return self.model_dump(exclude={"match"}, exclude_none=True)


OUTAGE_TIMEOUTS = 60  # `outage_s` in multiples of `timeout_s`


class RunConfig(BaseModel, frozen=True, extra="forbid", ser_json_inf_nan="strings"):
    """All options of a training run. The field names are also `LocalCluster` keywords, flags and TOML keys."""

    servers: Annotated[int, Field(ge=1, le=4096)] = 1  # number of shards
    workers: Annotated[int, Field(ge=1, le=1 << 20)] = 1
    parts: Annotated[int, Field(ge=1, le=1 << 10)] = 1  # pipeline stages, each on its own worker
    consistency: str = "bsp"
    optimizer: str | None = None  # None: set by the script's first `register`, or the consistency model's default
    schedule: str = "constant"
    parameters: tuple[ParameterRule, ...] = ()  # if several rules set a field, the last matching rule wins
    slice_elements: SliceElements = SLICE_ELEMENTS_MAX  # maximum slice size; see ps.keyspace.Options
    clip_norm: Annotated[float, Field(gt=0)] | None = None  # max norm of a worker's gradient, before error feedback
    clip_value: Annotated[float, Field(gt=0)] | None = None  # element-wise limit, applied by the server at commit
    max_skipped_steps: Annotated[int, Field(ge=0)] = 100  # consecutive non-finite steps that fail the job; 0: no limit
    compression: str | None = None  # codec for pushes and, where safe, pulls; None: the optimizer's default
    push_compression: str | None = None  # codec for gradients; None: use `compression`
    pull_compression: str | None = None  # codec for values; None: use `compression` where safe
    factors: Literal["server", "workers"] = "server"  # recipient of the factored gradients of linear layers
    on_worker_loss: Literal["wait", "drop"] = "drop"
    epoch_share: Annotated[float, Field(gt=0, le=1)] = 1.0  # fraction of workers that must finish an epoch to end it
    seed: Annotated[int, Field(ge=0)] | None = None
    compute_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None  # simulated compute time per step
    stragglers: str | None = None  # simulated slowdown of `compute_s`, or of the measured step time
    timeout_s: Annotated[float, Field(gt=0)] = 60.0  # fail if a peer is unresponsive; log a wait for a live worker
    resend_s: Annotated[float, Field(gt=0)] = 1.0  # initial retransmission delay, followed by backoff
    lease_s: Annotated[float, Field(gt=0)] = float("inf")  # a worker is lost after this long without progress
    restart_s: Annotated[float, Field(gt=0)] = 60.0  # time a lost worker has to return under on_worker_loss=wait
    inflight_clocks: Annotated[int, Field(ge=1)] = 2  # clocks whose pushes may be unacknowledged at a time
    # Upper end of an elastic worker range, or 0 without one. Below `workers`, the run waits for lost workers.
    workers_max: Annotated[int, Field(ge=0)] = 0
    server_machines: Annotated[int, Field(ge=0)] = 0  # initial size of an elastic server pool; 0: no migration
    transport: Literal["auto", "zmq", "fabric"] = "auto"  # auto adds shared memory to ZeroMQ; fabric also adds RDMA
    trace: bool = False  # keep recent spans on workers and servers for `psctl trace`
    replicas: Annotated[int, Field(ge=1, le=2)] = 1  # replicas per shard; 2 survives the loss of a server
    server_lease_s: Annotated[float, Field(gt=0)] = 1.5  # with replicas=2, silence that triggers failover
    checkpoint_dir: str | None = None  # directory shared by all hosts, or a URL
    checkpoint_every: str | None = None  # defaults to 10min if `checkpoint_dir` is set
    checkpoint_keep: Annotated[int, Field(ge=1)] = CHECKPOINTS_KEPT  # the last healthy checkpoint is kept in any case
    resume: str = "auto"  # auto (latest checkpoint, if any), never, must, or a checkpoint number

    @classmethod
    def check(cls, options: dict[str, Any], *, allow_divergent: bool = False) -> RunConfig:
        """Build a configuration and validate its values, plug-in specs and feature combinations.

        Args:
            options: Run options by name.
            allow_divergent: Accept combinations that are known not to converge. Use it to load a stored run.

        Raises:
            ConfigError: An option is unknown or invalid, or two options conflict.
        """
        known = {*cls.model_fields, *ALIASES}
        for name in options:
            if name not in known:
                raise ConfigError(f"{name}: expected one of {', '.join(sorted(known))}, got an unknown option")
        aliases = {field: alias for alias, field in ALIASES.items() if alias in options}
        for field, alias in aliases.items():
            if field in options:
                raise ConfigError(f"{alias}: `{field}` is another name for this option. Set only one of them.")
        try:
            config = cls(**{ALIASES.get(name, name): value for name, value in options.items()})
        except ValidationError as error:
            field, colon, details = format_validation_error(error).partition(":")
            raise ConfigError(f"{aliases.get(field, field)}{colon}{details}") from None
        config.model(), config.rule(), config.rates(), config._select_codecs(allow_divergent)
        slowdowns(config.stragglers)
        every(config.checkpoint_every)
        if config.resume not in ("auto", "never", "must") and not config.resume.isdecimal():
            raise ConfigError(f"resume: expected auto, never, must or a checkpoint number, got {config.resume!r}")
        run_features = {row.first: True for row in CONFLICTS if row.first.detect is not None}
        check_conflicts(run_features, config.settings(), allow_divergent=allow_divergent)
        return config._with_checked_rules(allow_divergent)

    def settings(self) -> Settings:
        """Return the options and resolved plug-ins, as input for conflict checks."""
        codecs = self.codecs()
        return Settings(vars(self), self.model(), self.rule(), codecs.push, codecs.pull)

    @property
    def outage_s(self) -> float:
        """The longest network outage that processes wait out: an hour by default."""
        return OUTAGE_TIMEOUTS * self.timeout_s

    def model(self) -> Consistency:
        """Build the consistency model."""
        return consistency(self.consistency)

    def rule(self) -> Optimizer:
        """Build the server optimizer.

        Raises:
            ConfigError: The spec is invalid, or the optimizer conflicts with the consistency model.
        """
        model = self.model()
        rule = optimizer(self.optimizer or model.OPTIMIZER)
        check_conflicts({GRADIENT_OPTIMIZER: True}, Settings(vars(self), model, rule))
        return rule

    @property
    def optimizer_in_words(self) -> str:
        """A description of the optimizer for display, usable before the script has selected one."""
        return self.optimizer or f"{self.model().OPTIMIZER} or the script's own optimizer"

    def with_optimizer(self, spec: str) -> RunConfig:
        """Return a copy of this configuration with the server optimizer that the script requests.

        Raises:
            ConfigError: The run already sets a different optimizer, or `spec` conflicts with another option.
        """
        if self.optimizer is not None and self.rule() != optimizer(spec):
            raise ConfigError(
                f"optimizer: The script uses {spec}, but the run sets {self.optimizer}. Remove the run's optimizer "
                "option, or make the two match."
            )
        config = self.model_copy(update={"optimizer": spec})
        if config._select_codecs(allow_divergent=False) != self.codecs():
            raise ConfigError(
                f"optimizer: {spec} changes the run's codecs, so the script cannot select it after the run has "
                "started. Pass it with --optimizer."
            )
        return config._with_checked_rules()

    def _with_checked_rules(self, allow_divergent: bool = False) -> RunConfig:
        """Validate the codecs of all per-parameter rules and return `self`."""
        for rule in self.parameters:
            self._check_codecs("", self.apply_rules("", Options(**rule.changes())), allow_divergent)
        return self

    def rates(self) -> Schedule:
        """Build the learning-rate schedule."""
        return schedule(self.schedule)

    def codecs(self) -> Codecs:
        """Return the run's push and pull codecs. Raises ConfigError if a codec cannot work with the other options."""
        return self._select_codecs(allow_divergent=True)  # `check` decides whether divergence is an error

    def _select_codecs(self, allow_divergent: bool) -> Codecs:
        both = "none" if self.compression == AUTO else self.compression  # `auto` is resolved at registration
        return chosen(
            both,
            self.push_compression,
            self.pull_compression,
            self.rule(),
            self.model(),
            allow_divergent=allow_divergent,
        )

    def options_of(self, name: str, given: Options) -> Options:
        """Return a parameter's effective options: the script's (`given`), overridden by the run's matching rules.

        Raises:
            ConfigError: A codec is unknown or conflicts with another option.
        """
        options = self.apply_rules(name, given)
        self._check_codecs(name, options, allow_divergent=False)
        return options

    def apply_rules(self, name: str, options: Options) -> Options:
        """Override `options` with the rules that match a parameter, without validating the result."""
        if options.slice_elements > self.slice_elements:
            options = replace(options, slice_elements=self.slice_elements)
        for rule in self.parameters:
            if fnmatchcase(name, rule.match):
                options = replace(options, **rule.changes())
        return options

    def _check_codecs(self, name: str, options: Options, allow_divergent: bool) -> None:
        specs = options.push_compression, options.pull_compression
        if specs == (None, None):
            return
        push, pull = ("none" if spec is None else spec for spec in specs)
        settings = Settings(vars(self), self.model(), self.rule(), push, pull)
        if message := find_conflict({PUSH_CODEC: True, PULL_CODEC: True}, settings, allow_divergent=allow_divergent):
            raise ConfigError(f"parameter {name!r}: {message}" if name else f"parameters: {message}")

    def without_effect(self, names: Sequence[str]) -> str:
        """Return a warning about per-parameter patterns that match none of `names`, or an empty string."""
        unmatched = [rule.match for rule in self.parameters if not any(fnmatchcase(name, rule.match) for name in names)]
        if not unmatched:
            return ""
        similar = get_close_matches(unmatched[0], names, SUGGESTIONS_MAX, cutoff=0)
        more = f", ... ({len(names)} in total)" if len(names) > len(similar) else ""
        return (
            f"parameters: No parameter registered so far matches {', '.join(map(repr, unmatched))}. "
            f"Registered names include {', '.join(similar)}{more}."
        )

    @property
    def workers_meet(self) -> bool:
        """Whether workers connect directly to each other."""
        return self.parts > 1 or self.factors == "workers"

    @property
    def keep_versions(self) -> bool:
        """Whether shards keep the older version that a restarted worker may need to pull again."""
        return self.on_worker_loss == "wait"


OPTIONS_WITHOUT_FLAG = ("parameters", "workers_max", "server_machines")  # set by a TOML table or by a range such as 2:4
# options with a flag and a variable
FLAG_OPTIONS = tuple(name for name in RunConfig.model_fields if name not in OPTIONS_WITHOUT_FLAG)
