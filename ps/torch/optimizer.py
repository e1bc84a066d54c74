"""The wrapper around a torch optimizer: a step sends the gradients and returns with the new values in place."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import finalize, ref

import torch

from ps.client.client import Client
from ps.compression.factors import Factors
from ps.config.conflicts import check_conflicts
from ps.config.features import TABLES, TORCH_CLIP_NORM, TORCH_OVERLAP, TORCH_PROCESS_GROUP, TORCH_SCALER
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.tables.rows import Rows
from ps.torch.embedding import embeddings_of
from ps.torch.factors import LinearFactors
from ps.torch.gradients import Gradients
from ps.torch.names import Enrolled, names_of
from ps.torch.optimizer_map import has_moments, rate_of
from ps.torch.overlap import Overlap, unhook
from ps.torch.param_groups import Rules
from ps.torch.pending_params import arrived
from ps.torch.process_group import About, member
from ps.torch.state import (
    Stateful,
    load_object_state,
    load_optimizer_state,
    load_random_state,
    object_state,
    optimizer_state,
    options_of,
    random_state,
    restored,
)
from ps.torch.tensors import Mirror, plain_model
from ps.torch.write_detection import Written, remember
from ps.types import Array

log = logging.getLogger("ps")


class DistributedOptimizer(torch.optim.Optimizer):
    """Trains `model` with all workers of the run; wrap one's own optimizer in it and change nothing else.

    Under bsp, ssp, quorum and async the servers do what `optimizer` would (its class, betas, weight decay, its groups'
    rates). Under `local` (local SGD, DiLoCo), `async_local` and `easgd` `optimizer` steps here, and every H steps the
    servers hear of it. Either way `step` takes the gradients as the script has left them, ends the clock, and returns
    with the new values in place: whoever looks at a parameter then sees what plain torch would show.

    All workers start from the values of the lowest rank. Set `examples` before `step` where workers take batches of
    different sizes: gradients are weighted by it.

    clip_norm: of the whole local gradient (Pascanu et al., ICML 2013), for scripts that do not clip themselves.
    scaler: a torch.amp.GradScaler, for scripts that call `step` instead of scaler.step(optimizer); a step whose
    gradients have overflowed contributes nothing; call scaler.update() as always.

    overlap: gradients leave while `backward` still computes, and `step` returns before the new values are there: each
    parameter waits for its own when somebody looks at it. So a slow link works while the script computes, and the
    first layers come first. What changes a gradient between `backward` and `step` is refused then. accumulate: calls of
    `backward` before each step, of which the last one sends; without overlap `step` takes what all have added up.

    process_group: all of its ranks are this one worker. Rank 0 has the client, for the others it is None. Gradients
    are averaged over the ranks, weighted by `examples`, before they are unscaled and clipped; each rank calls `step`
    equally often.

    Options of a group (rates, momentum, decay) may be scheduled; those of the lowest rank hold. Buffers (running means
    of batch norm) and parameters that no optimizer has stay each worker's own. Parameters without a gradient in some
    step contribute nothing to it. What a script writes into parameters holds for all workers: under `bsp`, where none
    may write something else than the others, and where one worker trains; else it holds here until the next step.
    Raises: ConfigError for what has no twin on the servers, or does not fit the model of another worker.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        client: Client | None,
        *,
        process_group: torch.distributed.ProcessGroup | None = None,
        clip_norm: float | None = None,
        scaler: torch.amp.GradScaler | None = None,
        accumulate: int = 1,
        overlap: bool = False,
    ) -> None:
        super().__init__(optimizer.param_groups, optimizer.defaults)
        self.param_groups, self.state = optimizer.param_groups, optimizer.state  # one and the same, for schedulers
        self.inner, self.client, self.model = optimizer, client, model
        self._groups: Any = None  # options as a state has them, once one was loaded
        self._has_schedule = self._has_warned = False
        self.examples = 1.0  # behind the gradients of this step, on this worker
        if accumulate < 1:
            raise ConfigError(f"accumulate: expected calls of backward per step >= 1, got {accumulate}")
        if clip_norm is not None and not clip_norm > 0:
            raise ConfigError(f"clip_norm: expected a norm > 0 or None, got {clip_norm}")
        _check(plain_model(model))
        features = {
            TORCH_OVERLAP: overlap,
            TORCH_CLIP_NORM: clip_norm is not None,
            TORCH_SCALER: scaler is not None,
            TORCH_PROCESS_GROUP: process_group is not None,
        }
        check_conflicts(features)
        own = [Mirror(name, parameter) for name, parameter in _parameters(model).items()]
        self._worker = member(client, process_group, own)
        if client is not None:
            check_conflicts(features, client.config.settings())
        self._steps_here, self._can_write = self._worker.ask(
            lambda client: [client.config.model().cadence.carries == "delta", client.can_write]
        )
        if not self._steps_here:  # else the wrapped one calls them itself
            self._optimizer_step_pre_hooks = optimizer._optimizer_step_pre_hooks
            self._optimizer_step_post_hooks = optimizer._optimizer_step_post_hooks
        self._rules = Rules(optimizer)
        self._trained: dict[str, Mirror] = {}
        self._written = Written(self._trained)
        self._overlap: Overlap | None = None
        self._join()
        self._tables = embeddings_of(model)
        if self._tables:
            features |= {TABLES: True, TORCH_SCALER: scaler is not None and scaler.is_enabled()}
            check_conflicts(features, prefix=f"table {next(iter(self._tables))!r}")
            assert client is not None  # only ranks of a process group have no client
            self._tables = names_of(client).register_tables(client, self._tables)
        self._gradients = Gradients(self._trained, clip_norm, scaler)
        self._factors: LinearFactors | None = None
        # torch.compile would trace what keeps factors; a group's mean, and what is clipped, is no product of them
        is_own = process_group is None and clip_norm is None and scaler is None and plain_model(model) is model
        if client is not None and is_own and not self._steps_here:
            self._factors = LinearFactors(model, self._trained, client)
            finalize(self, self._factors.end).atexit = False
        if client is not None and process_group is None:
            client.idle_clock = self._idle_clock
        if client is not None:
            self._save(client, scaler)
        if client is not None and overlap:
            self._overlap = Overlap(client, ref(self), self._trained, accumulate)

    @property
    def worker(self) -> About:
        """This worker's rank, clock and should_stop, and the run's size, as the client says; on all ranks of a group.

        There, as of the last step: so all ranks leave their loops together.
        """
        return self._worker.about

    # ---- the loop ---------------------------------------------------------------------------------------------------

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Ends this worker's clock. Returns what `closure` gives: the loss, as torch's optimizers do.

        Raises: DeadlineError, StoppedError; ConfigError for options without a twin, and for Inf that was written.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if self.client is not None:
            self._check_others(self.client)
        if self._overlap is not None:
            self.inner._opt_called = True  # type: ignore[attr-defined]
            self._overlap.step(self)
            if self._factors is not None:
                self._factors.clear()
            return loss
        parameters = [mirror.parameter for mirror in self._trained.values()]
        written = self._written.look() if self._looks else 0
        weight = self._worker.reduce(parameters, float(self.examples), written if self._can_write else 0)
        self.inner._opt_called = True  # type: ignore[attr-defined]  # else its own scheduler warns of a missing step
        is_fit = self._gradients.prepare(self)
        if self._steps_here and is_fit:
            self.inner.step()
        self._end_clock(lambda client: self._send(client, weight, is_fit))
        return loss

    def _check_others(self, client: Client) -> None:
        for other in names_of(client).optimizers:
            if other is not self and other._overlap is not None and other._overlap.has_begun:
                raise ConfigError(
                    "step: expected gradients of this optimizer alone since the last step, got some that have left "
                    "for another one, which has overlap=True; detach() what its model gives, or leave out overlap there"
                )

    def _end_clock(self, send: Callable[[Client], bool]) -> None:
        """What `send` has pulled is in place afterwards."""
        if self._worker.ask(send):
            self._worker.load(self._trained.values())
        self.came(self._trained.values())

    def came(self, mirrors: Iterable[Mirror]) -> None:
        """These have the values of the servers."""
        if self._looks:
            remember(mirrors)

    @property
    def _looks(self) -> bool:
        """Whether somebody has to hear of what the script writes into parameters."""
        can_warn = self.client is not None and not names_of(self.client).has_warned
        return self._can_write or (can_warn and not self._steps_here)

    def _send(self, client: Client, weight: float, is_fit: bool) -> bool:
        """Pushes the gradients of this clock, or what has moved, and ends it. True: new values have come."""
        if self._steps_here:
            client.step_to({name: mirror.read() for name, mirror in self._trained.items()}, weight)
            return self._tick(client)
        self._tell(client)
        grads = self._gradients.taken(self.thin) if is_fit else {}
        rows = self._taken_rows()
        if self._factors is not None:
            self._factors.clear()
        if grads or rows:
            client.push_pull({**grads, **rows}, weight, names=list(self._trained), out=self._arrays())
        else:
            self._tick(client)
        return True

    def _taken_rows(self) -> dict[str, Rows]:
        """The gradients of tables. Raises: ConfigError for a rate that they would not follow."""
        if not self._tables:
            return {}
        assert self.client is not None
        rate = names_of(self.client).table_rate
        if others := {rate_of(group) for group in self.param_groups} - {rate}:
            raise ConfigError(
                f"table {next(iter(self._tables))!r}: expected lr={rate:g} in all groups, as it began, got "
                f"{min(others):g}; tables follow no schedule of torch; --schedule is for all"
            )
        found = {name: module.take() for name, module in self._tables.items()}
        return {name: rows for name, rows in found.items() if rows is not None}

    def _tell(self, client: Client) -> None:
        """What the script has changed since the last step, beside gradients."""
        for (optimizer, lr, owner), names in self._rules.news(names_of(client).told):
            client.step_by(names, optimizer, lr, owner=owner)
        if self._can_write:
            if written := self._written.changes(client.pull):
                client.write(written)
        elif self._written.found and not names_of(client).has_warned:
            names_of(client).has_warned = True
            log.warning(
                "worker %d: parameter %r: expected the values of the last step, got others: under %s with %d workers "
                "they hold here until this step alone, as what the others have pushed meanwhile would be lost",
                client.rank, next(iter(self._written.found)), client.config.consistency, client.size,
            )  # fmt: skip

    def thin(self, mirror: Mirror) -> Factors | None:
        """What may travel in place of this gradient."""
        return None if self._factors is None else self._factors.take(mirror)

    def _tick(self, client: Client) -> bool:
        pulls = client.fetches_next or not self._steps_here
        client.tick()
        return pulls and self._pull(client)

    def _pull(self, client: Client) -> bool:
        client.pull(list(self._trained), out=self._arrays())
        return True

    def _arrays(self) -> dict[str, Array]:
        return {name: mirror.array for name, mirror in self._trained.items()}

    def _idle_clock(self, _: float) -> None:
        """Closes a clock without a gradient; the models follow what the others do meanwhile."""
        assert self.client is not None
        self._end_clock(self._tick)
        for other in names_of(self.client).optimizers:
            if other is not self:
                other._end_clock(other._pull)

    def begin_clock(self, client: Client) -> None:
        """See `Owner`."""
        if self._looks:
            self._written.look()
        self._tell(client)

    def check_clock(self, client: Client) -> None:
        """See `Owner`."""
        before = self._written.found
        if (self._looks and self._written.look() and self._written.found != before) or self._has_news(client):
            raise ConfigError(
                "step: expected parameters and options of groups as they were when the first gradients left, got "
                "others; write them before backward(), or behind step()"
            )

    def _has_news(self, client: Client) -> bool:
        return any(True for _ in self._rules.news(names_of(client).told))

    def zero_grad(self, set_to_none: bool = True) -> None:
        """As in torch; the gradients of tables go, too."""
        super().zero_grad(set_to_none)
        for module in self._tables.values():
            module.forget()

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """What torch.amp.GradScaler asks before it steps. Raises: ConfigError where it would leave rows scaled."""
        if self._tables:
            check_conflicts({TABLES: True, TORCH_SCALER: True}, prefix=f"table {next(iter(self._tables))!r}")
        return False

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within it `backward` only accumulates, as in DDP. Without overlap it always does."""
        with nullcontext() if self._overlap is None else self._overlap.silent():
            yield

    def synchronize(self) -> None:
        """Waits until all new values are in place. Only with overlap there is something to wait for, and only for what
        reads parameters past torch's Python interface, such as TorchScript and torch.func."""
        for mirror in self._trained.values():
            arrived(mirror.parameter)

    def follow_rate(self, client: Client) -> None:
        """Does nothing: rates travel with each step. For scripts that told them themselves."""

    def register_state(self, **owners: Stateful) -> None:
        """Adds what has `state_dict` and `load_state_dict` to this worker's state, `client.state()`, by its name here.

        A method, as a scheduler is made of this optimizer. Nothing on ranks above 0 of a process_group.
        Raises: ConfigError.
        """
        for name, owner in owners.items():
            if not (hasattr(owner, "state_dict") and hasattr(owner, "load_state_dict")):
                raise ConfigError(
                    f"register_state: {name}: expected state_dict and load_state_dict, got a {type(owner).__name__} "
                    f"without; client.register_state takes two functions"
                )
            if self.client is not None:
                get, load = partial(object_state, owner, name), partial(load_object_state, owner)
                self.client.register_state(name, get, load, moves_behind=True)
            self._has_schedule |= hasattr(owner, "last_epoch")
        self._load_groups(self._groups)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Of parameters that were frozen until now, or that the model has got since. All workers do so at one clock."""
        super().add_param_group(param_group)
        if hasattr(self, "_worker"):  # else torch builds its part of this object
            self._join()

    def state_dict(self) -> dict[str, Any]:
        """That of the wrapped optimizer: its groups; moments only under `local`, else the servers hold them."""
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Into the wrapped optimizer. Moments that servers hold stay as they are: says so where there are some."""
        exist = bool(state_dict["state"]) or self.worker.clock > 0  # accelerate loads what it has just been given
        exist = exist and not (self.client is not None and self.client.is_resuming)  # then servers go on, too
        if self.client is not None and exist and not self._steps_here and has_moments(self.inner):
            log.warning(
                "worker %d: load_state_dict: the options of its groups were loaded, but no moments: those of the "
                "servers stay as they are; a new optimizer begins without", self.client.rank
            )  # fmt: skip
        self.inner.load_state_dict(state_dict)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state

    # ---- inside -----------------------------------------------------------------------------------------------------

    def _join(self) -> None:
        """Registers what the run does not know yet; what the groups have that is new here is trained from now on."""
        parameters = _parameters(self.model)
        places = {id(one): place for place, one in enumerate(parameters.values())}
        groups = [
            [places.get(id(one), -1) for one in group["params"]] for group in self.param_groups[len(self._rules) :]
        ]
        if any(-1 in group for group in groups):
            raise ConfigError("optimizer: expected only parameters of the model, got others, too; wrap the whole model")
        told = Enrolled(*self._worker.ask(lambda client: names_of(client).enrol(client, parameters, groups)))
        mirrors = {name: Mirror(name, one) for name, one in zip(told.names, parameters.values(), strict=True)}
        self._trained |= {name: mirrors[name] for group in told.groups for name in group}
        if not self._trained:
            raise ConfigError("optimizer: expected parameters of this model, got none that may learn")
        if told.new:
            new = {name: mirrors[name] for name in told.new}
            self._worker.ask(lambda client: self._register(client, new))
            self._worker.load(new.values())
            if self._looks:
                remember(new.values())
        self._rules.add(told.groups)
        unhook(self._trained.values())  # of an optimizer that this one replaces
        if self._overlap is not None:
            self._overlap.hook()

    def _register(self, client: Client, new: dict[str, Mirror]) -> None:
        """Registers these and takes over what holds. The servers' optimizer is that of the first wrapper."""
        names = names_of(client)
        if not (names.optimizer or self._steps_here):
            first = self._rules.first()
            names.optimizer = first.optimizer.removesuffix("lr=1") + f"lr={first.lr!r}"
            if client.clock == 0:  # else others may have told something since
                names.told |= dict.fromkeys(self._trained, first)
        arrays = {name: one.read() for name, one in new.items()}
        frozen = dict.fromkeys(new.keys() - self._trained.keys(), Options(frozen=True))
        client.register(arrays, frozen, optimizer=names.optimizer, out=arrays)

    def _save(self, client: Client, scaler: torch.amp.GradScaler | None) -> None:
        """Registers what a checkpoint of this worker needs."""
        names = names_of(client)
        names.optimizers.add(self)
        names.wrapped += 1
        which = str(names.wrapped) if names.wrapped > 1 else ""

        this = ref(self)  # one that its script has let go has no state

        def get() -> Any:
            return None if (alive := this()) is None else optimizer_state(alive, names.name)

        def load(state: Any) -> None:
            if state is not None and (alive := this()) is not None:
                load_optimizer_state(alive, names.name, state)

        def groups() -> Any:
            return None if (alive := this()) is None else alive._groups_now()

        def load_groups(state: Any) -> None:
            if state is not None and (alive := this()) is not None:
                alive._load_groups(state)

        client.register_state(f"ps.torch.optimizer{which}", get, load)
        client.register_state(f"ps.torch.groups{which}", groups, load_groups, moves_behind=True)
        if not which:
            devices = [parameter.device for group in self.param_groups for parameter in group["params"]]
            client.register_state("ps.torch.random", partial(random_state, devices), load_random_state)
        if scaler is not None:
            self.register_state(**{f"ps.torch.scaler{which}": scaler})

    def _groups_now(self) -> Any:
        """Rates and other options, which schedules and scripts change behind a step."""
        if not (self._has_schedule or self._has_warned) and any("initial_lr" in group for group in self.param_groups):
            self._has_warned = True
            log.warning(
                "a schedule of learning rates is not part of this worker's state, and would begin anew; expected "
                "optimizer.register_state(schedule=schedule)"
            )
        return options_of(self)

    def _load_groups(self, state: Any) -> None:
        """Again behind each schedule that is registered: made anew, it has set the rates of its own beginning."""
        self._groups = state
        for group, options in zip(self.param_groups, state or (), strict=False):
            group.update(restored(options))


def _parameters(model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """By their own names, tied ones once. Raises: ConfigError for a model that has none, or none yet."""
    parameters = dict(plain_model(model).named_parameters())
    if not parameters:
        raise ConfigError("model: expected parameters, got none")
    lazy = [name for name, one in parameters.items() if isinstance(one, torch.nn.parameter.UninitializedParameter)]
    if lazy:
        raise ConfigError(
            f"parameter {lazy[0]!r}: expected values, got a lazy one; run one batch through the model first"
        )
    return parameters


def _check(model: torch.nn.Module) -> None:
    """Raises: ConfigError for wrappers that move gradients themselves, or keep parts of parameters only."""
    for module in model.modules():
        kind = type(module).__name__
        if kind == "DistributedDataParallel":
            raise ConfigError(
                f"model: expected one that exchanges no gradients itself, got {kind}; pass the module inside, and the "
                f"ranks that it was for as process_group="
            )
        if kind == "FullyShardedDataParallel" or hasattr(module, "unshard"):
            raise ConfigError(
                f"model: expected one that exchanges no gradients itself, got {kind} with parameters that are sharded, "
                f"while servers hold whole ones; pass the module before FSDP was applied, and process_group="
            )
