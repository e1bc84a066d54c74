"""Tests that an oversized registration fails with a clear error before it is sent."""

from __future__ import annotations

from dataclasses import fields

import pytest

from ps import wire
from ps.errors import ConfigError
from ps.messages import REGISTRATION_PARAMETERS_MAX, Register, Spec
from ps.types import WorkerId
from ps.worker.ops import registration

JOB = bytes(16)
SPEC = Spec("w", (8,), "float32", 1.0, None, None, None, False, 1 << 20)


def test_too_many_parameters_are_rejected() -> None:
    with pytest.raises(ConfigError, match="at most 1048576 parameters in one call, got 1048577; register them in sev"):
        registration._encode_registration(JOB, Register(WorkerId(0), 1, 0, (SPEC,) * (REGISTRATION_PARAMETERS_MAX + 1)))


def test_oversized_registration_header_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    register = Register(WorkerId(0), 1, 0, tuple(Spec(f"{i:0500d}", *_fields_after_name(SPEC)) for i in range(2200)))
    assert wire.decode(registration._encode_registration(JOB, register).header, JOB) == [register]
    monkeypatch.setattr(registration, "REGISTRATION_BYTES_MAX", 1 << 20)
    with pytest.raises(ConfigError, match=r"names and shapes of at most 1\.0 MiB in one call, got 1\.1 MiB"):
        registration._encode_registration(JOB, register)


def _fields_after_name(spec: Spec) -> tuple[object, ...]:
    return tuple(getattr(spec, field.name) for field in fields(spec)[1:])
