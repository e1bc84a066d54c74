"""The Ray backend: a placement group with one bundle per worker, spread across nodes."""

from __future__ import annotations

import sys
from typing import Any

from ps.errors import ConfigError
from ps.launch.engines.base import BackendRequest, check_reachable, parse_engine_args
from ps.launch.engines.stdio_tunnel_agent import run_tunnel_agent
from ps.launch.engines.stdio_tunnel_server import TunnelServer

FLAG = "--on ray"
RESERVE_TIMEOUT_S = 300.0  # default of --start-timeout; allows time for an autoscaler to add nodes
PENDING_NOTICE_S = 10.0  # delay before reporting that resources are not free
CLIENT_SCHEME = "ray://"  # an address for Ray Client


def describe_plan(request: BackendRequest) -> str:
    """Describe the placement group for `--dry-run`. Raise ConfigError if `--engine-args` is invalid."""
    flags = _parse_flags(request)
    return (
        f"a placement group on {flags['address']}: {request.workers} bundles with {flags['num-cpus']:g} CPU and "
        f"{flags['num-gpus']:g} GPU each, SPREAD"
    )


def _parse_flags(request: BackendRequest) -> dict[str, Any]:
    defaults = {"address": "auto", "num-cpus": 1.0, "num-gpus": 0.0, "start-timeout": RESERVE_TIMEOUT_S}
    flags = parse_engine_args(request.args, defaults)
    if not 0 < flags["start-timeout"] < float("inf"):
        raise ConfigError(f"--engine-args: --start-timeout: expected positive seconds, got {flags['start-timeout']:g}")
    return flags


def _connect(address: str) -> Any:
    """Connect to the cluster and return the `ray` module. Raise ConfigError if that fails."""
    try:
        import ray
    except ImportError:
        raise ConfigError(f"{FLAG}: Ray is not installed. Run: pip install ray") from None
    endpoint = address.removeprefix(CLIENT_SCHEME)
    if ":" in endpoint and "://" not in endpoint:  # other schemes belong to plug-ins of Ray
        check_reachable(FLAG, endpoint)
    try:
        ray.init(address=address, log_to_driver=False, logging_level="ERROR", namespace="ps")
    except (ConnectionError, ValueError, RuntimeError) as error:
        lines = str(error).strip().splitlines() or [type(error).__name__]
        reason = lines[-1 if isinstance(error, ConnectionAbortedError) else 0]  # Ray Client relays a traceback
        raise ConfigError(f"{FLAG}: Cannot connect to the cluster: {reason}") from None
    return ray


class Ray:
    """A backend that runs processes in Ray tasks.

    Accepts these `--engine-args`: --address, --start-timeout, and the per-worker resources --num-cpus and --num-gpus.
    """

    def __init__(self, request: BackendRequest) -> None:
        flags = _parse_flags(request)
        self._ray = _connect(flags["address"])
        self._tunnel: TunnelServer | None = None
        try:
            self.hosts = self._start_agents(self._reserve(request.workers, flags), request.workers, flags)
        except ConfigError:
            self.close()
            raise

    def _reserve(self, workers: int, flags: dict[str, Any]) -> Any:
        """Create the placement group and wait until it is ready. Raise ConfigError after `--start-timeout`."""
        from ray.util.placement_group import placement_group

        resources = {"CPU": flags["num-cpus"], **({"GPU": flags["num-gpus"]} if flags["num-gpus"] else {})}
        group = placement_group([resources] * workers, strategy="SPREAD")
        wanted, timeout_s = f"{resources} for each of {workers} workers", flags["start-timeout"]
        if group.wait(min(timeout_s, PENDING_NOTICE_S)):
            return group
        if timeout_s > PENDING_NOTICE_S:
            print(f"ps: {FLAG}: Waiting up to {timeout_s:g} s for {wanted}.", file=sys.stderr, flush=True)
            if group.wait(timeout_s - PENDING_NOTICE_S):
                return group
        free = {name: self._ray.available_resources().get(name, 0) for name in resources}
        raise ConfigError(
            f"{FLAG}: Could not reserve {wanted} within {timeout_s:g} s (available: {free}). "
            "Request fewer resources, or raise --start-timeout in --engine-args."
        )

    def _start_agents(self, group: Any, workers: int, flags: dict[str, Any]) -> list[str]:
        """Start a tunnel agent in each bundle and return the slot names."""
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        self._tunnel = TunnelServer()
        for number in range(workers):
            strategy = PlacementGroupSchedulingStrategy(group, number)
            remote = self._ray.remote(run_tunnel_agent).options(
                num_cpus=flags["num-cpus"], num_gpus=flags["num-gpus"], scheduling_strategy=strategy, max_retries=-1
            )
            remote.remote(self._tunnel.credentials, number)
        return self._tunnel.wait(workers, FLAG)

    def command(self, host: str) -> list[str]:
        assert self._tunnel is not None
        return self._tunnel.command(host)

    def close(self) -> None:
        if self._tunnel is not None:
            self._tunnel.close()
        self._ray.shutdown()  # also releases the placement group
