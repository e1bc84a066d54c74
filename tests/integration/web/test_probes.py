"""The PS_HTTP endpoint of a script that is started without a launcher."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import closing

import pytest

from ps.errors import ConfigError
from ps.web import probes
from ps.web.http import HttpServer, text_reply
from ps.web.probes import HTTP_VARIABLE, process_probes


def test_public_address_requires_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(HTTP_VARIABLE, "0.0.0.0:0")
    monkeypatch.setattr(probes, "_probes", None)  # discard state from earlier tests
    with pytest.raises(ConfigError, match=r"PS_HTTP: Listening on '0\.0\.0\.0' requires a cluster key"):
        process_probes(None)


def test_forked_child_does_not_keep_port_of_dead_parent() -> None:
    script = """
import os, sys
from ps.web.probes import process_probes
process_probes(None)
if os.fork():
    os._exit(0)
sys.stdin.read()
"""
    env = {**os.environ, HTTP_VARIABLE: "127.0.0.1:0"}
    with subprocess.Popen(
        [sys.executable, "-c", script], stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env
    ) as parent:
        assert parent.stderr is not None
        (address,) = re.findall(r"http://(.*)/", parent.stderr.readline())
        assert parent.wait(30) == 0
        with closing(HttpServer(address, lambda request: text_reply("the next one"))) as server:
            assert server.address == address
