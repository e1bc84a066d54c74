"""Fixture that gives each test a process harness and kills its processes afterward."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.processes.helpers import ProcessHarness


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[ProcessHarness]:
    instance = ProcessHarness(tmp_path)
    try:
        yield instance
    finally:
        instance.close()
