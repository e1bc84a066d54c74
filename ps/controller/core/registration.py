"""Parameter registration: place the slices on shards, have one worker initialize them, then release all workers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from sys import maxsize

from ps.config.auto_compression import Decision
from ps.controller.core.actions import ControlSend
from ps.controller.core.context import ControllerContext
from ps.controller.core.optimizer_change_on_resume import ResumedOptimizer
from ps.controller.core.registration_conflicts import RegistrationVotes, RequestedParameters
from ps.errors import ConfigError
from ps.keyspace import Keyspace, Parameter, empty_map, place_slices
from ps.messages import (
    OptimizerChange,
    PlaceSlices,
    Register,
    RegisterReply,
    RegistrationPoll,
    RegistrationReady,
    Rejected,
    SlicesPlaced,
    Spec,
)
from ps.tables.initializers import build_initializer
from ps.types import server_peer, worker_peer

CodecChooser = Callable[[list[Parameter], float], tuple[Decision, list[Parameter]]]  # second argument: bytes/s


@dataclass(slots=True)
class RegistrationState:
    """The parameters of one `register` call, and the workers that wait for their placement and initialization."""

    votes: RegistrationVotes  # each worker's request; placement follows the first
    placement: PlaceSlices
    decision: Decision
    unconfirmed: set[int]  # shards that have not confirmed the placement
    initializer_rank: int = -1  # the rank chosen to send the initial values
    ready: bool = False  # the shards have the initial values
    is_resumed: bool = False  # restored from a checkpoint, so a majority of workers cannot override it
    waiting: set[int] = field(default_factory=set)  # worker ranks
    non_owners: set[int] = field(default_factory=set)  # ranks whose pipeline stage does not own these parameters

    @property
    def arrived(self) -> set[int]:
        """The ranks that have made this `register` call, whether or not their parameters agree."""
        return self.votes.voters | self.non_owners


class ParameterRegistry:
    """The controller's record of a job's `register` calls (registrations), and the resulting placement of slices.

    Args:
        choose_codecs: Assigns codecs to parameters if the run uses `compression=auto`.
        check_optimizer: Raises ConfigError if the optimizer requested by a script is not allowed.
    """

    def __init__(
        self,
        context: ControllerContext,
        stages: int,
        choose_codecs: CodecChooser | None,
        check_optimizer: Callable[[str], object],
    ) -> None:
        self._context, self._shards, self._stages = context, context.shards, stages
        self._choose_codecs, self._check_optimizer = choose_codecs, check_optimizer
        self.keyspace = Keyspace()
        self.map = empty_map(self._shards)
        self.registrations: list[RegistrationState] = []
        self.optimizer = ""  # the optimizer requested by the script, if any
        self._confirmed = [0] * self._shards  # number of registrations that each shard has confirmed
        self.checkpoint_reference = ""  # phrase that names the resumed checkpoint in mismatch errors
        self._pending: set[int] = set()  # registrations that a worker is waiting for
        self._early: dict[int, set[int]] = {}  # registration -> ranks of other stages that arrived before its owner
        self.first_held_rank = maxsize  # from this rank on, a first request is placed only once all have voted
        self._held: dict[int, Register] = {}  # such requests, by rank
        self._absent = 0  # the rank last found not to have made the first registration
        self._resumed_optimizer: ResumedOptimizer | None = None  # until a resumed script has requested its optimizer
        self._is_switching = False  # shards have yet to confirm that optimizer
        context.worker_handlers |= {
            RegistrationReady: lambda message: self.on_initialized(message.batch, int(message.worker)),
            RegistrationPoll: lambda message: self.on_wait_query(message.batch, int(message.worker)),
        }
        context.peer_handlers[SlicesPlaced] = lambda _, message: self.on_placed(message.shard, message.epoch)

    def resume(
        self,
        saved: Sequence[tuple[RequestedParameters, tuple[Spec, ...], Decision]],
        reference: str,
        optimizer: ResumedOptimizer | None = None,
    ) -> None:
        """Restore a checkpoint's registrations before any worker registers.

        The shards load the values before they confirm the placement.

        Args:
            saved: For each registration, the original request, the final specs and the compression decision.
            reference: Phrase that names the checkpoint in mismatch errors.
            optimizer: Lets the first worker request another optimizer than the saved one.
        """
        self.checkpoint_reference, self._resumed_optimizer = reference, optimizer
        for request, resolved, decision in saved:
            self._place(request, [spec.to_parameter() for spec in resolved], resolved, decision)
            self.registrations[-1].ready = self.registrations[-1].is_resumed = True

    def on_initialized(self, number: int, rank: int) -> None:
        """Record that the initial values of one `register` call's parameters have reached the shards."""
        if number < len(self.registrations):
            self.registrations[number].ready = True
            self._wait_for(number, rank)

    def register(self, register: Register) -> None:
        """Handle a worker's registration. The first request determines the placement, and later ones must match it."""
        if not self.registrations and self._stages == 1 and register.specs and register.worker >= self.first_held_rank:
            self._held[int(register.worker)] = register
        else:
            self._register(register)
        self._release_held()

    def _release_held(self) -> None:
        """Handle the held requests once the placement is known, or else once all are in, the most common first."""
        if not self._held or not (self.registrations or all(rank in self._held for rank in self._context.members.live)):
            return
        held, self._held = self._held, {}
        requests = {rank: RequestedParameters(held[rank].specs, held[rank].optimizer) for rank in sorted(held)}
        votes = RegistrationVotes(requests[min(held)])
        for rank, request in requests.items():
            votes.add(rank, request)
        majority = votes.ranks[votes.winner(all_arrived=True)]
        for rank in sorted(held, key=lambda rank: (rank not in majority, rank)):
            self._register(held[rank])

    def _register(self, register: Register) -> None:
        rank, number = int(register.worker), register.batch
        if not register.specs:
            self._early.setdefault(number, set()).add(rank)
            self._notify_other_stages(number)
            return
        try:
            if number > len(self.registrations):
                raise ConfigError(f"register: expected registration number {len(self.registrations)}, got {number}")
            if number == len(self.registrations):
                self._add(register)
            elif self._resumed_optimizer is not None:
                self._adopt_optimizer(register, self._resumed_optimizer)
        except ConfigError as error:
            self._context.post(worker_peer(rank), Rejected(register.incarnation, str(error), fenced=False))
            return
        votes = self.registrations[number].votes
        if self.registrations[number].is_resumed and (
            reason := votes.checkpoint_mismatch(
                RequestedParameters(register.specs, register.optimizer), self.checkpoint_reference
            )
        ):
            self._context.post(worker_peer(rank), Rejected(register.incarnation, reason, fenced=False))
            return
        if votes.add(rank, RequestedParameters(register.specs, register.optimizer)):
            self._context.members[rank].registered = True
            self._wait_for(number, rank)
        if votes.has_conflict:
            self._pending.add(number)
            self._resolve_conflict(number)

    def _adopt_optimizer(self, register: Register, resumed: ResumedOptimizer) -> None:
        """Switch the shards to the optimizer of the first script that registers after a resume."""
        if register.optimizer != self.optimizer:
            try:
                spec = resumed.resolve(register.optimizer, self.checkpoint_reference)
            except ConfigError as error:
                raise ConfigError(f"register: {error}") from None
            self._check_optimizer(spec)
            self.optimizer, self._is_switching = register.optimizer, True
            for registration in self.registrations:
                requests = registration.votes.requests
                requests[0] = requests[0]._replace(optimizer=self.optimizer)
                registration.placement = replace(registration.placement, optimizer=self.optimizer)
            self._context.command_shards(lambda number: OptimizerChange(number, spec), [])
        self._resumed_optimizer = None

    def on_command_confirmed(self) -> None:
        """Release the waiting workers once every shard has switched to their optimizer."""
        if self._is_switching and not self._context.is_unconfirmed(OptimizerChange):
            self._is_switching = False
            for number in sorted(self._pending):
                self._advance(number)

    def _notify_other_stages(self, number: int) -> None:
        """Send the placement to the workers of other pipeline stages, which then wait for initialization too."""
        if number >= len(self.registrations):
            return
        registration = self.registrations[number]
        for rank in sorted(self._early.pop(number, ())):
            registration.non_owners.add(rank)
            self._context.members[rank].registered = True
            self._context.post(worker_peer(rank), registration.placement)
            self._wait_for(number, rank)

    def _add(self, register: Register) -> None:
        if register.optimizer != self.optimizer:
            if self.registrations:
                expected, got = self.optimizer or "none", register.optimizer or "none"
                raise ConfigError(f"register: optimizer: expected {expected} as in the first call, got {got}")
            self._check_optimizer(register.optimizer)
        specs, bandwidth = register.specs, register.link
        duplicate = next((spec.name for spec in specs if spec.name in self.keyspace.index_of), None)
        if duplicate is not None and self._stages > 1:
            raise ConfigError(
                f"register: parameter {duplicate!r} is already registered by another pipeline stage. Register only "
                "this stage's parameters (see ps.torch.Pipeline), or run without --pipeline-stages."
            )
        parameters: list[Parameter] = [spec.to_parameter() for spec in specs]
        for table in [parameter for parameter in parameters if parameter.buckets]:
            build_initializer(table.first)  # reject an invalid initializer here, before it fails on the servers
        decision = Decision("", "")
        if self._choose_codecs is not None:
            if not bandwidth > 0:
                raise ConfigError(f"register: link: expected bytes per second > 0, got {bandwidth!r}")
            decision, parameters = self._choose_codecs(parameters, bandwidth)
        resolved = (
            specs if self._choose_codecs is None else tuple(Spec.from_parameter(parameter) for parameter in parameters)
        )
        self._place(RequestedParameters(specs, register.optimizer), parameters, resolved, decision)

    def _place(
        self, request: RequestedParameters, parameters: list[Parameter], resolved: tuple[Spec, ...], decision: Decision
    ) -> None:
        ids = self.keyspace.extend(parameters)
        self.map = place_slices(self.keyspace.slices, self.map)
        number = len(self.registrations)
        self.optimizer = request.optimizer
        placement = (self.map.epoch, self.map.shard_S[ids.start :])
        placed = PlaceSlices(number, resolved, *placement, self.optimizer)
        self.registrations.append(
            RegistrationState(RegistrationVotes(request), placed, decision, set(range(self._shards)))
        )
        for shard in range(self._shards):
            self._context.post(server_peer(shard), placed)
        for reader in self._context.readers:
            self._context.post(reader, placed)
        self._notify_other_stages(number)

    def on_placed(self, shard: int, epoch: int) -> None:
        """Record that a shard has created its slices for all `register` calls up to placement number `epoch`."""
        for number in range(self._confirmed[shard], len(self.registrations)):
            registration = self.registrations[number]
            if registration.placement.epoch > epoch:
                break
            self._confirmed[shard] += 1
            registration.unconfirmed.discard(shard)
            self._advance(number)

    # Waiting workers

    def on_wait_query(self, number: int, rank: int) -> None:
        """Tell a worker that is blocked in `register` which worker it is waiting for."""
        if rank in self._held:
            absent = next(other for other in self._context.members.live if other not in self._held)
            self._context.post(worker_peer(rank), self._context.waiting_for(absent, number))
        if rank in self._early.get(number, ()):
            self._report_awaited_stage(number, rank)
        if number >= len(self.registrations) or self.registrations[number].unconfirmed:
            return
        registration = self.registrations[number]
        if rank in registration.waiting:
            self._report_awaited(number, rank)
        elif (arrived := registration.arrived) and registration.votes.has_conflict:  # the vote is still undecided
            absent = next((other for other in self._context.members.live if other not in arrived), rank)
            self._context.post(worker_peer(rank), self._context.waiting_for(absent, number))

    def _report_awaited_stage(self, number: int, rank: int) -> None:
        """Tell a worker which pipeline stage has yet to make this `register` call.

        Stages register in turn, so the registration number identifies the stage.
        """
        context, stages = self._context, self._stages
        stage = number % stages
        owners = [other for other in context.members.live if other % stages == stage]
        own_peer = rank - rank % stages + stage
        if owners:
            context.post(worker_peer(rank), context.waiting_for(own_peer if own_peer in owners else owners[0], number))
        else:
            self._fail_uninitialized(number)

    def _fail_uninitialized(self, number: int) -> None:
        """Fail the job, because every worker that could initialize these parameters is gone."""
        stage = number % self._stages
        self._context.stop(f"all workers of pipeline stage {stage} were lost before initializing its parameters", True)

    def _wait_for(self, number: int, rank: int) -> None:
        """Mark a worker as blocked until the shards have these parameters' initial values."""
        registration = self.registrations[number]
        registration.waiting.add(rank)
        self._pending.add(number)
        self._context.set_idle([rank], True)
        self._advance(number)
        if rank in registration.waiting and not registration.unconfirmed:
            self._report_awaited(number, rank)

    def _advance(self, number: int) -> None:
        """Once a registration is placed, ask its lowest live rank for initial values; once those arrive, release all.

        The first registration also waits for all initial workers, so that they start clock 0 together.
        """
        registration = self.registrations[number]
        if registration.unconfirmed or self._is_switching:
            return
        if not registration.ready:
            first = self._lowest_owner(registration)
            if registration.initializer_rank < 0 and first in registration.waiting:
                registration.initializer_rank = first
                self._reply(number, first)
            elif first < 0 and self._context.members.live:
                self._fail_uninitialized(number)
        elif self._awaited(number) < 0:
            for rank in sorted(registration.waiting):
                self._reply(number, rank)
            if not registration.votes.has_conflict:
                self._pending.discard(number)

    def _lowest_owner(self, registration: RegistrationState) -> int:
        """Return the lowest live rank that owns these parameters, or -1."""
        return next((rank for rank in self._context.members.live if rank not in registration.non_owners), -1)

    def _awaited(self, number: int) -> int:
        """Return the rank that is holding up a `register` call, or -1."""
        registration, context = self.registrations[number], self._context
        if not registration.ready:
            return (
                registration.initializer_rank
                if registration.initializer_rank >= 0
                else self._lowest_owner(registration)
            )
        if not number:
            self._absent = context.members.find_lagging(self._absent, lambda member: not member.registered)
            return self._absent
        return -1

    def _report_awaited(self, number: int, rank: int) -> None:
        if (awaited := self._awaited(number)) >= 0:
            self._context.post(worker_peer(rank), self._context.waiting_for(awaited, number))

    def _reply(self, number: int, rank: int) -> None:
        registration = self.registrations[number]
        registration.waiting.discard(rank)
        placement = (
            registration.placement.epoch,
            registration.placement.shard_E,
            *registration.decision,
            registration.votes.order_of(rank),
        )
        self._context.set_idle(
            [rank], False, [ControlSend(worker_peer(rank), RegisterReply(number, not registration.ready, *placement))]
        )

    def remove_worker(self, rank: int) -> None:
        """Stop waiting for a worker that has left or restarted. The lowest live rank takes over its initialization."""
        self._held.pop(rank, None)
        self._release_held()
        for ranks in self._early.values():
            ranks.discard(rank)
        for number in sorted(self._pending):
            registration = self.registrations[number]
            registration.waiting.discard(rank)
            if registration.initializer_rank == rank:
                registration.initializer_rank = -1
            self._advance(number)
            if registration.votes.has_conflict:
                self._resolve_conflict(number)

    def _resolve_conflict(self, number: int) -> None:
        """Reject the minority's requests once a majority is known. Fail the job if a minority request was placed."""
        context, votes = self._context, self.registrations[number].votes
        arrived = self.registrations[number].arrived
        winner = votes.winner(all(rank in arrived for rank in context.members.live))
        if winner < 0:
            return
        losers = sorted(set().union(*votes.ranks[:winner], *votes.ranks[winner + 1 :]) - votes.ranks[winner])
        reasons = {rank: votes.rejection_reason(rank, winner) for rank in losers}
        for rank, reason in reasons.items():
            incarnation = context.members[rank].incarnation
            context.post(worker_peer(rank), Rejected(incarnation, reason, fenced=False))
        votes.drop_rejected()
        if winner:
            context.stop(reasons[losers[0]], failed=True)
