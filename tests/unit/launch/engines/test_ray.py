"""The Ray backend's addresses and options. `tests/integration/engines` runs it on a real cluster."""

import sys
from unittest import mock

import pytest

from ps.errors import ConfigError
from ps.launch.engines import base, ray


@pytest.mark.parametrize("address", ["head:10001", "ray://head:10001"])
def test_address_may_have_a_scheme(monkeypatch, address):
    monkeypatch.setitem(sys.modules, "ray", library := mock.Mock())
    monkeypatch.setattr(base, "socket", sockets := mock.Mock())
    ray._connect(address)
    assert sockets.create_connection.call_args.args[0] == ("head", 10001)
    assert library.init.call_args.kwargs["address"] == address


@pytest.mark.parametrize("seconds", ["0", "nan", "inf"])
def test_start_timeout_must_be_a_deadline(seconds):
    with pytest.raises(ConfigError, match="--start-timeout: expected positive seconds"):
        ray.describe_plan(base.BackendRequest(None, f"--start-timeout {seconds}", 2))
