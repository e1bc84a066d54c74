"""The address of a script that is started by itself: PS_HTTP."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import closing

import pytest

from ps.errors import ConfigError
from ps.web import probes
from ps.web.http import HttpServer, said
from ps.web.probes import VARIABLE, own_of_process


def test_others_reach_no_script_without_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, "0.0.0.0:0")
    monkeypatch.setattr(probes, "_own", None)  # no test before this one has asked
    with pytest.raises(ConfigError, match=r"PS_HTTP: expected a loopback address .*, got '0\.0\.0\.0'"):
        own_of_process(None)


def test_a_forked_child_does_not_keep_the_port_of_a_script_that_has_died() -> None:
    script = """
import os, sys
from ps.web.probes import own_of_process
own_of_process(None)
if os.fork():
    os._exit(0)
sys.stdin.read()
"""
    env = {**os.environ, VARIABLE: "127.0.0.1:0"}
    with subprocess.Popen(
        [sys.executable, "-c", script], stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env
    ) as parent:
        assert parent.stderr is not None
        (address,) = re.findall(r"http://(.*)/", parent.stderr.readline())
        assert parent.wait(30) == 0
        with closing(HttpServer(address, lambda request: said("the next one"))) as server:
            assert server.address == address
