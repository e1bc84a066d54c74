"""Parameters whose new values are still being pulled. Reading one blocks until its value arrives."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ps.torch.numpy_bridge import run_eagerly

Tensor = torch.Tensor
# Attributes that scripts read between steps and that do not depend on the parameter's value.
METADATA_GETTERS = {
    getattr(Tensor, name).__get__ for name in ("grad", "requires_grad", "dtype", "device", "is_leaf", "_version")
}

SET_GRAD = getattr(Tensor, "grad").__set__  # noqa: B009  # mypy does not see the descriptor


class PendingParameter(torch.nn.Parameter):
    """A parameter that waits for its pulled value on first use.

    Its data is NaN until then, so code that bypasses Python, such as TorchScript, cannot silently read stale values.
    """

    _ps_pending: tuple[Callable[[], None], Tensor]

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        keywords = kwargs or {}
        if func in METADATA_GETTERS or (func == SET_GRAD and args[1] is None):
            with torch._C.DisableTorchFunctionSubclass():
                return func(*args, **keywords)
        for parameter in _find_pending((args, keywords)):
            wait_for_value(parameter)
        return func(*args, **keywords)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        wait_for_value(self)
        return copy.deepcopy(self, memo)

    def __reduce_ex__(self, protocol: Any) -> Any:
        wait_for_value(self)
        return self.__reduce_ex__(protocol)


def mark_pending(parameter: torch.nn.Parameter, wait: Callable[[], None]) -> bool:
    """Mark a parameter as pending, so that its next use calls `wait`, which must end with `clear_pending`.

    Returns:
        False, without marking the parameter, if it is a custom `Parameter` subclass.
    """
    if type(parameter) is not torch.nn.Parameter:
        return False
    data = parameter.data
    placeholder = data.new_full((), torch.nan).expand(data.shape)  # allocates a single element
    parameter._ps_pending = wait, data  # type: ignore[attr-defined]
    parameter.__class__ = PendingParameter
    _set_data(parameter, placeholder)
    return True


def is_pending(parameter: torch.nn.Parameter) -> bool:
    """Return whether a parameter is still marked as waiting for its pulled value."""
    return type(parameter) is PendingParameter


def clear_pending(parameter: torch.nn.Parameter) -> None:
    """Turn a pending parameter back into an ordinary one with its original storage. Safe to call twice."""
    if type(parameter) is PendingParameter:
        _set_data(parameter, parameter._ps_pending[1])
        parameter.__class__ = torch.nn.Parameter  # type: ignore[assignment]
        del parameter._ps_pending


def _set_data(parameter: torch.nn.Parameter, data: Tensor) -> None:
    with torch._C.DisableTorchFunctionSubclass():
        parameter.data = data


@run_eagerly
def wait_for_value(parameter: torch.nn.Parameter) -> None:
    """Block until a pending parameter's value has arrived. After an exception, the next use may wait again."""
    if type(parameter) is PendingParameter:
        parameter._ps_pending[0]()


def _find_pending(value: Any) -> Iterator[PendingParameter]:
    if type(value) is PendingParameter:
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _find_pending(item)
    elif isinstance(value, dict):
        yield from _find_pending(list(value.values()))
