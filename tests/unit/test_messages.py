"""Tests that every message type has a unique, stable code and survives a serialization round trip."""

from __future__ import annotations

import dataclasses
import inspect
import re
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ps import messages, wire, wire_fields
from ps.errors import ConfigError
from ps.keyspace import Options, Parameter
from ps.messages import Spec, version_pulls
from ps.types import WorkerId

JOB = bytes(16)
MESSAGES = sorted(wire.CODES.values(), key=lambda cls: cls.__name__)


def field_values(expected: str, length: int) -> st.SearchStrategy[Any]:
    """Build a value strategy from a field type's description. Packed arrays get `length` entries."""
    number = {name: int(text) for name, text in re.findall(r"(at most|in \[) ?(-?\d+)", expected)}
    if expected.startswith("none or "):
        return st.none() | field_values(expected.removeprefix("none or "), length)
    if match := re.fullmatch(r"a list of at most \d+: (.*)", expected):
        return st.lists(field_values(match[1], length), max_size=3).map(tuple)
    if match := re.fullmatch(r"a (?:list|table) of at most \d+ (\w+)", expected):
        return st.lists(instances(getattr(messages, match[1])), max_size=3).map(tuple)
    if match := re.fullmatch(r"an integer in \[(-?\d+), (\d+)\]", expected):
        return st.integers(int(match[1]), int(match[2]))
    if match := re.fullmatch(r"(an array of )?packed ([<|]\w\d) >= (\d)(?: and <= (\d))?", expected):
        numbers = st.integers(int(match[3]), int(match[4] or np.iinfo(match[2]).max))
        lists = st.lists(numbers, min_size=length, max_size=length)
        return lists.map(lambda numbers: np.array(numbers, np.int64)) if match[1] else lists
    if expected.startswith("text of at most "):
        return st.text(st.characters(exclude_categories=["Cs"]), max_size=number["at most"] // 4)
    if re.fullmatch(r"at most \d+ bytes", expected):
        return st.binary(max_size=64)
    return {"a finite float": st.floats(allow_nan=False, allow_infinity=False), "a boolean": st.booleans()}[expected]


@st.composite
def instances(draw: st.DrawFn, cls: type[Any]) -> Any:
    """Draw an arbitrary instance of a message class."""
    length = draw(st.integers(0, 4))  # parallel arrays must have the same length
    return cls(*(draw(field_values(kind.expected, length)) for kind in wire_fields._layout(cls).kinds))


def deep_equal(left: Any, right: Any) -> bool:
    """Compare two values recursively by type and content."""
    if isinstance(left, np.ndarray):
        return left.dtype == right.dtype and np.array_equal(left, right)
    if dataclasses.is_dataclass(left):
        fields = dataclasses.fields(left)
        return type(left) is type(right) and all(
            deep_equal(getattr(left, f.name), getattr(right, f.name)) for f in fields
        )
    if isinstance(left, tuple):
        return len(left) == len(right) and all(map(deep_equal, left, right))
    return type(left) is type(right) and bool(left == right)


@pytest.mark.parametrize("cls", MESSAGES, ids=lambda cls: cls.__name__)
@settings(max_examples=15)
@given(data=st.data())
def test_message_round_trips(cls: type[Any], data: st.DataObject) -> None:
    message = data.draw(instances(cls))
    (decoded,) = wire.decode(wire.encode(JOB, message), JOB)
    assert deep_equal(message, decoded)


def test_every_message_class_has_unique_code() -> None:
    """Specs, terms and push statuses are nested in other messages, so they have no code."""
    modules = messages, messages.data_progress, messages.final_checkpoint, messages.state_transfer, version_pulls
    classes = {
        cls
        for module in (*modules, messages.data_plane, messages.outage, messages.collectives)
        for _, cls in inspect.getmembers(module, inspect.isclass)
    }
    exported = {cls for cls in classes if cls.__module__.startswith("ps.messages.")} - {
        messages.Spec,
        messages.RecordedSpec,
        messages.PushStatus,
        messages.Term,
    }
    assert exported == set(MESSAGES)
    assert len(wire.CODES) == len(wire.CODE_OF) == len(exported)
    assert all(wire.CODES[code] is cls for cls, code in wire.CODE_OF.items())


def test_messages_use_slots() -> None:
    """Immutability is enforced by the type checker; see `ps.types.frozen`."""
    for cls in MESSAGES:
        assert cls.__slots__ == tuple(field.name for field in dataclasses.fields(cls)), cls


def test_message_codes_are_stable() -> None:
    """Changing the meaning of a code requires a new wire version."""
    assert " ".join(f"{code}:{cls.__name__}" for code, cls in sorted(wire.CODES.items())) == (
        "1:Join 2:Init 3:Push 4:Tick 5:Pull 6:Read 7:Leave 8:PushStatusRequest 20:JoinReply 21:InitDone "
        "22:PushResults 23:Gap 24:TickAck 25:PullReply 26:Waiting 27:LeaveDone 28:Rejected 29:PullVersions "
        "30:PullStatusRequest 31:PullStatus 32:Reconnected 33:TransferProgress "
        "40:Enroll 41:EnrollReply "
        "42:Register 43:RegisterReply 44:PlaceSlices 45:SlicesPlaced 46:ProgressReport 47:Committed 48:CommittedByAll "
        "49:Barrier 50:BarrierOpen 51:Stop 52:WorkerLost 53:Done 54:EpochDone 55:EpochEnd 56:ExamplesSkipped 57:SetLr "
        "58:LogMetrics 59:RegistrationReady 60:LrSet 61:LrChange 62:WorkerIdle 63:CommandAck 64:Probe 65:LeaseRequest "
        "66:LeaseGranted 67:LeaseDeferred 68:RegistrationPoll 69:Blocked 70:CaptureState 71:StateCaptured "
        "72:CheckpointFileWritten 73:CheckpointCut 74:CutMissed 75:PrimaryChanged 76:Promote 77:FollowerStatus "
        "78:AssignFollower 79:SyncRequest 80:ReplicationEntry 81:ReplicationAck 82:P2PMessage 83:P2PAck "
        "84:PeerStarted 85:PeerEnded 86:PeerStatusRequest 87:BlockedOnReceive 88:ServerUnreachable 89:KeepWaiting "
        "90:Holding 91:WorkerHeld 92:CutTaken 93:HoldReleased 94:OptimizerChange "
        "95:ExitState 96:FinalCutTaken 97:WriteProgress 98:Dropped "
        "100:WorkRequest 101:WorkItem "
        "102:WorkResult 103:MinimizeResult 104:CombineVectors 105:DotProducts 106:PointRequest 107:PointReply "
        "108:WorkGradients 109:GradientsAck 110:PeerFactors 111:OpenDataset 112:DataAssignment 113:RevokeData "
        "114:DataRevoked 115:DataTrained 116:DataSkipped 117:LastCursors 118:StepPeriod 119:AssignmentPoll "
        "120:ChiefChanged 121:StateAvailable 122:StateWanted 123:StateUpload 124:StateUploadAck 125:StateRequest "
        "126:StateDownload 127:EpochQuery 128:EpochReply 129:Collective 130:CollectiveDone "
        "131:ModelRequest 132:ModelWanted"
    )


def test_spec_round_trips_parameter() -> None:
    parameter = Parameter("w1", (3, 4), "bfloat16", Options(0.5, 0.01, "topk:ratio=0.1", "int8", True))
    assert Spec.from_parameter(parameter).to_parameter() == parameter


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (
            Spec("w", (2,), "complex64", 1.0, None, None, None, False, 1 << 20),
            "parameter 'w': expected dtype float16, bfloat16",
        ),
        (
            Spec("", (2,), "float32", 1.0, None, None, None, False, 1 << 20),
            "parameter name: expected 1 to 512 bytes, got ''",
        ),
        (
            Spec("w", (2**21, 2**20), "float32", 1.0, None, None, None, False, 1 << 20),
            "expected at most 1099511627776 elements",
        ),
        (
            Spec("w", (2,), "float32", -1.0, None, None, None, False, 1 << 20),
            "options.lr_scale: expected a finite number >= 0, got -1",
        ),
        (
            Spec("w", (2,), "float32", 1.0, -0.5, None, None, False, 1 << 20),
            "options.weight_decay: expected a finite number >= 0",
        ),
    ],
)
def test_invalid_spec_raises_descriptive_error(spec: Spec, text: str) -> None:
    (received,) = wire.decode(wire.encode(JOB, messages.Register(WorkerId(0), 1, 0, (spec,))), JOB)
    with pytest.raises(ConfigError, match=re.escape(text)):
        received.specs[0].to_parameter()
