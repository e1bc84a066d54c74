"""Parsing of plug-in spec strings, `name:key=value,key=value`, and construction of plug-ins from them.

Flags, keywords, TOML values and sweep grids all go through `build`. A plug-in is a frozen dataclass, and pydantic
validates its options against the annotations. Wrappers come before the plug-in that they wrap, joined by `+`:
`staleness:kind=sqrt+momentum:lr=0.1,decay=0.9`.
"""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import re
import sys
from collections.abc import Mapping
from functools import cache
from typing import Any, TypeVar

from ps.errors import ConfigError

P = TypeVar("P")

_CHAIN = re.compile(r"\+(?=[A-Za-z])")  # does not match the plus sign in a number such as 1e+3


def split_chain(spec: str) -> list[str]:
    """Split a chained spec such as `a:x=1+b:y=2` into `a:x=1` and `b:y=2`."""
    return _CHAIN.split(spec)


def parse_spec(spec: str) -> tuple[str, dict[str, str]]:
    """Split a spec such as `topk:ratio=0.01` or `pkg.mod:Class:key=value` into its name and options.

    Raises:
        ConfigError: An option is malformed or repeated.
    """
    head, *rest = spec.strip().split(":")
    if rest and "=" not in rest[0]:
        head = f"{head}:{rest.pop(0)}"
    if len(rest) > 1:
        raise ConfigError(f"{spec!r}: expected name:key=value,key=value, got a second ':' in the options")
    options: dict[str, str] = {}
    for option in rest[0].split(",") if rest else ():
        key, equals, value = (p.strip() for p in option.partition("="))
        if not (key and equals and value):
            raise ConfigError(f"{spec!r}: expected options as key=value, got {option!r}")
        if key in options:
            raise ConfigError(f"{spec!r}: Option {key!r} is set twice. Remove one.")
        options[key] = value
    return head, options


def import_class(name: str) -> type[Any] | None:
    """Import the class named by `package.module:Class`, or return None if `name` has another form.

    The current directory, which all processes of a run share, is searched last.

    Raises:
        ConfigError: The class cannot be imported or is not a dataclass.
    """
    module, colon, attribute = name.partition(":")
    if not colon:
        return None
    if "" not in sys.path:
        sys.path.append("")
    try:
        cls = getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError, ValueError, TypeError) as error:
        raise ConfigError(f"{name!r}: expected an importable package.module:Class, got {error}") from None
    if not isinstance(cls, type) or not dataclasses.is_dataclass(cls):
        raise ConfigError(f"{name!r}: expected a dataclass, got {cls!r}; plug-ins are frozen dataclasses")
    return cls


def build(family: str, table: Mapping[str, type[P]], spec: str, extra: Mapping[str, Any] | None = None) -> P:
    """Construct the plug-in that a spec describes.

    Args:
        family: The option name for error messages, such as "compression".
        table: The built-in plug-ins by name. A spec may also name a user's class.
        spec: The spec string.
        extra: Additional constructor arguments, such as a wrapped plug-in.

    Raises:
        ConfigError: The name or an option is unknown, or a value has the wrong type or range.
    """
    name, options = parse_spec(spec)
    head, _, rest = name.partition(":")
    if rest and head in table:
        raise ConfigError(f"{family}: {head}: expected options as key=value, got {rest!r}")
    plugin = table.get(name) or import_class(name)
    if plugin is None:
        raise ConfigError(f"{family}: expected one of {', '.join(sorted(table))} or package.module:Class, got {name!r}")
    return instantiate(family, name, plugin, {**options, **(extra or {})})


@cache
def _adapter(plugin: type[P]) -> Any:
    """Return the pydantic validator of a class. It is cached because building one takes almost a millisecond."""
    import pydantic  # imported lazily to keep `import ps` fast

    return pydantic.TypeAdapter(plugin)


def instantiate(family: str, name: str, plugin: type[P], options: Mapping[str, Any]) -> P:
    """Instantiate the dataclass `plugin`, validating the options against its annotations."""
    import pydantic

    assert dataclasses.is_dataclass(plugin)
    if inspect.isabstract(plugin):
        missing = ", ".join(sorted(plugin.__abstractmethods__))
        raise ConfigError(f"{family}: {name}: expected a class that defines {missing}, got an abstract one")
    known = [f.name for f in dataclasses.fields(plugin) if f.init]
    for key in options:
        if key not in known:
            expected = f"one of {', '.join(known)}" if known else "no options"
            raise ConfigError(f"{family}: {name} expected {expected}, got {key!r}")
    try:
        instance: P = _adapter(plugin).validate_python(dict(options))
    except pydantic.ValidationError as error:
        raise ConfigError(f"{family}: {name}: {format_validation_error(error)}") from None
    return instance


def format_validation_error(error: Any) -> str:
    """Format a pydantic error as one line: `field: expected ..., got ...`."""
    messages = []
    for item in error.errors(include_url=False):
        field = ".".join(str(part) for part in item["loc"]) or "value"
        if item["type"] == "value_error" and not item["loc"]:
            messages.append(str(item["ctx"]["error"]))  # raised by the plug-in itself
        elif item["type"] == "value_error":
            messages.append(f"{field}: {item['ctx']['error']}")
        elif item["type"] == "missing":
            messages.append(f"{field}: expected a value, got none")
        else:
            messages.append(f"{field}: {_reword(item['msg'])}, got {item['input']!r}")
    return "; ".join(messages)


def _reword(text: str) -> str:
    text = text.replace("Input should be ", "expected ")
    return text[:1].lower() + text[1:]
