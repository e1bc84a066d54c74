"""For whom a worker waits, in words: what every deadline says when it runs out."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ps.messages import Waiting, Withheld
from ps.types import NOBODY
from ps.worker.core.actions import PullEntry
from ps.worker.io.context import Shared


class Missing:
    """Names worker, server, slice and clock, and the last sign of life."""

    def __init__(self, worker: Shared) -> None:
        self.worker = worker
        self._whom: int = NOBODY
        self.in_receive = False  # the last diagnosed wait is a `client.receive`

    def told(self, missing: Callable[[], str]) -> tuple[str, int]:
        """Why a wait goes on, in words, and the worker that it is for; -1: who is missing is silent, or not known."""
        self._whom, self.in_receive = NOBODY, False
        return missing(), self._whom

    def described(self, note: Waiting | Withheld) -> str:
        """Whom a wait is for, in words."""
        if note.silent_s < 0:
            return f"worker {note.worker}, at clock {note.clock}, which has never joined"
        self._whom = int(note.worker)
        return f"worker {note.worker}, at clock {note.clock}, last heard {note.silent_s:.1f} s ago"

    def silent_shards(self) -> str:
        """Servers that have not answered Join or Init."""
        silent = [
            s
            for s in range(self.worker.config.servers)
            if s not in self.worker.session.welcomed or s in self.worker.session._inits
        ]
        return f"no answer from {', '.join(f'server {s}{self._last_heard(s)}' for s in silent)}"

    def _last_heard(self, shard: int) -> str:
        heard = self.worker.session.heard.get(shard)
        return " (never heard)" if heard is None else f" (last heard {self.worker.port.now() - heard:.1f} s ago)"

    def of_pull(self, entry: PullEntry) -> str:
        """Which servers have not answered, and for whom they wait."""
        parts = []
        for shard, (ids, _) in entry.missing.items():
            name = self.worker.keyspace.describe(ids[0])
            note = entry.note
            if note is None or note.slice not in ids:
                who = f"has not answered{self._last_heard(shard)}"
            elif note.worker >= 0:
                who = f"waits for {self.described(note)}"
                if note.worker == self.worker.rank:
                    model = self.worker.config.consistency
                    who += f": this one; its push is not in yet, or the gate of {model} is closed for all"
            else:
                who = "has no initial values yet; the lowest live rank must call register"
            parts.append(f"pull of {name} at clock {entry.clock}: server {shard} {who}")
        return "; ".join(parts)

    def at_barrier(self, barrier: int) -> str:
        """Which worker has not reached a barrier, in words, as the controller last said."""
        if self.worker.behind is None or self.worker.behind.id != barrier:
            return f"barrier {barrier}: the controller has not answered"
        return f"barrier {barrier}: waits for {self.described(self.worker.behind)}"

    def at_mail(self, box: str = "", unread: Sequence[str] = ()) -> str:
        """For whose array this worker waits, or who has not taken one in, as the controller last said."""
        clock, behind = self.worker.session.clock, self.worker.behind
        self.in_receive = bool(box)
        what = f"mailbox {box!r}: nothing has come at clock {clock} from" if box else "mail has not been taken in by"
        others = ", ".join(map(repr, unread))
        who = "another part of the model" if behind is None else self.described(behind)
        return f"{what} {who}{f' (but to {others})' if others else ''}"

    def at_close(self) -> str:
        """Who may need this worker's mail again."""
        who = "the others" if self.worker.behind is None else self.described(self.worker.behind)
        return f"close: keeps its mail for {who}"

    def at_portion(self, question: int) -> str:
        """Whose portion of the data `minimise` waits for, in words, as the controller last said."""
        if self.worker.behind is None or self.worker.behind.id != question:
            return "minimise: the controller has not answered"
        return f"minimise: waits for {self.described(self.worker.behind)}, which computes the last of the data"

    def at_registration(self, batch: int) -> str:
        """Who has not confirmed a batch, or not sent its initial values."""
        if self.worker.behind is None or self.worker.behind.id != batch:
            return f"register: batch {batch} is not placed; some server has not confirmed it"
        return f"register: batch {batch} waits for {self.described(self.worker.behind)}"

    def verdicts(self) -> str:
        """Which pushes wait for their verdict, in words."""
        parts = []
        for entry in list(self.worker.session.pushes.values())[:3]:
            slice_id, (seq, _) = next(iter(entry.open.items()))
            shard = self.worker.session.shard_S[slice_id]
            what = "no verdict"
            if slice_id in entry.gathered:
                what, self._whom = "gathered, its commit waits for other workers", self.worker.rank
            where = f"server {shard}{self._last_heard(shard)}"
            parts.append(
                f"push {seq} of {self.worker.keyspace.describe(slice_id)} at clock {entry.clock}: {what}, {where}"
            )
        silent = ", ".join(f"server {shard}" for shard in sorted({shard for shard, _ in self.worker.session._ticks}))
        return "; ".join(parts) or f"{silent} has not confirmed a tick"
