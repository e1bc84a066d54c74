"""Batches of parameters: placed on shards, given their first values by one worker, told to everybody."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from ps.config.auto import Decision
from ps.controller.core.actions import Send
from ps.controller.core.context import ControllerContext
from ps.controller.core.registration_conflicts import Claim, Claims
from ps.errors import ConfigError
from ps.keyspace import Keyspace, Parameter, empty_map, place
from ps.messages import Place, Register, Registered, Rejected, Spec
from ps.tables.initializers import first
from ps.types import server_peer, worker_peer

Settle = Callable[[list[Parameter], float], tuple[Decision, list[Parameter]]]  # of a batch, over a link of bytes/s


@dataclass(slots=True)
class Batch:
    """One registered batch of parameters and who waits for its placement and initial values."""

    claims: Claims  # what each worker has asked for; it was placed as the first did
    place: Place
    decision: Decision
    unconfirmed: set[int]  # shards that do not know it yet
    initialiser: int = -1  # the worker that was told to send the initial values
    ready: bool = False  # the shards have them
    is_resumed: bool = False  # from a checkpoint: what it says holds, however many workers say something else
    waiting: set[int] = field(default_factory=set)  # worker ranks
    without: set[int] = field(default_factory=set)  # ranks whose part of the model has other parameters

    @property
    def heard(self) -> set[int]:
        """Ranks that have registered it, in whatever words."""
        return self.claims.heard | self.without


class Batches:
    """All batches of the job. settle: gives parameters their codecs, where the run leaves that to the controller;
    check_optimizer raises ConfigError for one that a script cannot have."""

    def __init__(
        self, context: ControllerContext, stages: int, settle: Settle | None, check_optimizer: Callable[[str], object]
    ) -> None:
        self._context, self._shards, self._stages = context, context.shards, stages
        self._settle, self._check_optimizer = settle, check_optimizer
        self.keyspace = Keyspace()
        self.map = empty_map(self._shards)
        self.all: list[Batch] = []
        self.optimizer = ""  # the script's, where it has asked for one
        self._confirmed = [0] * self._shards  # batches that each shard knows
        self.like = ""  # names the checkpoint that the run goes on from
        self._open: set[int] = set()  # batches that somebody waits for
        self._early: dict[int, set[int]] = {}  # batch -> ranks without it that have asked before it was there
        self._absent = 0  # a rank that had not registered the first batch when somebody last looked

    def resume(self, made: Sequence[tuple[Claim, tuple[Spec, ...], Decision]], like: str) -> None:
        """Before anybody registers: all batches of a checkpoint, each as it was asked for and as it was settled. Their
        values are there once every shard has confirmed them. like: names the checkpoint to a worker that differs."""
        self.like = like
        for claim, settled, decision in made:
            self._place(claim, [spec.parameter() for spec in settled], settled, decision)
            self.all[-1].ready = self.all[-1].is_resumed = True

    def ready(self, number: int, rank: int) -> None:
        """The initial values of this batch are in."""
        if number < len(self.all):
            self.all[number].ready = True
            self._wait_for(number, rank)

    def register(self, register: Register) -> None:
        """A worker's batch: the first that asks has it placed, the others must ask for the same."""
        rank, number = int(register.worker), register.batch
        if not register.specs:
            self._early.setdefault(number, set()).add(rank)
            self._tell_those_without(number)
            return
        try:
            if number > len(self.all):
                raise ConfigError(f"register: expected batch {len(self.all)}, got {number}")
            if number == len(self.all):
                self._add(register)
        except ConfigError as error:
            self._context.post(worker_peer(rank), Rejected(register.incarnation, str(error), fenced=False))
            return
        claims = self.all[number].claims
        if self.all[number].is_resumed and (why := claims.wrong(Claim(register.specs, register.optimizer), self.like)):
            self._context.post(worker_peer(rank), Rejected(register.incarnation, why, fenced=False))
            return
        if claims.take(rank, Claim(register.specs, register.optimizer)):
            self._context.members[rank].registered = True
            self._wait_for(number, rank)
        if claims.differ:
            self._open.add(number)
            self._judge(number)

    def _tell_those_without(self, number: int) -> None:
        """Workers that hold another part of the model hear what this batch is, and wait for it like the others."""
        if number >= len(self.all):
            return
        batch = self.all[number]
        for rank in sorted(self._early.pop(number, ())):
            batch.without.add(rank)
            self._context.members[rank].registered = True
            self._context.post(worker_peer(rank), batch.place)
            self._wait_for(number, rank)

    def _add(self, register: Register) -> None:
        if register.optimizer != self.optimizer:
            if self.all:
                expected, got = self.optimizer or "none", register.optimizer or "none"
                raise ConfigError(f"register: optimizer: expected {expected} as in the first batch, got {got}")
            self._check_optimizer(register.optimizer)
        specs, link = register.specs, register.link
        known = next((spec.name for spec in specs if spec.name in self.keyspace.index_of), None)
        if known is not None and self._stages > 1:
            raise ConfigError(
                f"register: parameter {known!r}: expected those of this part of the model alone, got one that another "
                f"part has registered; see ps.torch.Pipeline, or start the run without --parts"
            )
        parameters: list[Parameter] = [spec.parameter() for spec in specs]
        for table in [one for one in parameters if one.buckets]:
            first(table.first)  # else it is the servers that fail
        decision = Decision("", "")
        if self._settle is not None:
            if not link > 0:
                raise ConfigError(f"register: link: expected bytes per second > 0, got {link!r}")
            decision, parameters = self._settle(parameters, link)
        settled = specs if self._settle is None else tuple(Spec.of(parameter) for parameter in parameters)
        self._place(Claim(specs, register.optimizer), parameters, settled, decision)

    def _place(self, claim: Claim, parameters: list[Parameter], settled: tuple[Spec, ...], decision: Decision) -> None:
        ids = self.keyspace.extend(parameters)
        self.map = place(self.keyspace.slices, self.map)
        number = len(self.all)
        self.optimizer = claim.optimizer
        where = (self.map.epoch, self.map.shard_S[ids.start :])
        placed = Place(number, settled, *where, self.optimizer)
        self.all.append(Batch(Claims(claim), placed, decision, set(range(self._shards))))
        for shard in range(self._shards):
            self._context.post(server_peer(shard), placed)
        for reader in self._context.readers:
            self._context.post(reader, placed)
        self._tell_those_without(number)

    def placed(self, shard: int, epoch: int) -> None:
        """A shard knows all batches up to this placement map."""
        while (number := self._confirmed[shard]) < len(self.all) and self.all[number].place.epoch <= epoch:
            self._confirmed[shard] += 1
            self.all[number].unconfirmed.discard(shard)
            self._go_on(number)

    # ---- who waits --------------------------------------------------------------------------------------------------

    def ask(self, number: int, rank: int) -> None:
        """The worker still waits for this batch, and hears for whom."""
        if rank in self._early.get(number, ()):
            self._ask_for_part(number, rank)
        if number >= len(self.all) or self.all[number].unconfirmed:
            return
        if rank in self.all[number].waiting:
            self._tell_awaited(number, rank)
        elif (heard := self.all[number].heard) and self.all[number].claims.differ:  # whoever is right
            absent = next((other for other in self._context.members.live if other not in heard), rank)
            self._context.post(worker_peer(rank), self._context.waiting_for(absent, number))

    def _ask_for_part(self, number: int, rank: int) -> None:
        """Parts register in turns: so it is known who has to, though nobody has yet."""
        context, parts = self._context, self._stages
        part = number % parts
        there, own = [one for one in context.members.live if one % parts == part], rank - rank % parts + part
        if there:
            context.post(worker_peer(rank), context.waiting_for(own if own in there else there[0], number))
        else:
            self._end_without(number)

    def _end_without(self, number: int) -> None:
        """All that could have given this batch its values are gone."""
        part = number % self._stages
        self._context.stop(f"part {part} of the model: all workers that have it were lost before it had values", True)

    def _wait_for(self, number: int, rank: int) -> None:
        """The worker rests until the batch is ready."""
        batch = self.all[number]
        batch.waiting.add(rank)
        self._open.add(number)
        self._context.set_idle([rank], True)
        self._go_on(number)
        if rank in batch.waiting and not batch.unconfirmed:
            self._tell_awaited(number, rank)

    def _go_on(self, number: int) -> None:
        """Once a batch is placed, the lowest live rank is to send its values; all are answered after that.

        Of the first batch when all that the run began with have registered it: clock 0 opens for everybody at once.
        """
        batch = self.all[number]
        if batch.unconfirmed:
            return
        if not batch.ready:
            first = self._first(batch)
            if batch.initialiser < 0 and first in batch.waiting:
                batch.initialiser = first
                self._answer(number, first)
            elif first < 0 and self._context.members.live:
                self._end_without(number)
        elif self._awaited(number) < 0:
            for rank in sorted(batch.waiting):
                self._answer(number, rank)
            if not batch.claims.differ:
                self._open.discard(number)

    def _first(self, batch: Batch) -> int:
        """The lowest live rank that has these parameters; -1: nobody."""
        return next((rank for rank in self._context.members.live if rank not in batch.without), -1)

    def _awaited(self, number: int) -> int:
        """Whom the others wait for before they go on with this batch; -1: nobody."""
        batch, context = self.all[number], self._context
        if not batch.ready:
            return batch.initialiser if batch.initialiser >= 0 else self._first(batch)
        if not number:
            self._absent = context.members.behind(self._absent, lambda member: not member.registered)
            return self._absent
        return -1

    def _tell_awaited(self, number: int, rank: int) -> None:
        if (awaited := self._awaited(number)) >= 0:
            self._context.post(worker_peer(rank), self._context.waiting_for(awaited, number))

    def _answer(self, number: int, rank: int) -> None:
        batch = self.all[number]
        batch.waiting.discard(rank)
        where = (batch.place.epoch, batch.place.shard_E, *batch.decision, batch.claims.order_of(rank))
        self._context.set_idle([rank], False, [Send(worker_peer(rank), Registered(number, not batch.ready, *where))])

    def forget(self, rank: int) -> None:
        """The worker is gone, or has started again: what it was to send, the lowest live rank sends."""
        for ranks in self._early.values():
            ranks.discard(rank)
        for number in sorted(self._open):
            batch = self.all[number]
            batch.waiting.discard(rank)
            if batch.initialiser == rank:
                batch.initialiser = -1
            self._go_on(number)
            if batch.claims.differ:
                self._judge(number)

    def _judge(self, number: int) -> None:
        """Tells the odd ones out, as soon as it is known who they are. Where their batch was placed, the job ends."""
        context, claims = self._context, self.all[number].claims
        heard = self.all[number].heard
        winner = claims.winner(all(rank in heard for rank in context.members.live))
        if winner < 0:
            return
        losers = sorted(set().union(*claims.ranks[:winner], *claims.ranks[winner + 1 :]) - claims.ranks[winner])
        reasons = {rank: claims.against(rank, winner) for rank in losers}
        for rank, why in reasons.items():
            incarnation = context.members[rank].incarnation
            context.post(worker_peer(rank), Rejected(incarnation, why, fenced=False))
        claims.drop_others()
        if winner:
            context.stop(reasons[losers[0]], failed=True)
