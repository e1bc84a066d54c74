"""Progress lines for transfers that keep a call waiting for a long time."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable

from ps.worker.core.session import Session

FIRST_REPORT_S = 10.0
REPORT_INTERVAL_S = 30.0


class TransferReporter:
    """The printer of one blocking call's progress lines. It is silent while no payload advances."""

    def __init__(self, now: float) -> None:
        self._started_at = self._checked_at = now
        self.due_at = now + FIRST_REPORT_S  # when `report` must run next

    def report(self, now: float, progress_at: float, who: str, describe: Callable[[], str]) -> None:
        """Print a line if one is due and a payload has advanced in the later half of the time since the last."""
        if now < self.due_at:
            return
        if progress_at > (self._checked_at + now) / 2 and (text := describe()):
            print(f"ps: {who}: {text} after {now - self._started_at:.0f} s", file=sys.stderr, flush=True)
        self._checked_at, self.due_at = now, now + REPORT_INTERVAL_S


def describe_transfers(session: Session) -> str:
    """Describe how much of a worker's unfinished transfers is confirmed, or return "" if there are none."""
    pushes, pulls, nbytes_S = session.pushes.values(), session.pulls.values(), session.nbytes_S
    pushed = [i for push in pushes for ids in push.ids_by_shard.values() for i in ids]
    unsent = [i for push in pushes for i in push.open if i not in push.gathered]
    pulled = [i for pull in pulls for i in pull.slice_ids]
    missing = [i for pull in pulls for ids, _ in pull.missing.values() for i in ids if i not in pull.version_only]
    parts = (
        describe_share("sent", "initial values", session.init_slices, session.unacknowledged_inits, nbytes_S),
        describe_share("sent", "updates", pushed, unsent, nbytes_S),
        describe_share("received", "parameters", pulled, missing, nbytes_S),
    )
    return ", ".join(filter(None, parts))


def describe_share(verb: str, what: str, all_ids: Iterable[int], left_ids: Iterable[int], nbytes_S: list[int]) -> str:
    """Describe the completed share of a transfer by uncompressed size, or return "" if no slices are left."""
    total, left = (sum(nbytes_S[slice_id] for slice_id in ids) for ids in (all_ids, left_ids))
    return f"{verb} {100 * (total - left) // total}% of the {what}" if left else ""
