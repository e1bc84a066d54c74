"""A batch that is too large to travel is refused in words, before anybody hears of it."""

from __future__ import annotations

from dataclasses import fields

import pytest

from ps import wire
from ps.errors import ConfigError
from ps.messages import BATCH_MAX, Register, Spec
from ps.types import WorkerId
from ps.worker.ops import registration

JOB = bytes(16)
SPEC = Spec("w", (8,), "float32", 1.0, None, None, None, False, 1 << 20)


def test_more_parameters_than_one_call_takes() -> None:
    with pytest.raises(ConfigError, match="at most 1048576 parameters in one call, got 1048577; register them in sev"):
        registration._checked(JOB, Register(WorkerId(0), 1, 0, (SPEC,) * (BATCH_MAX + 1)))


def test_names_that_are_too_long_together(monkeypatch: pytest.MonkeyPatch) -> None:
    register = Register(WorkerId(0), 1, 0, tuple(Spec(f"{i:0500d}", *_rest(SPEC)) for i in range(2200)))
    assert wire.decode(registration._checked(JOB, register).header, JOB) == [register]
    monkeypatch.setattr(registration, "BATCH_BYTES_MAX", 1 << 20)
    with pytest.raises(ConfigError, match=r"names and shapes of at most 1\.0 MiB in one call, got 1\.1 MiB"):
        registration._checked(JOB, register)


def _rest(spec: Spec) -> tuple[object, ...]:
    return tuple(getattr(spec, field.name) for field in fields(spec)[1:])
