"""A test harness for two workers with two ranks each, connected by real gloo process groups.

Rank 0 of each worker is a thread of this process, in an in-process cluster. Each rank 1 is a child process.
"""

from __future__ import annotations

import multiprocessing
import pickle  # used directly, because PyTorch's pipe pickler shares memory and leaves a thread running
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import ps
from tests.pytorch.models import run

DEADLINE_S = 60.0  # reached only by a hang
RANKS = 4  # in both groups; a rank's index is 2 * group + its rank in the group


@dataclass(frozen=True)
class RankContext:
    """One rank's client, process group and index among all four ranks."""

    client: ps.Client | None
    group: dist.ProcessGroup
    index: int


@dataclass(frozen=True)
class RankFailure:
    """The type name and message of an exception raised on a rank."""

    kind: str
    text: str


Train = Callable[..., Any]  # called as train(context, *args); must be importable by name


class GroupHarness:
    """The child processes and process groups, shared between tests."""

    def __init__(self, folder: Path) -> None:
        context = multiprocessing.get_context("spawn")
        self._peers: list[tuple[Any, Connection]] = []
        for rank in (1, 2):
            parent_end, child_end = context.Pipe()
            process = context.Process(target=_serve, args=(rank, str(folder / "store"), child_end), daemon=True)
            process.start()
            child_end.close()
            self._peers.append((process, parent_end))
        self._groups = _join(0, str(folder / "store"))

    def run(self, train: Train, *args: Any, **options: Any) -> list[Any]:
        """Run `train(context, *args)` on all four ranks, and return each result or error.

        `options` go to the cluster.
        """
        for _, pipe in self._peers:
            pipe.send_bytes(pickle.dumps((train, args)))
        local = run(
            lambda client: _run_rank(train, RankContext(client, self._groups[client.rank], 2 * client.rank), args),
            workers=2,
            **options,
        )
        remote = [self._receive(pipe) for _, pipe in self._peers]
        return [local[0], remote[0], local[1], remote[1]]

    def close(self) -> None:
        dist.destroy_process_group()
        for _, pipe in self._peers:
            pipe.close()
        for process, _ in self._peers:
            process.join(DEADLINE_S)
            process.kill()

    def _receive(self, pipe: Connection) -> Any:
        assert pipe.poll(DEADLINE_S), "a child rank did not respond"
        return pickle.loads(pipe.recv_bytes())


def assert_succeeded(outcomes: Sequence[Any]) -> list[Any]:
    """Assert that no rank failed, and return the results."""
    assert not [outcome for outcome in outcomes if isinstance(outcome, RankFailure)], outcomes
    return list(outcomes)


def _join(rank: int, store: str) -> list[dist.ProcessGroup]:
    """Create both process groups. Only a group's members may use it."""
    timeout = timedelta(seconds=DEADLINE_S)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=3, timeout=timeout)
    return [dist.new_group([0, other], timeout=timeout) for other in (1, 2)]


def _serve(rank: int, store: str, pipe: Connection) -> None:
    torch.set_num_threads(1)
    group = _join(rank, store)[rank - 1]
    while True:
        try:
            train, args = pickle.loads(pipe.recv_bytes())
        except EOFError:
            dist.destroy_process_group()
            return
        pipe.send_bytes(pickle.dumps(_run_rank(train, RankContext(None, group, 2 * rank - 1), args)))


def _run_rank(train: Train, context: RankContext, args: Sequence[Any]) -> Any:
    try:
        return train(context, *args)
    except Exception as error:
        return RankFailure(type(error).__name__, str(error))
