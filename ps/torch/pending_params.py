"""Parameters whose new values are under way: whoever looks at one waits for them."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ps.torch.tensors import outside_graphs

Tensor = torch.Tensor
# What a script asks of parameters between two steps without a look at their values.
ABOUT_IT = {
    getattr(Tensor, name).__get__ for name in ("grad", "requires_grad", "dtype", "device", "is_leaf", "_version")
}

SET_GRAD = getattr(Tensor, "grad").__set__  # noqa: B009  # typed as what it gives


class Awaited(torch.nn.Parameter):
    """Is all NaN meanwhile: what passes Python by, as TorchScript does, gets no old values."""

    _ps_awaited: tuple[Callable[[], None], Tensor]

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        given = kwargs or {}
        if func in ABOUT_IT or (func == SET_GRAD and args[1] is None):
            with torch._C.DisableTorchFunctionSubclass():
                return func(*args, **given)
        for parameter in _awaited((args, given)):
            arrived(parameter)
        return func(*args, **given)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        arrived(self)
        return copy.deepcopy(self, memo)

    def __reduce_ex__(self, protocol: Any) -> Any:
        arrived(self)
        return self.__reduce_ex__(protocol)


def expect(parameter: torch.nn.Parameter, arrive: Callable[[], None]) -> bool:
    """From now on whoever looks at it calls `arrive`, which waits for its values and then does `put_back`.

    False: a class of the script's own is left as it is.
    """
    if type(parameter) is not torch.nn.Parameter:
        return False
    data = parameter.data
    nothing = data.new_full((), torch.nan).expand(data.shape)  # one element of memory
    parameter._ps_awaited = arrive, data  # type: ignore[attr-defined]
    parameter.__class__ = Awaited
    _set_data(parameter, nothing)
    return True


def is_awaited(parameter: torch.nn.Parameter) -> bool:
    """Nobody has looked at it yet."""
    return type(parameter) is Awaited


def put_back(parameter: torch.nn.Parameter) -> None:
    """It is as any other again, with what its own memory holds. Twice is once."""
    if type(parameter) is Awaited:
        _set_data(parameter, parameter._ps_awaited[1])
        parameter.__class__ = torch.nn.Parameter  # type: ignore[assignment]
        del parameter._ps_awaited


def _set_data(parameter: torch.nn.Parameter, data: Tensor) -> None:
    with torch._C.DisableTorchFunctionSubclass():
        parameter.data = data


@outside_graphs
def arrived(parameter: torch.nn.Parameter) -> None:
    """Returns once its values are there. Raises: what `arrive` does; then the next look calls it again."""
    if type(parameter) is Awaited:
        parameter._ps_awaited[0]()


def _awaited(value: Any) -> Iterator[Awaited]:
    if type(value) is Awaited:
        yield value
    elif isinstance(value, list | tuple):
        for one in value:
            yield from _awaited(one)
    elif isinstance(value, dict):
        yield from _awaited(list(value.values()))
