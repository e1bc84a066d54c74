"""Workers that all wait for each other: found once every one of them has said so again, and nothing has moved since."""

from __future__ import annotations

from collections.abc import Sequence

SETTLE_S = 3.0  # what was under way has arrived by then
NAMED = 4

REMEDY = (
    "each worker has to come through as many clocks and barriers as the others: share batches by ps.data.leased or "
    "ps.data.shard, or leave the barrier out"
)
MAIL_REMEDY = (
    "what one part of a model receives another one has to send, in the same clock and to a mailbox of the same name; "
    "all parts call the methods of a Pipeline alike"
)


class Knots:
    """Who waits for another worker. A worker that says something costs the same, however many there are."""

    def __init__(self) -> None:
        self._why: dict[int, tuple[int, str, bool]] = {}  # rank -> (blocking rank, description, in `receive`)
        self._since = 0.0  # when somebody last began or ended
        self._again: set[int] = set()  # who has said it again, SETTLE_S later or more

    def wait(self, rank: int, by: int, why: str, now: float, in_receive: bool = False) -> None:
        """This worker waits for that one."""
        if rank not in self._why:
            self._since = now
            self._again.clear()
        elif now - self._since >= SETTLE_S:
            self._again.add(rank)
        self._why[rank] = by, why, in_receive

    def go_on(self, rank: int, now: float) -> None:
        """This one does not, or no longer."""
        if self._why.pop(rank, None) is not None:
            self._since = now
            self._again.clear()

    def whom(self, rank: int) -> int:
        """For whom this worker waits; -1: it has not said so."""
        return self._why.get(rank, (-1, ""))[0]

    def tied(self, live: Sequence[int]) -> str:
        """What is wrong where none of the live workers will ever go on; empty else. Said once."""
        if not live or len(self._again) < len(live) or not self._again.issuperset(live):
            return ""
        if not {self._why[rank][0] for rank in live} <= set(live):
            return ""  # a server has not heard yet that one of them is gone
        where = [f"worker {rank}: {self._why[rank][1]}" for rank in live[:NAMED]]
        more = f"; and {len(live) - NAMED} more" if len(live) > NAMED else ""
        remedy = MAIL_REMEDY if any(self._why[rank][2] for rank in live) else REMEDY
        self._why.clear()
        self._again.clear()
        return f"all workers wait for each other, and none is at work: {'; '.join(where)}{more}; {remedy}"
