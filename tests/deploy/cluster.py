"""A real single-node Kubernetes cluster, isolated in Linux namespaces without external network access.

Pods mount this machine's programs and Python read-only, so no container image has to be built.
"""

from __future__ import annotations

import io
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

ROOT = Path(__file__).resolve().parents[2]
NODE_IP = "10.88.0.1"  # as seen from pods
PAUSE = "registry.example/pause:1"
CHECKOUT = "/checkout"  # mount point inside containers
SHARED = "shared"  # a folder with the same path on the host and in containers
API = f"https://{NODE_IP}:6443"
IMAGE = "registry.example/ps:1"  # the name used in the manifests; `write_images` creates it
PROGRAMS = {
    "kube-apiserver kube-controller-manager kube-scheduler": "conda-forge: kubernetes-server",
    "kubelet": "conda-forge: kubernetes-node",
    "kubectl": "conda-forge: kubernetes-client",
    "etcd": "conda-forge: etcd",
    "coredns": "conda-forge: coredns",
    "containerd ctr runc": "Debian: containerd runc",
    "ip": "Debian: iproute2",
}
CNI = Path("/usr/lib/cni")  # Debian: containernetworking-plugins
CGROUPS = Path("/sys/fs/cgroup")
UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
START_S, CALL_S = 60.0, 100.0
# kubelet would change these host-wide. Bind-mounting files with the expected values prevents that.
SYSCTL = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}


def unavailable_reason() -> str:
    """Return the reason why this machine cannot run the cluster, or "" if it can."""
    for names, package in PROGRAMS.items():
        for name in names.split():
            if shutil.which(name) is None:
                return f"{name} is not installed ({package})"
    if not cni_plugin_dir().is_dir():
        return "the CNI plug-ins are not installed (Debian: containernetworking-plugins)"
    group = next((path for path in (CGROUPS / "memory", CGROUPS) if path.is_dir()), CGROUPS)
    if (
        os.geteuid()
        or not os.access(group, os.W_OK)
        or subprocess.run([*UNSHARE, "true"], capture_output=True).returncode
    ):
        return "requires root and permission to create namespaces and cgroups"
    return ""


def cni_plugin_dir() -> Path:
    """Return the CNI plug-in folder, preferring the one under containerd's installation prefix."""
    in_prefix = Path(shutil.which("containerd") or "/usr/bin/x").parents[1] / "lib/cni"
    return in_prefix if in_prefix.is_dir() else CNI


class Cluster:
    """A handle to the running cluster."""

    def __init__(self, folder: Path, pid: int) -> None:
        self.folder = folder
        self.nsenter = ["nsenter", f"--net=/proc/{pid}/ns/net"]  # command prefix for entering its network
        self.shared = folder / SHARED
        self.env = {**os.environ, "KUBECONFIG": str(folder / "admin.conf")}

    def kubectl(self, *args: str, stdin: str | None = None, check: bool = True) -> str:
        """Run kubectl against the cluster and return its stdout."""
        command = [*self.nsenter, "kubectl", *args]
        result = subprocess.run(command, input=stdin, env=self.env, capture_output=True, text=True, timeout=CALL_S)
        assert not check or result.returncode == 0, f"kubectl {' '.join(args)}: {result.stderr}{result.stdout}"
        return result.stdout


@contextmanager
def cluster(folder: Path) -> Iterator[Cluster]:
    """Start a cluster that dies with this process. `folder` must be a short path because it holds Unix sockets."""
    command = ["setpriv", "--pdeathsig", "KILL", *UNSHARE, sys.executable, "-m", __name__, str(folder)]
    with open(folder / "cluster.log", "wb") as log:
        process = subprocess.Popen(
            command, cwd=ROOT, stdout=log, stderr=log, env={**os.environ, "PYTHONPATH": str(ROOT)}
        )
    try:
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        wait_until(lambda: (folder / "ready").exists(), process, folder)
        yield Cluster(folder, int(children.read_text()))
    finally:
        process.kill()
        process.wait()
        _remove_cgroups(folder.name)


def wait_until(condition: Any, process: subprocess.Popen[bytes] | None = None, folder: Path | None = None) -> None:
    deadline = time.monotonic() + START_S
    while not condition():
        log = (folder / "cluster.log").read_text()[-3000:] if folder else ""
        assert process is None or process.poll() is None, log
        assert time.monotonic() < deadline, f"Timed out after {START_S:g} s: {log}"
        time.sleep(0.05)


def _remove_cgroups(name: str) -> None:
    for top in [*CGROUPS.glob(f"*/{name}"), CGROUPS / name]:
        for path, _, _ in os.walk(top, topdown=False):
            for _ in range(100):
                with suppress(OSError):  # the cgroup still contains a process
                    os.rmdir(path)
                    break
                time.sleep(0.01)


# ---- Inside the namespaces ----


def main(folder: Path) -> None:
    """Start all cluster components and run until killed."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    for name, value in SYSCTL.items():
        override = folder / name.replace("/", ".")
        override.write_text(f"{value}\n")
        run("mount", "--bind", str(override), f"/proc/sys/{name}")
    (folder / "resolv.conf").write_text(f"nameserver {NODE_IP}\n")
    run("mount", "--bind", str(folder / "resolv.conf"), "/etc/resolv.conf")
    for command in (
        "link set lo up",
        "link add cni0 type bridge",
        f"addr add {NODE_IP}/16 dev cni0",
        "link set cni0 up",
        "route add default dev cni0",  # required by the API server
    ):
        run("ip", *command.split())
    processes = [*start_control_plane(folder), *start_node(folder)]
    admin = ["kubectl", f"--kubeconfig={folder}/admin.conf"]
    wait_until(
        lambda: "True" in output_of(*admin, "get", "nodes", "-o", "jsonpath={..conditions[?(@.type=='Ready')].status}")
    )
    wait_until(lambda: "default" in output_of(*admin, "get", "serviceaccounts", "-o", "name"))
    (folder / "ready").touch()
    print(f"ready, with {len(processes)} programs", flush=True)
    while True:
        os.wait()  # as PID 1 of the namespace, reap orphaned processes


def run(*args: str) -> None:
    subprocess.run(args, check=True)


def output_of(*args: str) -> str:
    return subprocess.run(args, capture_output=True, text=True).stdout


def spawn(folder: Path, name: str, *flags: str) -> subprocess.Popen[bytes]:
    with open(folder / f"{name}.log", "wb") as log:
        return subprocess.Popen([name, *flags], stdout=log, stderr=log)


def start_control_plane(folder: Path) -> list[subprocess.Popen[bytes]]:
    """Start etcd, the API server, the controller manager and the scheduler."""
    private = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = private.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    (folder / "accounts.pem").write_bytes(pem)
    token = secrets.token_hex(16)
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    (folder / "admin.conf").write_text(json.dumps(kubeconfig(token)))
    config = f"--kubeconfig={folder}/admin.conf"
    etcd = spawn(folder, "etcd", f"--data-dir={folder}/etcd", "--unsafe-no-fsync")
    api = spawn(
        folder,
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--cert-dir={folder}/certificates",
        f"--advertise-address={NODE_IP}",
        "--service-cluster-ip-range=10.96.0.0/24",
        "--kubelet-preferred-address-types=InternalIP",
        f"--token-auth-file={folder}/tokens.csv",
        "--authorization-mode=RBAC",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={folder}/accounts.pem",
        f"--service-account-signing-key-file={folder}/accounts.pem",
    )
    wait_until(lambda: output_of("kubectl", config, "get", "--raw=/readyz") == "ok")
    manager = spawn(
        folder,
        "kube-controller-manager",
        config,
        "--leader-elect=false",
        f"--service-account-private-key-file={folder}/accounts.pem",
    )
    return [etcd, api, manager, spawn(folder, "kube-scheduler", config, "--leader-elect=false")]


def kubeconfig(token: str) -> dict[str, Any]:
    """Return a kubeconfig that authenticates with `token`."""
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "lab", "cluster": {"server": API, "insecure-skip-tls-verify": True}}],
        "users": [{"name": "lab", "user": {"token": token}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        "current-context": "lab",
    }


def start_node(folder: Path) -> list[subprocess.Popen[bytes]]:
    """Start CoreDNS, containerd and kubelet."""
    (folder / "Corefile").write_text(
        f".:53 {{\n bind {NODE_IP}\n errors\n kubernetes cluster.local {{\n  kubeconfig {folder}/admin.conf lab\n"
        f"  ttl 1\n }}\n file {folder}/zone .\n}}\n"
    )
    (folder / "zone").write_text(". 60 IN SOA . . 1 60 60 60 1\n")  # empty root zone
    dns = spawn(folder, "coredns", "-conf", f"{folder}/Corefile")
    socket = f"{folder}/c.sock"
    spec = json.loads(output_of("ctr", "oci", "spec"))
    spec["mounts"] += [
        {"destination": destination, "source": source, "type": "bind", "options": ["rbind", "nosuid", access]}
        for destination, source, access in host_mounts(folder)
    ]
    (folder / "spec.json").write_text(json.dumps(spec))
    ranges = [[{"subnet": "10.88.0.0/16", "gateway": NODE_IP}]]
    addresses = {"type": "host-local", "dataDir": f"{folder}/addresses", "ranges": ranges}
    addresses["routes"] = [{"dst": "0.0.0.0/0"}]
    network = {"type": "bridge", "bridge": "cni0", "isGateway": True, "ipam": addresses}
    (folder / "cni").mkdir()
    (folder / "cni/lab.conflist").write_text(json.dumps({"cniVersion": "0.4.0", "name": "lab", "plugins": [network]}))
    (folder / "containerd.toml").write_text(f"""
version = 2
root = "{folder}/containerd"
state = "{folder}/s"
[grpc]
address = "{socket}"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{cni_plugin_dir()}"
conf_dir = "{folder}/cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "{folder}/spec.json"
""")
    runtime = spawn(folder, "containerd", f"--config={folder}/containerd.toml")
    write_images(folder / "images.tar")
    wait_until(
        lambda: (
            "ps:1" in output_of("ctr", f"--address={socket}", "-n=k8s.io", "images", "import", f"{folder}/images.tar")
        )
    )
    for top in [*(path for path in CGROUPS.iterdir() if not path.is_symlink()), CGROUPS]:
        if (top / "cgroup.procs").exists():
            (top / folder.name).mkdir(exist_ok=True)
    cpus = CGROUPS / "cpuset"
    for name in ("cpuset.cpus", "cpuset.mems") if cpus.is_dir() else ():
        (cpus / folder.name / name).write_text((cpus / name).read_text())
    (folder / "kubelet.json").write_text(json.dumps({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{socket}", "cgroupDriver": "cgroupfs", "cgroupRoot": f"/{folder.name}",
        "address": NODE_IP, "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"}, "clusterDNS": [NODE_IP], "clusterDomain": "cluster.local",
        "failSwapOn": False, "failCgroupV1": False, "makeIPTablesUtilChains": False, "protectKernelDefaults": True,
        "evictionHard": {"memory.available": "1Mi"}, "imageGCHighThresholdPercent": 100,
        "resolvConf": "", "podLogsDir": f"{folder}/logs", "localStorageCapacityIsolation": False,
    }))  # fmt: skip
    kubelet = spawn(
        folder,
        "kubelet",
        f"--config={folder}/kubelet.json",
        f"--kubeconfig={folder}/admin.conf",
        f"--root-dir={folder}/kubelet-root",
        f"--cert-dir={folder}/certificates",
        "--hostname-override=node",
        f"--node-ip={NODE_IP}",
    )
    return [dns, runtime, kubelet]


def host_mounts(folder: Path) -> list[tuple[str, str, str]]:
    """Return (destination, source, mode) mounts for system libraries, Python, this checkout and a writable folder."""
    paths = [path for path in ("/usr", "/bin", "/lib", "/lib64", "/etc/ssl") if Path(path).exists()]
    paths += [path for path in (sys.base_prefix, sys.prefix) if not path.startswith("/usr")]
    (folder / SHARED).mkdir()
    (folder / SHARED).chmod(0o777)
    shared = (str(folder / SHARED), str(folder / SHARED), "rw")
    return [*((path, path, "ro") for path in paths), (CHECKOUT, str(ROOT), "ro"), shared]


def write_images(path: Path) -> None:
    """Write minimal images in `docker save` format, with a user, a work folder and `sleep` for the pause container."""
    sleep = shutil.which("sleep") or "/bin/sleep"
    programs = [sleep, *re.findall(r"/\S+", output_of("ldd", sleep))]
    layer = make_tar({
        "etc/passwd": b"ps:x:1000:1000::/work:/bin/sh\n",
        "work/.keep": b"",
        **{program[1:]: Path(program).read_bytes() for program in programs},
    })  # fmt: skip
    digest = sha256(layer).hexdigest()
    env = [f"PATH={sys.prefix}/bin:/usr/bin:/bin", f"PYTHONPATH={CHECKOUT}", "PYTHONDONTWRITEBYTECODE=1"]
    specs = {PAUSE: (["sleep", "infinity"], env[:1]), IMAGE: (["psctl"], env)}
    files, manifest = {f"{digest}.tar": layer}, []
    for number, (name, (entry, env)) in enumerate(specs.items()):
        config = {"Entrypoint": entry, "Env": env, "User": "1000", "WorkingDir": "/work"}
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
        image = {"architecture": architecture, "os": "linux", "config": config}
        image["rootfs"] = {"type": "layers", "diff_ids": [f"sha256:{digest}"]}
        files[f"{number}.json"] = json.dumps(image).encode()
        manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": [f"{digest}.tar"]})
    files["manifest.json"] = json.dumps(manifest).encode()
    path.write_bytes(make_tar(files))


def make_tar(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
