"""Every knob of a run, checked once, told by the controller to everybody: workers are never configured apart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, ValidationError

from ps.compression.codecs import Codecs
from ps.config.codec_rules import AUTO, chosen
from ps.config.codec_rules import wrong_pull as wrong_pull
from ps.config.codec_rules import wrong_push as wrong_push
from ps.config.conflicts import CONFLICTS, check_conflicts, find_conflict
from ps.config.every import every
from ps.config.factor_broadcast import wrong_sharing as wrong_sharing
from ps.config.features import GRADIENT_OPTIMIZER, PULL_CODEC, PUSH_CODEC, Settings
from ps.config.pipeline import wrong_split as wrong_split
from ps.consistency import Consistency, consistency
from ps.errors import ConfigError
from ps.keyspace import SLICE_ELEMENTS_MAX, SLICE_ELEMENTS_MIN, Options
from ps.optim import optimizer, schedule
from ps.optim.base import Optimizer
from ps.optim.schedules import Schedule
from ps.plugins import describe
from ps.stragglers import slowdowns

SliceElements = Annotated[int, Field(ge=SLICE_ELEMENTS_MIN, le=SLICE_ELEMENTS_MAX)]
ALIASES = {"pipeline_stages": "parts"}  # user-facing option name -> field that stores it
NEAR = 3  # names that a pattern without effect is told


class ParameterRule(BaseModel, frozen=True, extra="forbid"):
    """What holds for the parameters whose names match a pattern, `*.bias`; a field that is None changes nothing."""

    match: str  # of shells: * ? [a-z]; upper and lower case differ
    push_compression: str | None = None
    pull_compression: str | None = None
    lr_scale: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    weight_decay: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    frozen: bool | None = None
    slice_elements: SliceElements | None = None

    def changes(self) -> dict[str, Any]:
        """The fields of Options that it sets."""
        return self.model_dump(exclude={"match"}, exclude_none=True)


class RunConfig(BaseModel, frozen=True, extra="forbid", ser_json_inf_nan="strings"):
    """One run. The same names are keywords of LocalCluster, flags and TOML keys."""

    servers: Annotated[int, Field(ge=1, le=4096)] = 1  # shards
    workers: Annotated[int, Field(ge=1, le=1 << 20)] = 1
    parts: Annotated[int, Field(ge=1, le=1 << 10)] = 1  # of the model, each on a worker of its own
    consistency: str = "bsp"
    optimizer: str | None = None  # None: what the script asks for at its first `register`, else what suits the model
    schedule: str = "constant"
    parameters: tuple[ParameterRule, ...] = ()  # where several match, the last one that sets a field
    slice_elements: SliceElements = SLICE_ELEMENTS_MAX  # what a parameter is cut into; see ps.keyspace.Options
    clip_norm: Annotated[float, Field(gt=0)] | None = None  # of a worker's whole gradient, before error feedback
    clip_value: Annotated[float, Field(gt=0)] | None = None  # of each element, on the server at commit
    compression: str | None = None  # codec of both directions, as far as each is safe; None: as the optimizer implies
    push_compression: str | None = None  # of gradients; None: as `compression`
    pull_compression: str | None = None  # of values; None: as `compression`, where safe
    factors: Literal["server", "workers"] = "server"  # who gets those of a linear layer's gradient
    on_worker_loss: Literal["wait", "drop"] = "drop"
    epoch_share: Annotated[float, Field(gt=0, le=1)] = 1.0  # a data epoch ends when this share of workers is through
    seed: Annotated[int, Field(ge=0)] | None = None
    compute_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None  # a step is made to compute so long
    stragglers: str | None = None  # who is slowed, and when; of `compute_s`, or of what a step takes
    timeout_s: Annotated[float, Field(gt=0)] = 60.0  # until a wait is named, or ends where nobody answers
    resend_s: Annotated[float, Field(gt=0)] = 1.0  # unanswered messages are sent again after this, then ever later
    lease_s: Annotated[float, Field(gt=0)] = float("inf")  # a worker without progress for so long is lost
    restart_s: Annotated[float, Field(gt=0)] = 60.0  # on_worker_loss=wait: a lost worker must be back after this
    inflight_clocks: Annotated[int, Field(ge=1)] = 2  # clocks whose frames a worker keeps until their verdict
    workers_max: Annotated[int, Field(ge=0)] = 0  # with fewer than `workers` lost ones are waited for; 0: any number
    server_machines: Annotated[int, Field(ge=0)] = 0  # that hold the shards at first; 0: shards stay where they are
    transport: Literal["auto", "zmq", "fabric"] = "auto"  # processes read each other's memory; fabric: by RDMA, too
    trace: bool = False  # workers and servers keep their last spans, for `psctl trace`
    replicas: Annotated[int, Field(ge=1, le=2)] = 1  # copies of each shard: with 2 a server may die
    server_lease_s: Annotated[float, Field(gt=0)] = 1.5  # replicas=2: a server that is silent for so long is replaced
    checkpoint_dir: str | None = None  # a folder that all hosts see, or a URL
    checkpoint_every: str | None = None  # 10min, where there is a folder
    resume: str = "auto"  # from the newest checkpoint: auto, never, must; or the number of one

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
            field, colon, details = describe(error).partition(":")
            raise ConfigError(f"{aliases.get(field, field)}{colon}{details}") from None
        config.model(), config.rule(), config.rates(), config._select_codecs(allow_divergent)
        slowdowns(config.stragglers)
        every(config.checkpoint_every)
        if config.resume not in ("auto", "never", "must") and not config.resume.isdecimal():
            raise ConfigError(
                f"resume: expected auto, never, must or the number of a checkpoint, got {config.resume!r}"
            )
        run_features = {row.first: True for row in CONFLICTS if row.first.detect is not None}
        check_conflicts(run_features, config.settings(), allow_divergent=allow_divergent)
        return config._with_checked_rules(allow_divergent)

    def settings(self) -> Settings:
        """Return the options and resolved plug-ins, as input for conflict checks."""
        codecs = self.codecs()
        return Settings(vars(self), self.model(), self.rule(), codecs.push, codecs.pull)

    def model(self) -> Consistency:
        """The consistency model."""
        return consistency(self.consistency)

    def rule(self) -> Optimizer:
        """The server optimizer. Raises: ConfigError for one that would change the moves of an elastic model."""
        model = self.model()
        rule = optimizer(self.optimizer or model.OPTIMIZER)
        check_conflicts({GRADIENT_OPTIMIZER: True}, Settings(vars(self), model, rule))
        return rule

    @property
    def optimizer_in_words(self) -> str:
        """For a person, before a script has asked for anything."""
        return self.optimizer or f"{self.model().OPTIMIZER} or the script's own optimizer"

    def with_optimizer(self, spec: str) -> RunConfig:
        """This run with the server optimizer that its script asks for.

        Raises: ConfigError when the run has named another one itself, or `spec` does not go with the rest of it.
        """
        if self.optimizer is not None and self.rule() != optimizer(spec):
            raise ConfigError(
                f"optimizer: expected {spec} as the script brings it, or none named by the run, got "
                f"{self.optimizer}; leave it out"
            )
        config = self.model_copy(update={"optimizer": spec})
        if config._select_codecs(allow_divergent=False) != self.codecs():
            raise ConfigError(f"optimizer: {spec} implies a compression: expected it named by the run, got it later")
        return config._with_checked_rules()

    def _with_checked_rules(self, allow_divergent: bool = False) -> RunConfig:
        """Itself. Raises: ConfigError for a rule of `parameters` that does not go with the rest."""
        for rule in self.parameters:
            self._check_codecs("", self._apply_rules("", Options(**rule.changes())), allow_divergent)
        return self

    def rates(self) -> Schedule:
        """The learning-rate schedule."""
        return schedule(self.schedule)

    def codecs(self) -> Codecs:
        """The codecs of both directions. Raises: ConfigError for a combination that is known to be wrong."""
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
        """The options of one parameter: what the script gives, and over it what the run says of its name.

        Raises: ConfigError for a codec that does not exist, or is wrong in this run.
        """
        options = self._apply_rules(name, given)
        self._check_codecs(name, options, allow_divergent=False)
        return options

    def _apply_rules(self, name: str, given: Options) -> Options:
        if given.slice_elements > self.slice_elements:
            given = replace(given, slice_elements=self.slice_elements)
        for rule in self.parameters:
            if fnmatchcase(name, rule.match):
                given = replace(given, **rule.changes())
        return given

    def _check_codecs(self, name: str, options: Options, allow_divergent: bool) -> None:
        specs = options.push_compression, options.pull_compression
        if specs == (None, None):
            return
        push, pull = ("none" if spec is None else spec for spec in specs)
        settings = Settings(vars(self), self.model(), self.rule(), push, pull)
        if message := find_conflict({PUSH_CODEC: True, PULL_CODEC: True}, settings, allow_divergent=allow_divergent):
            raise ConfigError(f"parameter {name!r}: {message}" if name else f"parameters: {message}")

    def without_effect(self, names: Sequence[str]) -> str:
        """The patterns of `parameters` that match none of these names, in words; empty where each matches some."""
        idle = [rule.match for rule in self.parameters if not any(fnmatchcase(name, rule.match) for name in names)]
        if not idle:
            return ""
        near = get_close_matches(idle[0], names, NEAR, cutoff=0)
        more = f", ... ({len(names)} in all)" if len(names) > len(near) else ""
        return (
            f"parameters: match: expected patterns of registered names, such as {', '.join(near)}{more}, got "
            f"{', '.join(map(repr, idle))}: without effect so far"
        )

    @property
    def workers_meet(self) -> bool:
        """Workers dial each other."""
        return self.parts > 1 or self.factors == "workers"

    @property
    def keep_versions(self) -> bool:
        """Shards keep the version that a worker coming back may have to read again."""
        return self.on_worker_loss == "wait"


UNSPELLED = ("parameters", "workers_max", "server_machines")  # a table, and what a range of `workers` or `servers` says
SPELLED = tuple(name for name in RunConfig.model_fields if name not in UNSPELLED)  # flags and variables
