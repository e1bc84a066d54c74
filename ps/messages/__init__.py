"""The protocol messages exchanged by workers, servers and the controller, one class per message.

`_E` lists are parallel: entry i describes slice `slice_E[i]`, a cluster-wide slice id. A `_K` list is either parallel
to them or empty, which means zero for every slice. Payloads follow the header as raw buffers, one per slice, in the
order of `slice_E`. A push may append further buffers that several of its frames share. `_P` lists are parallel
to each other, but not to the slices.

`data_plane`, `worker_control`, `server_control` and `p2p` group the messages by sender and receiver. `lbfgs` holds the
messages of `client.minimize`, `fields` defines the field types, and `codec_ids` lists the reserved codec ids.
"""

from __future__ import annotations

from ps.messages import collectives, data_progress, final_checkpoint, outage, state_transfer  # noqa: F401 (registers their wire codes)
from ps.messages.checkpoint_hold import CutTaken, Holding, HoldReleased, WorkerHeld
from ps.messages.codec_ids import FACTORS, RAW, UNCHANGED
from ps.messages.data_plane import (
    Gap,
    Init,
    InitDone,
    Join,
    JoinReply,
    Leave,
    LeaveDone,
    Probe,
    Pull,
    PullReply,
    Push,
    PushResults,
    PushStatusRequest,
    Read,
    Rejected,
    Tick,
    TickAck,
    Waiting,
)
from ps.messages.fields import (
    IDENTITY_ORDER,
    RATE_MAX,
    REGISTRATION_PARAMETERS_MAX,
    TEXT_MAX,
    Array64,
    ClockField,
    Codecs,
    Counts,
    Flag,
    Ids,
    Number,
    PushStatus,
    RankField,
    Real,
    RecordedSpec,
    RecordedSpecs,
    Spec,
    Specs,
    Text,
)
from ps.messages.lbfgs import (
    MEMORY_MAX,
    POINT,
    SUM,
    VALUES,
    CombineVectors,
    DotProducts,
    GradientsAck,
    MinimizeResult,
    PointReply,
    PointRequest,
    Term,
    WorkGradients,
    WorkItem,
    WorkRequest,
    WorkResult,
)
from ps.messages.p2p import BlockedOnReceive, P2PAck, P2PMessage, PeerEnded, PeerFactors, PeerStarted, PeerStatusRequest
from ps.messages.server_control import (
    AssignFollower,
    CheckpointCut,
    CommandAck,
    Committed,
    CommittedByAll,
    CutMissed,
    FollowerStatus,
    LrChange,
    OptimizerChange,
    PlaceSlices,
    PrimaryChanged,
    Promote,
    ReplicationAck,
    ReplicationEntry,
    SlicesPlaced,
    SyncRequest,
    WorkerIdle,
    WorkerLost,
)
from ps.messages.worker_control import (
    LOG_VALUES_MAX,
    Barrier,
    BarrierOpen,
    Blocked,
    CaptureState,
    CheckpointFileWritten,
    Done,
    Enroll,
    EnrollReply,
    EpochDone,
    EpochEnd,
    ExamplesSkipped,
    LeaseDeferred,
    LeaseGranted,
    LeaseRequest,
    LogMetrics,
    LrSet,
    ProgressReport,
    Register,
    RegisterReply,
    RegistrationPoll,
    RegistrationReady,
    SetLr,
    StateCaptured,
    Stop,
)

__all__ = [
    "TEXT_MAX", "RankField", "Number", "ClockField", "Ids", "Counts",
    "Array64", "Text", "Flag", "Real", "Codecs", "RATE_MAX",
    "RAW", "FACTORS", "UNCHANGED", "IDENTITY_ORDER", "PushStatus", "Spec", "Specs",
    "RecordedSpec", "RecordedSpecs", "REGISTRATION_PARAMETERS_MAX",
    "LOG_VALUES_MAX",
    "Join", "Init", "Push", "Tick", "Pull", "Read", "Leave",
    "PushStatusRequest", "JoinReply", "InitDone", "PushResults", "Gap",
    "TickAck", "PullReply", "Waiting", "LeaveDone", "Rejected", "Probe",
    "Enroll", "EnrollReply", "Register", "RegisterReply", "RegistrationReady",
    "RegistrationPoll", "ProgressReport", "Barrier", "BarrierOpen",
    "Done", "EpochDone", "EpochEnd", "ExamplesSkipped", "LeaseRequest",
    "LeaseGranted", "LeaseDeferred", "SetLr", "LrSet", "LogMetrics", "Stop",
    "Blocked",
    "CaptureState", "StateCaptured", "CheckpointFileWritten",
    "Holding", "WorkerHeld", "CutTaken", "HoldReleased", "OptimizerChange",
    "PlaceSlices", "SlicesPlaced", "Committed", "CommittedByAll", "WorkerLost", "LrChange",
    "WorkerIdle", "CommandAck", "CheckpointCut", "CutMissed", "PrimaryChanged",
    "Promote", "FollowerStatus", "AssignFollower", "SyncRequest", "ReplicationEntry", "ReplicationAck",
    "P2PMessage", "P2PAck", "PeerStarted", "PeerEnded", "PeerStatusRequest", "BlockedOnReceive", "PeerFactors",
    "MEMORY_MAX", "VALUES", "POINT", "SUM", "WorkRequest", "WorkItem", "WorkResult",
    "MinimizeResult", "Term", "CombineVectors", "DotProducts",
    "PointRequest", "PointReply", "WorkGradients", "GradientsAck",
]  # fmt: skip
