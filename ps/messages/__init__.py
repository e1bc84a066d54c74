"""The protocol messages exchanged by workers, servers and the controller, one class per message.

`_E` lists are parallel: entry i describes slice `slice_E[i]`, a cluster-wide slice id. A `_K` list is either parallel
to them or empty, which means zero for every slice. Payloads follow the header as raw buffers, one per slice, in the
order of `slice_E`. A push may append further buffers that several of its frames share.

`data`, `workers`, `shards` and `p2p` group the messages by sender and receiver. `lbfgs` holds the messages of
`client.minimize`, and `fields` defines the field types.
"""

from __future__ import annotations

from ps.messages.codec_ids import FACTORS, RAW, SAME
from ps.messages.data import (
    Ask,
    Gap,
    Init,
    InitDone,
    Join,
    Leave,
    LeaveDone,
    Probe,
    Pull,
    Push,
    Read,
    Rejected,
    Tick,
    Ticked,
    Values,
    Verdicts,
    Waiting,
    Welcome,
)
from ps.messages.fields import (
    BATCH_MAX,
    IN_ORDER,
    RATE_MAX,
    TEXT_MAX,
    Array64,
    AtClock,
    Code,
    Codecs,
    Counts,
    Flag,
    Ids,
    Number,
    Real,
    RecordedSpec,
    RecordedSpecs,
    Spec,
    Specs,
    Text,
    Worker,
)
from ps.messages.lbfgs import (
    MEMORY_MAX,
    POINT,
    SUM,
    VALUES,
    Combine,
    Combined,
    Counted,
    Found,
    Gradients,
    Point,
    Portion,
    Seek,
    Summed,
    Term,
    WantPoint,
)
from ps.messages.p2p import BlockedOnReceive, Factored, Mail, MailHad, Missed, Partner, PartnerOver
from ps.messages.shards import (
    Committed,
    CommittedByAll,
    Confirmed,
    Copied,
    Cut,
    Fed,
    Follow,
    Followed,
    Had,
    Lead,
    Led,
    Lost,
    Passed,
    Place,
    Placed,
    Rate,
    Rest,
)
from ps.messages.workers import (
    LOG_VALUES_MAX,
    Barrier,
    BarrierOpen,
    BatchAsked,
    BatchReady,
    Blocked,
    Done,
    Enroll,
    Enrolled,
    EpochDone,
    EpochEnd,
    KeepState,
    Lease,
    Leased,
    Log,
    LrSet,
    Progress,
    Register,
    Registered,
    SetLr,
    Skipped,
    StateKept,
    Stop,
    Withheld,
    Written,
)

__all__ = [
    "TEXT_MAX", "Worker", "Number", "AtClock", "Ids", "Counts", "Array64", "Text", "Flag", "Real", "Codecs", "RATE_MAX",
    "RAW", "FACTORS", "SAME", "IN_ORDER", "Code", "Spec", "Specs", "RecordedSpec", "RecordedSpecs", "BATCH_MAX",
    "LOG_VALUES_MAX",
    "Join", "Init", "Push", "Tick", "Pull", "Read", "Leave", "Ask", "Welcome", "InitDone", "Verdicts", "Gap",
    "Ticked", "Values", "Waiting", "LeaveDone", "Rejected", "Probe",
    "Enroll", "Enrolled", "Register", "Registered", "BatchReady", "BatchAsked", "Progress", "Barrier", "BarrierOpen",
    "Done", "EpochDone", "EpochEnd", "Skipped", "Lease", "Leased", "Withheld", "SetLr", "LrSet", "Log", "Stop",
    "Blocked",
    "KeepState", "StateKept", "Written",
    "Place", "Placed", "Committed", "CommittedByAll", "Lost", "Rate", "Rest", "Confirmed", "Cut", "Passed", "Led",
    "Lead", "Copied", "Followed", "Follow", "Fed", "Had",
    "Mail", "MailHad", "Partner", "PartnerOver", "Missed", "BlockedOnReceive", "Factored",
    "MEMORY_MAX", "VALUES", "POINT", "SUM", "Seek", "Portion", "Summed", "Found", "Term", "Combine", "Combined",
    "WantPoint", "Point", "Gradients", "Counted",
]  # fmt: skip
