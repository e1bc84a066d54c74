"""Emulated hosts that boot, fail and lose their links, for tests and benchmarks of whole jobs. Requires root."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from ps.experiments import netlab

CHECKOUT = Path(__file__).resolve().parents[1]
PSCTL = (sys.executable, "-m", "ps.cli.main")
SSHD = "/usr/sbin/sshd"
# With its own process ids, a host's processes are as invisible to the controller as those of a real machine.
ISOLATE = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")
INIT = 'mkdir -p /run/sshd; "$@" & while :; do sleep 3600; done'  # outlives sshd, and reaps orphans
SSHD_CONFIG = """
HostKey {folder}/ssh-key
AuthorizedKeysFile {folder}/ssh-key.pub
PidFile none
StrictModes no
PasswordAuthentication no
KbdInteractiveAuthentication no
LogLevel ERROR
SetEnv PYTHONPATH={checkout} HOME={folder}
"""
SSH_CONFIG = """
IdentityFile {folder}/ssh-key
IdentitiesOnly yes
IdentityAgent none
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
KexAlgorithms curve25519-sha256
"""


def unavailable_reason(needs_ssh: bool = False) -> str | None:
    """Return why this machine cannot emulate hosts, or None if it can."""
    if needs_ssh and not all(map(shutil.which, ("ssh", "ssh-keygen", SSHD))):
        return "OpenSSH is not installed (packages openssh-client and openssh-server)"
    return netlab.unavailable_reason()


def address(host: str) -> str:
    """Return the IP address of a host such as "h2"."""
    return netlab.ADDRESS.format(number=host.removeprefix("h"))


class EmulatedHosts:
    """The hosts h1, h2, ... of a private network. Their processes run in `folder`. Create it with `emulate_hosts`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._network = folder, f"ps{secrets.token_hex(4)}"
        self._netlab = (sys.executable, "-I", str(netlab.BUNDLED), "--lab", self._network)
        self._env = {name: value for name, value in os.environ.items() if not name.startswith("PS_")}
        self._env["PYTHONPATH"] = str(CHECKOUT)
        self._children: list[subprocess.Popen[bytes]] = []

    def netlab(self, *args: str) -> str:
        """Run a command of the emulator, such as `cut h2 --to h3`, and return its output."""
        command = [*self._netlab, *args]
        return subprocess.check_output(command, text=True, timeout=netlab.COMMAND_TIMEOUT_S)

    def start(
        self, host: str, *command: str, log: str | None = None, env: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a command on a host. Its output is appended to the file `log`, by default HOST.log."""
        with (self.folder / (log or f"{host}.log")).open("ab") as output:
            child = subprocess.Popen(
                [*self._netlab, "run", host, "--", *command],
                cwd=self.folder,
                env=self._env if env is None else {**env, "PYTHONPATH": str(CHECKOUT)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # Linux shares the processors among sessions first
            )
        self._children.append(child)
        return child

    def output(self, host: str, *command: str) -> str:
        """Run a command on a host and return its standard output, even if it fails."""
        argv, timeout_s = [*self._netlab, "run", host, "--", *command], netlab.COMMAND_TIMEOUT_S
        result = subprocess.run(argv, cwd=self.folder, env=self._env, capture_output=True, text=True, timeout=timeout_s)
        return result.stdout

    def processes(self, host: str) -> dict[int, list[str]]:
        """Return the command line of each process on a host, by pid."""
        commands = {}
        for pid in subprocess.check_output(["ip", "netns", "pids", f"{self._network}-{host}"], text=True).split():
            with suppress(OSError):  # it has exited
                commands[int(pid)] = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]
        return {pid: command for pid, command in commands.items() if command}

    def configure_ssh(self) -> Path:
        """Create a key for `boot`, and return the configuration file with which `ssh -F` logs in."""
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.folder / "ssh-key"], check=True)
        (self.folder / "sshd-config").write_text(SSHD_CONFIG.format(folder=self.folder, checkout=CHECKOUT))
        (self.folder / "ssh-config").write_text(SSH_CONFIG.format(folder=self.folder))
        return self.folder / "ssh-config"

    def boot(self, host: str) -> None:
        """Connect a host and start its SSH server."""
        self.netlab("mend", host)
        self.start(host, *ISOLATE, "sh", "-c", INIT, "init", SSHD, "-D", "-e", "-f", str(self.folder / "sshd-config"))

    def power_off(self, host: str) -> None:
        """Make a host vanish without closing its connections."""
        self.netlab("cut", host)
        for pid in self.processes(host):
            send_signal(pid, signal.SIGKILL)

    def close(self) -> None:
        """Kill all processes on the hosts and remove the network."""
        for child in self._children:  # one that has only just started is not on its host yet
            child.kill()
            child.wait()
        self.netlab("down")


def send_signal(pid: int, number: signal.Signals) -> None:
    """Signal a process unless it has exited."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


@contextmanager
def emulate_hosts(count: int, folder: Path) -> Iterator[EmulatedHosts]:
    """Create a network of `count` hosts, and remove it at the end."""
    hosts = EmulatedHosts(folder)
    try:
        hosts.netlab("up", str(count))
        yield hosts
    finally:
        hosts.close()
