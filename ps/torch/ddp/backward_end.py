"""Detecting the end of a backward pass through a model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any
from weakref import WeakMethod, finalize

import torch


class BackwardWatcher:
    """A watcher that calls `on_end` once, when the next backward pass that gives the parameters a gradient has ended.

    The autograd engine runs a callback at the end of the pass that has queued it. Reentrant activation checkpointing
    runs inner passes, so the callback is queued from the model's outputs if it can be.
    """

    def __init__(self, parameters: Iterable[torch.nn.Parameter], on_end: Callable[[], None]) -> None:
        self._on_end = on_end
        self._is_armed = self._has_gradient = False
        self._queued_in = -1  # the id of the backward pass that has the callback
        self._is_outermost = False  # that pass has come through the model's outputs
        on_gradient = WeakMethod(self._on_gradient)

        def hook(_: torch.Tensor) -> None:
            if (method := on_gradient()) is not None:
                method()

        for parameter in parameters:
            finalize(self, parameter.register_post_accumulate_grad_hook(hook).remove).atexit = False

    def arm(self, output: Any) -> None:
        """Expect a backward pass from the result of a forward pass."""
        self._is_armed, self._is_outermost = True, False  # a pass that has failed never ran its callback
        for tensor in _tensors_in(output):
            if tensor.grad_fn is not None:
                tensor.grad_fn.register_prehook(self._on_output)

    def _on_output(self, _: Any) -> None:
        if self._is_armed and not self._is_outermost:
            self._is_outermost = True
            self._queue()

    def _on_gradient(self) -> None:
        if self._is_armed:
            self._has_gradient = True
            if not self._is_outermost:
                self._queue()

    def _queue(self) -> None:
        if self._queued_in != (current := torch._C._current_graph_task_id()):
            self._queued_in = current
            torch.autograd.Variable._execution_engine.queue_callback(self._finish)

    def _finish(self) -> None:
        self._is_outermost = False
        if self._has_gradient:  # `torch.autograd.grad` accumulates none
            self._has_gradient = False
            self._is_armed = torch._C._current_autograd_node() is not None  # this was an inner pass
            self._on_end()


def _tensors_in(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(item)
    elif is_dataclass(value) and not isinstance(value, type):
        yield from _tensors_in([getattr(value, field.name, None) for field in fields(value)])
