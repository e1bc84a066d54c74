"""Load the servers' exact values into a worker's PyTorch models at barriers and when training ends."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from ps.client.client import Client
from ps.torch.numpy_bridge import ParameterMirror
from ps.torch.write_detection import is_unchanged, keep_baseline_copies, record_baseline
from ps.types import Array


class TorchReplica:
    """The trained parameters of all of a worker's optimizers, including optimizers that the script has dropped."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.mirrors: dict[str, ParameterMirror] = {}
        self.shared: set[str] = set()  # in a process group, whose ranks must keep equal values while they train
        self._refreshed: list[str] = []

    def refreshable(self, is_final: bool) -> list[str]:
        """Return the names of the parameters that the script has not changed since the last step."""
        changed = {name: mirror for name, mirror in self.mirrors.items() if not is_unchanged(mirror)}
        if not is_final and self._client.can_write:  # later pulls no longer return the values that the script edited
            keep_baseline_copies(changed, self._client.pull)
        return [name for name in self.mirrors if name not in changed and (is_final or name not in self.shared)]

    def refresh(self, values: Mapping[str, Array]) -> None:
        """Overwrite the named parameters in place."""
        for name, value in values.items():
            np.copyto(self.mirrors[name].array, value)
            self.mirrors[name].load()
        record_baseline(self.mirrors[name] for name in values)
        self._refreshed = list(values)

    def barrier(self, names: set[str], timeout: float | None) -> list[str]:
        """Run a barrier that refreshes `names` even in a process group, and return those to broadcast to that group."""
        shared, self.shared, self._refreshed = self.shared, self.shared - names, []
        try:
            self._client.barrier(timeout=timeout)
        finally:
            self.shared = shared
        return [name for name in self._refreshed if name in names and name in shared]


def torch_replica(client: Client) -> TorchReplica:
    """Return the client's PyTorch replica, attaching one on first use."""
    for replica in client._replicas:
        if isinstance(replica, TorchReplica):
            return replica
    client._replicas.append(created := TorchReplica(client))
    return created
