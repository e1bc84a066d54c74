"""`psctl recommend`: rank candidate configurations by simulated step time and compare them with PyTorch DDP."""

from __future__ import annotations

import shlex
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from threading import Thread
from typing import Any

from ps.cluster.colocated_server_counts import COLOCATED
from ps.config import RunConfig
from ps.consistency import Consistency
from ps.controller.memory_estimate import estimate_memory
from ps.errors import ConfigError
from ps.experiments.config_file import Link
from ps.keyspace import empty_map, place_slices
from ps.optim import optimizer as make_optimizer
from ps.optim.sgd import Sgd
from ps.predict.profile import Measured
from ps.predict.simulate import Prediction, predict
from ps.sim.network import Host, Network

MODELS = ("bsp", "ssp:staleness=3", "async", "local:every=20")
COMPRESSIONS = ("none", "onebit", "int8")
CLOCKS = 40  # two rounds of local:every=20
ERROR_MIN = 0.15  # relative prediction error measured on rate-limited hosts by experiments/predicted.py
NUM_RECOMMENDATIONS = 3
PROBE_BYTES = 64 << 20
PROBE_S = 10.0
WARNING = "This predicts step time, not convergence: compression, staleness and local steps may require more steps."
LOCAL_STEPS_NOTE = (
    "local: workers run their own optimizer and synchronize every 20 clocks. The server optimizer treats their "
    "parameter change as a pseudo-gradient; sgd:lr=1 gives plain averaging."
)
AVERAGING_OPTIMIZER = "sgd:lr=1"


@dataclass(frozen=True)
class Candidate:
    """A candidate run configuration.

    Attributes:
        servers: A number of servers, placed on the first hosts, or "colocated" for one per worker host.
        local_lr: The workers' learning rate under `local` if the script only pushes gradients; otherwise 0.
    """

    consistency: str
    compression: str
    servers: str
    local_lr: float = 0.0

    def __str__(self) -> str:
        return f"{self.consistency}, compression {self.compression}, servers {self.servers}"

    @property
    def is_local(self) -> bool:
        """Whether workers take local optimizer steps between synchronizations."""
        return self.consistency.startswith("local:")

    def options(self, hosts: int, optimizer: str | None) -> dict[str, Any]:
        """Return the run options for this candidate with one worker per host."""
        servers = hosts if self.servers == COLOCATED else int(self.servers)
        model = f"{self.consistency},local_lr={self.local_lr:g}" if self.local_lr else self.consistency
        options = {"servers": servers, "workers": hosts, "consistency": model, "compression": self.compression}
        if self.is_local and (optimizer is None or self.local_lr):
            optimizer = AVERAGING_OPTIMIZER
        return options if optimizer is None else {**options, "optimizer": optimizer}


@dataclass(frozen=True)
class Rated:
    """A candidate configuration with its predicted performance and the memory of its largest server in bytes."""

    setting: Candidate
    predicted: Prediction
    server_bytes: int


@dataclass(frozen=True)
class Advice:
    """The valid candidates, fastest first, with DDP's step time and the relative prediction error."""

    rated: Sequence[Rated]
    ddp_s: float
    error: float

    @property
    def use_ddp(self) -> bool:
        """Whether DDP beats the best candidate by more than the prediction error."""
        return self.ddp_s < self.rated[0].predicted.clock_s * (1 - self.error)


def list_candidates(servers: Sequence[str], local_lr: float | None = 0.0) -> list[Candidate]:
    """List the candidate configurations. Those with local steps use `local_lr`, or are omitted if it is None."""
    candidates = [Candidate(model, codec, count) for model in MODELS for codec in COMPRESSIONS for count in servers]
    if not local_lr:
        return [candidate for candidate in candidates if local_lr is not None or not candidate.is_local]
    return [replace(candidate, local_lr=local_lr) if candidate.is_local else candidate for candidate in candidates]


def equivalent_local_lr(profile: Measured, optimizer: str | None) -> float | None:
    """Return the local learning rate that is equivalent to the server optimizer.

    Return 0 if the script runs its own optimizer, and None if there is no equivalent (anything but plain SGD).
    """
    if profile.steps_itself:
        return 0.0
    rule = make_optimizer(optimizer or Consistency.OPTIMIZER)
    return rule.lr if type(rule) is Sgd and not rule.weight_decay else None


def check_servers(servers: Sequence[str], hosts: int) -> None:
    """Raise ConfigError unless each entry is "colocated" or a server count from 1 to `hosts`."""
    for count in servers:
        if count != COLOCATED and not (count.isdecimal() and 1 <= int(count) <= hosts):
            raise ConfigError(f"--servers: expected {COLOCATED}, or 1 to {hosts} (at most one per host), got {count!r}")


def advise(
    profiles: Mapping[str, Measured], hosts: int, link: Link, servers: Sequence[str], optimizer: str | None = None
) -> Advice:
    """Simulate every candidate configuration and rank them by step time.

    Args:
        profiles: Profiles by codec. Codecs without one are skipped. "none" is required and supplies the compute times
            for all, since they do not depend on the codec.
        hosts: The number of hosts, each with one worker.
        link: The network link of each host.
        servers: The server counts to try, or "colocated".
        optimizer: The server optimizer. Defaults to the script's.

    Raises:
        ConfigError: No candidate supports the optimizer.
    """
    uncompressed, rated = profiles["none"], []
    for candidate in list_candidates(servers, equivalent_local_lr(uncompressed, optimizer)):
        if candidate.compression in profiles:
            profile = profiles[candidate.compression].model_copy(update={"compute_s": uncompressed.compute_s})
            try:
                config = profile.completed(RunConfig.check(candidate.options(hosts, optimizer)))
            except ConfigError:
                continue  # incompatible with the optimizer
            predicted = predict(str(candidate), config, profile, build_network(config, link), CLOCKS)
            rated.append(Rated(candidate, predicted, server_bytes(config, profile)))
    if not rated:
        raise ConfigError(f"--optimizer: None of the candidate configurations supports {optimizer!r}.")
    rated.sort(key=lambda item: item.predicted.clock_s)
    error = ERROR_MIN if uncompressed.check is None else max(ERROR_MIN, uncompressed.check.error)
    return Advice(rated, ddp_s(uncompressed, hosts, link), error)


def build_network(config: RunConfig, link: Link) -> Network:
    """Build a simulated network with one host per worker, where server i shares the host of worker i."""
    hosts = {f"h{rank + 1}": Host(link.bytes_per_s, link.delay_s) for rank in range(config.workers)}
    placement = {f"worker:{rank}": f"h{rank + 1}" for rank in range(config.workers)}
    return Network(hosts=hosts, place={**placement, **{f"server:{i}": f"h{i + 1}" for i in range(config.servers)}})


def server_bytes(config: RunConfig, profile: Measured) -> int:
    """Return the estimated memory of the largest server, in bytes."""
    slices = profile.keyspace.slices
    estimate = estimate_memory(config, slices, place_slices(slices, empty_map(config.servers)).shard_S.tolist())
    return max(stored + replies for stored, replies in zip(estimate.servers, estimate.replies, strict=True))


def ddp_s(profile: Measured, hosts: int, link: Link) -> float:
    """Estimate the step time of DDP without overlapping compute and communication.

    Ring all-reduce of B bytes on N hosts takes 2 (N - 1) / N * B / bandwidth + 2 (N - 1) * latency. The slowest
    worker's compute time is added to that.
    """
    n = hosts
    wire_s = 2 * (n - 1) / n * profile.nbytes / link.bytes_per_s
    return wire_s + 2 * (n - 1) * link.delay_ms / 1e3 + slowest_s(profile, n)


def slowest_s(profile: Measured, workers: int) -> float:
    """Return the expected maximum compute time, in seconds, among `workers` independently sampled steps."""
    ordered, n = sorted(profile.compute_s), len(profile.compute_s)
    return sum(s * (((i + 1) / n) ** workers - (i / n) ** workers) for i, s in enumerate(ordered))


# ---- Bandwidth probe ----


def loopback_mbit() -> float:
    """Measure the throughput of one loopback TCP connection in Mbit/s. Raise ConfigError on failure."""
    received = 0
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        server.settimeout(PROBE_S)
        sender = Thread(target=_send, args=(server.getsockname(),), daemon=True)
        start = time.perf_counter()
        sender.start()
        try:
            with closing(server.accept()[0]) as connection:
                connection.settimeout(PROBE_S)
                while chunk := connection.recv(1 << 20):
                    received += len(chunk)
        except OSError as error:
            raise ConfigError(f"--rate-mbit: Set this option, because the loopback probe failed: {error}") from None
    return 8 * received / (time.perf_counter() - start) / 1e6


def _send(address: tuple[str, int]) -> None:
    with closing(socket.create_connection(address, PROBE_S)) as connection:
        connection.settimeout(PROBE_S)
        connection.sendall(bytes(PROBE_BYTES))


# ---- Output ----


def format_advice(advice: Advice, hosts: int, script: Sequence[str], optimizer: str | None) -> list[str]:
    """Format the recommendation as lines of text, with commands in which ADDRESS and HOST are placeholders."""
    best, margin = advice.rated[0].predicted.clock_s, f"{100 * advice.error:.0f} %"
    ddp = f"DDP's ring all-reduce, without overlap: {1e3 * advice.ddp_s:.4g} ms per step"
    lines = [WARNING]
    if advice.use_ddp:
        lines.append(f"use DDP: {ddp}; the best setting here takes {1e3 * best:.4g} ms, more than {margin} longer")
    for position, item in enumerate(advice.rated[:NUM_RECOMMENDATIONS], 1):
        prediction = item.predicted
        resources = (
            f"{prediction.step_bytes:,.0f} bytes per worker and step, {item.server_bytes / 1e6:,.1f} MB per server"
        )
        lines.append(f"{position}. {item.setting}: {1e3 * prediction.clock_s:.4g} ms per step, {resources}")
        run_flags = format_flags({**item.setting.options(hosts, optimizer), "servers": item.setting.servers})
        lines += [f"   psctl run {run_flags} {shlex.join(script)}", f"   psctl controller --host ADDRESS {run_flags}"]
    if any(item.setting.is_local for item in advice.rated[:NUM_RECOMMENDATIONS]):
        lines.append(LOCAL_STEPS_NOTE)
    if not advice.use_ddp:
        lines.append(f"{ddp}: no advantage beyond the prediction error of {margin}")
    return [
        *lines,
        "psctl run uses one machine. For several, set PS_KEY and start the controller, the servers (colocated: one",
        "on every host) and one worker per host:",
        "   psctl server --controller ADDRESS:7070 --listen HOST:0",
        f"   psctl worker --controller ADDRESS:7070 {shlex.join(script)}",
    ]


def format_flags(options: Mapping[str, Any]) -> str:
    """Format options as shell-quoted command-line flags."""
    return shlex.join([part for name, value in options.items() for part in (f"--{name}", str(value))])
