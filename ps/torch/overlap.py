"""Overlap communication with computation: push during the backward pass, and pull during the next forward pass."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol

import torch
from torch.utils.weak import WeakTensorKeyDictionary

from ps.client.client import Client
from ps.compression.factors import Factors
from ps.errors import ConfigError, Error
from ps.torch.numpy_bridge import ParameterMirror, gradient_array, run_eagerly
from ps.torch.pending_params import clear_pending, is_pending, mark_pending
from ps.torch.write_detection import digest, record_baseline
from ps.types import Array
from ps.wire import CHUNK_BYTES
from ps.worker.ops.pull import PullFuture

log = logging.getLogger("ps")

REMEDY = "remove overlap=True"
_HOOKS = WeakTensorKeyDictionary()  # parameter -> gradient hook of the latest optimizer that trains it


def remove_gradient_hooks(mirrors: Iterable[ParameterMirror]) -> None:
    """Remove the gradient hooks, so that these parameters are pushed by `step` instead of during `backward`."""
    for mirror in mirrors:
        if (hook := _HOOKS.pop(mirror.parameter, None)) is not None:
            hook.remove()


class OverlapOwner(Protocol):
    """The interface that overlapped communication needs from the distributed optimizer."""

    examples: float

    def begin_clock(self, client: Client) -> None:
        """Send the optimizer settings and parameter writes that must precede the clock's first gradient."""

    def check_clock(self, client: Client) -> None:
        """Raise ConfigError if optimizer settings or parameters have changed since `begin_clock`."""

    def thin(self, mirror: ParameterMirror) -> Factors | None:
        """Return a parameter's factored gradient, or None to send it dense."""

    def came(self, mirrors: Iterable[ParameterMirror]) -> None:
        """Record that these parameters now hold the values pulled from the servers."""


class Overlap:
    """The state of `overlap=True`, which pushes gradients as autograd produces them.

    Changing a gradient after it was pushed raises an error, so the change is never silently lost. `owner` is a weak
    reference to the optimizer.
    """

    def __init__(
        self,
        client: Client,
        owner: Callable[[], OverlapOwner | None],
        trained: Mapping[str, ParameterMirror],
        accumulate: int,
    ) -> None:
        self._client, self._owner, self._trained, self._accumulate = client, owner, trained, accumulate
        self._backward_counts: dict[str, int] = {}  # backward passes that reached each parameter in this clock
        self._ready: dict[str, int] = {}  # sizes of finished gradients, batched until they fill a chunk
        self._sent: dict[str, tuple[int, int]] = {}  # fingerprints of the gradients already pushed
        self._examples = 0.0  # the weight of those pushes
        self._sync_disabled = False
        self.install_hooks()

    def install_hooks(self) -> None:
        """Install hooks that push each trained parameter's gradient once it is computed."""
        for mirror in self._trained.values():
            if not mirror.parameter.requires_grad:
                continue
            add = mirror.parameter.register_post_accumulate_grad_hook
            hook = add(run_eagerly(partial(self._on_computed, mirror)))  # type: ignore[no-untyped-call]
            _HOOKS[mirror.parameter] = hook

    @property
    def has_pushed(self) -> bool:
        """Whether any gradient has been pushed since the last step."""
        return bool(self._sent)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without pushing. Backward passes in the block do not count toward `accumulate`."""
        before, self._sync_disabled = self._sync_disabled, True
        try:
            yield
        finally:
            self._sync_disabled = before

    def _on_computed(self, mirror: ParameterMirror, _: torch.Tensor) -> None:
        owner, name = self._owner(), mirror.name
        if self._sync_disabled or owner is None:
            return
        if name in self._sent:
            raise ConfigError(
                f"backward() ran again after the gradient of {name!r} was pushed. Call step() first, set accumulate=, "
                f"wrap all but the last backward() in no_sync(), or {REMEDY}."
            )
        self._backward_counts[name] = self._backward_counts.get(name, 0) + 1
        if self._backward_counts[name] >= self._accumulate:
            self._ready[name] = mirror.parameter.nbytes
            if sum(self._ready.values()) >= CHUNK_BYTES:
                self._begin(owner)
                self._client.push(self._take_gradients(owner, self._ready), self._examples)

    def step(self, owner: OverlapOwner) -> None:
        """Push the remaining gradients, end the clock and start pulling the updated parameters."""
        if self._sent:
            self._check_unchanged(owner)
        self._begin(owner)
        client, trained = self._client, self._trained
        unsent = [
            name for name, mirror in trained.items() if mirror.parameter.grad is not None and name not in self._sent
        ]
        arrays = {name: mirror.array for name, mirror in trained.items()}
        if unsent:
            pull = client.push_pull_later(
                self._take_gradients(owner, unsent), self._examples, names=list(trained), out=arrays
            )
        else:
            client.tick()
            pull = client.pull_later(list(trained), out=arrays)
        self._backward_counts.clear()
        self._ready.clear()
        self._sent.clear()
        for mirror in trained.values():
            if not mark_pending(mirror.parameter, partial(self._await_value, mirror, pull)):
                pull.wait([mirror.name])
                self._load_value(mirror)

    def _begin(self, owner: OverlapOwner) -> None:
        if not self._sent:
            self._examples = float(owner.examples)
            owner.begin_clock(self._client)

    def _check_unchanged(self, owner: OverlapOwner) -> None:
        """Raise ConfigError if the script changed a pushed gradient, its weight or the optimizer settings."""
        if owner.examples != self._examples:
            raise ConfigError(
                f"optimizer.examples changed from {self._examples:g} to {owner.examples:g} after the first gradients "
                "were pushed. Set it before backward()."
            )
        for name, fingerprint in self._sent.items():
            mirror = self._trained[name]
            if mirror.parameter.grad is None or _fingerprint(mirror, gradient_array(mirror)) != fingerprint:
                raise ConfigError(
                    f"The gradient of {name!r} was modified after backward() pushed it. To modify gradients before "
                    f"step(), {REMEDY}."
                )
        owner.check_clock(self._client)

    def _take_gradients(self, owner: OverlapOwner, names: Iterable[str]) -> dict[str, Any]:
        """Return the named gradients for a push, and mark them as sent."""
        grads: dict[str, Any] = {}
        for name in names:
            mirror = self._trained[name]
            dense = gradient_array(mirror)
            self._sent[name] = _fingerprint(mirror, dense)
            grads[name] = owner.thin(mirror) or dense
        self._ready = {}
        return grads

    def _await_value(self, mirror: ParameterMirror, pull: PullFuture) -> None:
        """Wait for a parameter's new value and load it. If the pull fails, stop waiting for all parameters."""
        with self._client.lock:
            if not is_pending(mirror.parameter):  # another thread already loaded it
                return
            try:
                if not pull.is_given_up:
                    pull.wait([mirror.name])
                    self._load_value(mirror)
                    return
            except Error:
                self._abandon_pull()
                raise
            self._abandon_pull()

    def _load_value(self, mirror: ParameterMirror) -> None:
        clear_pending(mirror.parameter)
        mirror.load()
        if (owner := self._owner()) is None:
            record_baseline([mirror])  # the baseline for the next optimizer's write detection
        else:
            owner.came([mirror])

    def _abandon_pull(self) -> None:
        log.warning(
            "worker %d: The last step's pull did not finish. Some parameters still hold the values of the previous "
            "step.", self._client.rank,
        )  # fmt: skip
        for mirror in self._trained.values():
            clear_pending(mirror.parameter)


def _fingerprint(mirror: ParameterMirror, dense: Array) -> tuple[int, int]:
    """Return a fingerprint that changes when a gradient is modified.

    PyTorch's version counter catches most in-place operations, even multiplying by 1. The content hash catches the
    rest.
    """
    assert mirror.parameter.grad is not None
    return mirror.parameter.grad._version, digest(dense)
