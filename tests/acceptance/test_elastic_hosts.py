"""`psctl run --on ssh` while hosts vanish, return or are added. A stand-in for ssh runs all hosts on loopback."""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from ps.control.admin_client import fetch_status
from ps.launch.engines.placement import RELAY_COMMAND
from ps.launch.engines.remote_process_proxy import ATTEMPTS_VARIABLE, DISCONNECTED_MARKER, EXIT_MARKER
from tests.integration.launch.fake_controller import CHECKOUT
from tests.integration.processes.helpers import wait_until

DEADLINE_S = 300.0

# Like sshd during an outage, `sleep` keeps the input of the remote side open after the connection has ended.
SSH = """#!/bin/bash
host=${@: -2:1}
[ -e $host.gone ] && echo "ssh: connect to host $host port 22: No route to host" >&2 && exit 255
echo $$ >> $host.pids
exec 3< <(exec 2>&-; cat; [ -e $host.cut ] && exec sleep 600)
TEST_HOST=$host bash -c "${@: -1}" <&3 2> >(echo $BASHPID >> $host.pids; exec cat >&2)
"""
SITE = """
import os, socket
socket.gethostname = lambda: os.environ.get("TEST_HOST", "launcher")
"""
LAUNCHER = """
from ps.cli.main import main
from ps.launch.engines import host_probe
host_probe.local_addresses = lambda: ["127.0.0.1"]
main()
"""
# Every example adds 1 to its own element. Training is slow until the file "finish" exists.
TRAIN = """
import os, time, numpy as np, ps, ps.data
with ps.connect() as client:
    client.register({"w": np.zeros(2000, np.float32)})
    for step, batch in enumerate(ps.data.leased(2000, client, batch=4, epochs=1)):
        if step == 0:
            print("on", os.environ["TEST_HOST"])
        counts = np.zeros(2000, np.float32)
        counts[batch] = 1
        client.push_pull({"w": counts})
        time.sleep(0 if os.path.exists("finish") else 1)
"""


class Hosts:
    """A folder with the stand-in for ssh, and a job that runs in it."""

    def __init__(self, folder):
        self.folder, self.launcher = folder, None
        (folder / "ssh").write_text(SSH)
        (folder / "ssh").chmod(0o755)
        (folder / "train.py").write_text(TRAIN)
        (folder / "sitecustomize.py").write_text(SITE)

    def list(self, *names):
        (self.folder / "hosts.txt").write_text("\n".join(names))

    def start(self, *flags):
        env = {name: value for name, value in os.environ.items() if not name.startswith("PS_")}
        env |= {"PYTHONPATH": f"{CHECKOUT}:{self.folder}", "PATH": f"{self.folder}:{env['PATH']}"}
        env["TEST_FOLDER"] = str(self.folder)
        command = [sys.executable, "-c", LAUNCHER, "run", "--on=ssh", "--hosts=hosts.txt", "--optimizer=add"]
        command += ["--consistency=async", "--server-lease-s=9", "--save=model", *flags, "train.py"]
        with (self.folder / "output").open("w") as output:
            self.launcher = subprocess.Popen(command, cwd=self.folder, env=env, stdout=output, stderr=output)

    @property
    def output(self):
        return (self.folder / "output").read_text()

    def wait(self, what, condition):
        def is_met():
            time.sleep(0.2)  # leave the processors to the job
            assert self.launcher.poll() is None, self.output
            return condition()

        wait_until(what, is_met, DEADLINE_S)

    def wait_for(self, text, times=1):
        self.wait(text, lambda: self.output.count(text) >= times)

    def status(self):
        return fetch_status(re.findall(r"controller is at (\S+)\. ", self.output)[-1])

    def wait_until_replicated(self):
        self.wait("replication", lambda: all(server["protected"] for server in self.status()["servers"]))

    def wait_for_new_checkpoint(self):
        self.wait_for("Wrote checkpoint")
        in_progress = self.status()["checkpoint"]["number"] + 1
        self.wait("a checkpoint", lambda: self.status()["checkpoint"]["number"] > in_progress)

    def kill(self, host=""):
        """Kill the processes of one host, or all that this test has started."""
        marks = {f"TEST_FOLDER={self.folder}", *([f"TEST_HOST={host}"] if host else [])}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if marks <= set((process / "environ").read_text(errors="replace").split("\0")):
                    os.kill(int(process.name), signal.SIGKILL)

    def vanish(self, host):
        (self.folder / f"{host}.gone").touch()
        self.kill(host)

    def cut(self, host):
        """End the connections to a host, and leave its processes running."""
        for state in ("gone", "cut"):
            (self.folder / f"{host}.{state}").touch()
        for pid in (self.folder / f"{host}.pids").read_text().split():
            with suppress(OSError):
                if f"TEST_FOLDER={self.folder}\0" in Path(f"/proc/{pid}/environ").read_text(errors="replace"):
                    os.kill(int(pid), signal.SIGKILL)

    def restore(self, host):
        (self.folder / f"{host}.gone").unlink()

    def finish(self):
        """Let the job run to its end, and check that it has trained every example once."""
        (self.folder / "finish").touch()
        assert self.launcher.wait(DEADLINE_S) == 0, self.output
        assert set(load_file(self.folder / "model")["w"].tolist()) == {1.0}, self.output


@pytest.fixture
def hosts(tmp_path):
    hosts = Hosts(tmp_path)
    yield hosts
    hosts.kill()
    hosts.launcher.wait()


@pytest.mark.parametrize(("stderr", "is_disconnected"), [("Broken pipe", True), (EXIT_MARKER, False)])
def test_proxy_tells_a_lost_connection_from_exit_code_255(stderr, is_disconnected):
    command = [*RELAY_COMMAND, "sh", "-c", f"printf '{stderr}' >&2; exit 255", "---", "true"]
    result = subprocess.run(command, env={ATTEMPTS_VARIABLE: "1"}, capture_output=True, text=True, timeout=DEADLINE_S)
    assert result.returncode == 255
    assert result.stderr.splitlines() == [stderr, DISCONNECTED_MARKER] * is_disconnected


@pytest.mark.acceptance
def test_elastic_job_follows_its_hosts_and_resumes_after_everything_dies(hosts):
    flags = ["--workers=2:4", "--servers=2:3", "--replicas=2", "--checkpoint-dir=kept", "--checkpoint-every=5s"]
    flags += ["--state=state", "--resume=never"]
    hosts.list("h1", "h2")
    hosts.start(*flags)
    hosts.wait_for("] on h", 2)
    hosts.list("h1", "h2", "h3")
    hosts.wait_for("[worker 2] on h3")
    hosts.wait_until_replicated()
    hosts.vanish("h2")
    hosts.wait_for("Starting a replacement.")
    hosts.wait_until_replicated()
    hosts.restore("h2")
    hosts.wait_for("[worker 1] on h2", 2)
    hosts.wait_for_new_checkpoint()
    assert "Restarting all" not in hosts.output
    hosts.kill()
    hosts.launcher.wait()
    hosts.vanish("h1")
    hosts.start(*flags)
    hosts.wait_for("Resuming from checkpoint")
    hosts.finish()


@pytest.mark.acceptance
def test_job_survives_the_loss_of_its_connections_to_a_live_host(hosts):
    hosts.list("h1", "h2")
    hosts.start("--workers=2", "--servers=2")
    hosts.wait_for("] on h", 2)
    hosts.cut("h2")
    hosts.wait_for("[worker 1] on h1")
    hosts.restore("h2")
    hosts.wait_for("Host h2 is available.")
    hosts.finish()


@pytest.mark.acceptance
def test_server_range_restarts_from_its_checkpoint_without_the_lost_host(hosts):
    hosts.list("h1", "h2")
    hosts.start("--servers=2:2", "--checkpoint-dir=kept", "--checkpoint-every=2s", "--resume=never")
    hosts.wait_for("] on h")
    hosts.wait_for_new_checkpoint()
    hosts.vanish("h2")
    hosts.wait_for("Restarting all processes from the last checkpoint")
    hosts.finish()
