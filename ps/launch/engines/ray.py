"""A cluster of Ray: one placement group, with a place for each worker, spread over the machines."""

from __future__ import annotations

from typing import Any

from ps.errors import ConfigError
from ps.launch.engines.base import Asked, check_reached, flags_of
from ps.launch.engines.tunnel_agent import stay
from ps.launch.engines.tunnel_server import Slots

FLAG = "--on ray"
ROOM_S = 60.0  # for other jobs to end, or machines to come


def planned(asked: Asked) -> str:
    """What would be asked for, in words. Raises: ConfigError."""
    given = _flags(asked)
    return (
        f"a placement group over {given['address']}: {asked.workers} places with {given['num-cpus']:g} CPU and "
        f"{given['num-gpus']:g} GPU each, SPREAD"
    )


def _flags(asked: Asked) -> dict[str, Any]:
    return flags_of(asked.args, {"address": "auto", "num-cpus": 1.0, "num-gpus": 0.0})


class Ray:
    """args: --address, --num-cpus and --num-gpus of each place."""

    def __init__(self, asked: Asked) -> None:
        given = _flags(asked)
        try:
            import ray
            from ray.util.placement_group import placement_group
            from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
        except ImportError:
            raise ConfigError(f"{FLAG}: expected the package ray, got none; pip install ray") from None
        if ":" in given["address"]:
            check_reached(FLAG, given["address"])
        try:
            ray.init(address=given["address"], log_to_driver=False, logging_level="ERROR", namespace="ps")
        except (ConnectionError, ValueError, RuntimeError) as error:
            raise ConfigError(f"{FLAG}: expected a cluster, got: {str(error).splitlines()[0]}") from None
        self._ray: Any = ray
        needs = {"CPU": given["num-cpus"], **({"GPU": given["num-gpus"]} if given["num-gpus"] else {})}
        group = placement_group([needs] * asked.workers, strategy="SPREAD")
        self._slots = None
        if not group.wait(ROOM_S):
            free = {name: ray.available_resources().get(name, 0) for name in needs}
            self.close()
            raise ConfigError(
                f"{FLAG}: expected room for {asked.workers} workers with {needs} each within {ROOM_S:g} s, got {free} "
                f"free; ask for less, or wait"
            )
        self._slots = Slots()
        for number in range(asked.workers):
            place = PlacementGroupSchedulingStrategy(group, number)
            remote = ray.remote(stay).options(
                num_cpus=given["num-cpus"], num_gpus=given["num-gpus"], scheduling_strategy=place, max_retries=-1
            )
            remote.remote(self._slots.told, number)
        try:
            self.hosts = self._slots.wait(asked.workers, FLAG)
        except ConfigError:
            self.close()
            raise

    def command(self, host: str) -> list[str]:
        assert self._slots is not None
        return self._slots.command(host)

    def close(self) -> None:
        if self._slots is not None:
            self._slots.close()
        self._ray.shutdown()  # the group goes with its job
