"""Gradients leave while `backward` computes the next ones, and values come while the next forward pass computes."""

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
from ps.torch.pending_params import expect, is_awaited, put_back
from ps.torch.tensors import Mirror, gradient, outside_graphs
from ps.torch.write_detection import digest, remember
from ps.types import Array
from ps.wire import PART_BYTES
from ps.worker.ops.pull import PullFuture

log = logging.getLogger("ps")

REMEDY = "leave out overlap=True, which is not for that"
_HOOKS = WeakTensorKeyDictionary()  # parameter -> that of the last optimizer that has it


def unhook(mirrors: Iterable[Mirror]) -> None:
    """Their gradients leave with a step again."""
    for mirror in mirrors:
        if (hook := _HOOKS.pop(mirror.parameter, None)) is not None:
            hook.remove()


class Owner(Protocol):
    """The optimizer whose gradients these are."""

    examples: float

    def begin_clock(self, client: Client) -> None:
        """Tells the servers what has to be there before the first gradient."""

    def check_clock(self, client: Client) -> None:
        """Raises: ConfigError where there is more to tell since then."""

    def thin(self, mirror: Mirror) -> Factors | None:
        """What may travel in place of this gradient."""

    def came(self, mirrors: Iterable[Mirror]) -> None:
        """These have the values of the servers."""


class Overlap:
    """One clock after the other. Whatever a script does to a gradient after it has left is an error, never lost.

    owner: gives the optimizer while it is in use.
    """

    def __init__(
        self,
        client: Client,
        owner: Callable[[], Owner | None],
        trained: Mapping[str, Mirror],
        accumulate: int,
    ) -> None:
        self._client, self._owner, self._trained, self._accumulate = client, owner, trained, accumulate
        self._computed: dict[str, int] = {}  # calls of backward that have reached it
        self._ready: dict[str, int] = {}  # bytes of gradients that wait for more, to leave with them
        self._sent: dict[str, tuple[int, int]] = {}  # what the gradients were that have left
        self._examples = 0.0  # behind them
        self._is_silent = False
        self.hook()

    def hook(self) -> None:
        """From now on gradients of all that is trained leave as they are computed."""
        for mirror in self._trained.values():
            if not mirror.parameter.requires_grad:
                continue
            add = mirror.parameter.register_post_accumulate_grad_hook
            hook = add(outside_graphs(partial(self._on_computed, mirror)))  # type: ignore[no-untyped-call]
            _HOOKS[mirror.parameter] = hook

    @property
    def has_begun(self) -> bool:
        """Gradients have left since the last step."""
        return bool(self._sent)

    @contextmanager
    def silent(self) -> Iterator[None]:
        """Calls of backward only accumulate meanwhile, and do not count."""
        before, self._is_silent = self._is_silent, True
        try:
            yield
        finally:
            self._is_silent = before

    # ---- a clock ----------------------------------------------------------------------------------------------------

    def _on_computed(self, mirror: Mirror, _: torch.Tensor) -> None:
        owner, name = self._owner(), mirror.name
        if self._is_silent or owner is None:
            return
        if name in self._sent:
            raise ConfigError(
                f"gradient of {name!r}: expected step() before the next backward(), as it has left already, got "
                f"none; say accumulate=, or no_sync() around all but the last; {REMEDY}"
            )
        self._computed[name] = self._computed.get(name, 0) + 1
        if self._computed[name] >= self._accumulate:
            self._ready[name] = mirror.parameter.nbytes
            if sum(self._ready.values()) >= PART_BYTES:
                self._begin(owner)
                self._client.push(self._leaving(owner, self._ready), self._examples)

    def step(self, owner: Owner) -> None:
        """Sends what has not left, ends the clock, and lets the new values come."""
        if self._sent:
            self._check(owner)
        self._begin(owner)
        client, trained = self._client, self._trained
        rest = [name for name, one in trained.items() if one.parameter.grad is not None and name not in self._sent]
        arrays = {name: mirror.array for name, mirror in trained.items()}
        if rest:
            pull = client.push_pull_later(self._leaving(owner, rest), self._examples, names=list(trained), out=arrays)
        else:
            client.tick()
            pull = client.pull_later(list(trained), out=arrays)
        self._computed.clear()
        self._ready.clear()
        self._sent.clear()
        for mirror in trained.values():
            if not expect(mirror.parameter, partial(self._arrive, mirror, pull)):
                pull.wait([mirror.name])
                self._take(mirror)

    def _begin(self, owner: Owner) -> None:
        if not self._sent:
            self._examples = float(owner.examples)
            owner.begin_clock(self._client)

    def _check(self, owner: Owner) -> None:
        """Raises: ConfigError where the script has changed what the first gradients left with."""
        if owner.examples != self._examples:
            raise ConfigError(
                f"examples: expected {self._examples:g}, as when the first gradients left, got {owner.examples:g}; set "
                f"it before backward()"
            )
        for name, left in self._sent.items():
            mirror = self._trained[name]
            if mirror.parameter.grad is None or _state(mirror, gradient(mirror)) != left:
                raise ConfigError(
                    f"gradient of {name!r}: expected it as backward() has left it, as the servers have it already, got "
                    f"another one; {REMEDY}"
                )
        owner.check_clock(self._client)

    def _leaving(self, owner: Owner, names: Iterable[str]) -> dict[str, Any]:
        """Their gradients, which somebody sends now."""
        grads: dict[str, Any] = {}
        for name in names:
            mirror = self._trained[name]
            dense = gradient(mirror)
            self._sent[name] = _state(mirror, dense)
            grads[name] = owner.thin(mirror) or dense
        self._ready = {}
        return grads

    def _arrive(self, mirror: Mirror, pull: PullFuture) -> None:
        """Puts the new values into the parameter. Where they do not come any more all get back what is there."""
        with self._client.lock:
            if not is_awaited(mirror.parameter):  # another thread was faster
                return
            try:
                if not pull.is_given_up:
                    pull.wait([mirror.name])
                    self._take(mirror)
                    return
            except Error:
                self._put_back()
                raise
            self._put_back()

    def _take(self, mirror: Mirror) -> None:
        put_back(mirror.parameter)
        mirror.load()
        if (owner := self._owner()) is None:
            remember([mirror])  # whoever trains it next goes on from here
        else:
            owner.came([mirror])

    def _put_back(self) -> None:
        log.warning(
            "worker %d: the new values of the last step have not all come: some parameters have those of the step "
            "before", self._client.rank,
        )  # fmt: skip
        for mirror in self._trained.values():
            put_back(mirror.parameter)


def _state(mirror: Mirror, dense: Array) -> tuple[int, int]:
    """Changes with the gradient, which `dense` is: torch counts most changes, even by a factor of 1, and a digest sees
    the others."""
    assert mirror.parameter.grad is not None
    return mirror.parameter.grad._version, digest(dense)
