"""The Ray backend: a placement group with one bundle per worker, spread across nodes."""

from __future__ import annotations

from typing import Any

from ps.errors import ConfigError
from ps.launch.engines.base import BackendRequest, check_reachable, parse_engine_args
from ps.launch.engines.stdio_tunnel_agent import run_tunnel_agent
from ps.launch.engines.stdio_tunnel_server import TunnelServer

FLAG = "--on ray"
RESERVE_TIMEOUT_S = 60.0  # allows time for other jobs to finish or nodes to be added


def describe_plan(request: BackendRequest) -> str:
    """Describe the placement group for `--dry-run`. Raise ConfigError if `--engine-args` is invalid."""
    flags = _parse_flags(request)
    return (
        f"a placement group on {flags['address']}: {request.workers} bundles with {flags['num-cpus']:g} CPU and "
        f"{flags['num-gpus']:g} GPU each, SPREAD"
    )


def _parse_flags(request: BackendRequest) -> dict[str, Any]:
    return parse_engine_args(request.args, {"address": "auto", "num-cpus": 1.0, "num-gpus": 0.0})


class Ray:
    """A backend that runs processes in Ray tasks.

    Accepts these `--engine-args`: --address, and the per-worker resources --num-cpus and --num-gpus.
    """

    def __init__(self, request: BackendRequest) -> None:
        flags = _parse_flags(request)
        try:
            import ray
            from ray.util.placement_group import placement_group
            from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
        except ImportError:
            raise ConfigError(f"{FLAG}: Ray is not installed. Run: pip install ray") from None
        if ":" in flags["address"]:
            check_reachable(FLAG, flags["address"])
        try:
            ray.init(address=flags["address"], log_to_driver=False, logging_level="ERROR", namespace="ps")
        except (ConnectionError, ValueError, RuntimeError) as error:
            raise ConfigError(f"{FLAG}: Cannot connect to the cluster: {str(error).splitlines()[0]}") from None
        self._ray: Any = ray
        resources = {"CPU": flags["num-cpus"], **({"GPU": flags["num-gpus"]} if flags["num-gpus"] else {})}
        group = placement_group([resources] * request.workers, strategy="SPREAD")
        self._tunnel = None
        if not group.wait(RESERVE_TIMEOUT_S):
            free = {name: ray.available_resources().get(name, 0) for name in resources}
            self.close()
            raise ConfigError(
                f"{FLAG}: Could not reserve {resources} for each of {request.workers} workers "
                f"within {RESERVE_TIMEOUT_S:g} s "
                f"(available: {free}). Request fewer resources or try again later."
            )
        self._tunnel = TunnelServer()
        for number in range(request.workers):
            strategy = PlacementGroupSchedulingStrategy(group, number)
            remote = ray.remote(run_tunnel_agent).options(
                num_cpus=flags["num-cpus"], num_gpus=flags["num-gpus"], scheduling_strategy=strategy, max_retries=-1
            )
            remote.remote(self._tunnel.credentials, number)
        try:
            self.hosts = self._tunnel.wait(request.workers, FLAG)
        except ConfigError:
            self.close()
            raise

    def command(self, host: str) -> list[str]:
        assert self._tunnel is not None
        return self._tunnel.command(host)

    def close(self) -> None:
        if self._tunnel is not None:
            self._tunnel.close()
        self._ray.shutdown()  # also releases the placement group
