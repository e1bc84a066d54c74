"""What callers of a client hand over: taken as it is, made fit, or refused in words."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from ps import kernels
from ps.client.id_parsing import one_shape
from ps.compression.factors import Factors
from ps.errors import ConfigError
from ps.keyspace import Keyspace, Parameter, numpy_dtype
from ps.tables.rows import Lookup, Merged, Rows, Table
from ps.types import Array

if TYPE_CHECKING:
    from ps.worker.runtime import Worker

log = logging.getLogger("ps")

Gradients: TypeAlias = Mapping[str, Array | Factors | Rows]  # by name of the parameter
Fitted: TypeAlias = Array | Factors | Merged

WEIGHT_MAX = 1e12  # and 1 / WEIGHT_MAX at least: float32 holds sums of weights, and their products with gradients


def checked_grads(worker: Worker, grads: Gradients, looked: Mapping[str, Lookup] = {}) -> dict[str, Fitted]:
    """Each in its parameter's master dtype; factors only where they are to travel. looked: the last rows that
    were pulled. Raises: ConfigError."""
    keyspace = worker.keyspace
    arrays: dict[str, Fitted] = {}
    for name, grad in checked_mapping("push", grads).items():
        parameter = keyspace.parameter(name)
        if name in keyspace.elsewhere:
            raise ConfigError(
                f"push of {name!r}: expected parameters that this part of the model has registered, got another part's"
            )
        if not (parameter.trainable or name in worker.notes.learns):
            what = "is frozen" if parameter.options.frozen else f"has dtype {parameter.dtype}"
            raise ConfigError(
                f"push of {name!r}: expected a trainable parameter, got one that {what}, which is stored and "
                f"pulled only; leave it out"
            )
        if isinstance(grad, Rows):
            rows = Rows(*(one_shape(f"push of {name!r}: {part}", getattr(grad, part)) for part in ("ids", "grads")))
            arrays[name] = rows.merged(parameter, looked.get(name))
        elif parameter.buckets:
            raise ConfigError(f"push of {name!r}: expected ps.Rows(ids, grads) of a table, got {type(grad).__name__}")
        else:
            arrays[name] = grad.fitted(parameter) if isinstance(grad, Factors) else _fitted(grad, parameter)
    for name, grad in arrays.items():
        if isinstance(grad, Factors):
            arrays[name] = worker.schemes.chosen(name, grad)
    return arrays


def nonfinite(worker: Worker, grads: Mapping[str, Fitted]) -> str:
    """Names of gradients with NaN or Inf, for which the push is dropped: counted and warned about here.

    Factors that are to travel are known to be finite.
    """
    plain = {name: a.grad_UD if isinstance(a, Merged) else a for name, a in grads.items()}
    bad = ", ".join(
        [name for name, a in plain.items() if not (isinstance(a, Factors) or kernels.all_finite(a.reshape(-1)))]
    )
    if bad:
        worker.metrics.count("nonfinite_pushes")
        log.warning("worker %d: push at clock %d dropped: NaN or Inf in %s", worker.rank, worker.session.clock, bad)
    return bad


def checked_out(keyspace: Keyspace, out: Mapping[str, Array] | None, wanted: list[str]) -> Mapping[str, Array] | None:
    """Arrays that values can be written to. Raises: ConfigError."""
    names = set(wanted)
    for name, array in checked_mapping("pull: out", {} if out is None else out).items():
        if name not in names:
            raise ConfigError(f"pull: out: expected names among the pulled ones, got {name!r}")
        if not isinstance(array, np.ndarray):
            raise ConfigError(f"pull: out[{name!r}]: expected a numpy array, got {type(array).__name__}")
        parameter = keyspace.parameters[keyspace.index_of[name]]
        # by the dtype first: a name takes microseconds
        fits = array.dtype == numpy_dtype(parameter.dtype) or array.dtype.name == parameter.dtype
        if array.shape != parameter.shape or not fits:
            got = f"{tuple(array.shape)} {array.dtype.name}"
            raise ConfigError(f"pull: out[{name!r}]: expected shape {parameter.shape} {parameter.dtype}, got {got}")
        if not (array.flags.c_contiguous and array.flags.writeable):
            got = "a read-only one" if array.flags.c_contiguous else f"strides {array.strides}"
            raise ConfigError(f"pull: out[{name!r}]: expected a writeable C-contiguous array, got {got}")
    return out


def checked_names(
    keyspace: Keyspace, call: str, names: Iterable[str] | None, lookups: Mapping[str, Lookup]
) -> list[str]:
    """Of arrays; all of them for None. lookups: tables that are asked for beside, which may be named, too. Raises:
    ConfigError for a name that is unknown, or another table's."""
    wanted = keyspace.names(names)
    if not keyspace.tables:
        return wanted
    wanted = [name for name in wanted if name not in lookups]
    if table := next((name for name in wanted if name in keyspace.tables), ""):
        raise ConfigError(f"{call} of {table!r}: expected rows={{{table!r}: ids}}, as it is a table, got its name")
    return wanted


def checked_arrays(keyspace: Keyspace, call: str, names: Iterable[str]) -> list[str]:
    """Names for a call that tables know nothing of. Raises: ConfigError for a name that is unknown, or a table's."""
    wanted = keyspace.names(names)
    if table := next((name for name in wanted if name in keyspace.tables), ""):
        raise ConfigError(f"{call}: expected names of arrays, got the table {table!r}; leave it out")
    return wanted


def checked_table(name: str, table: Table) -> Table:
    """As it is. Raises: ConfigError for (rows, columns), which other embeddings are given."""
    init: Any = table.init
    if not isinstance(init, str):
        raise ConfigError(
            f"table {name!r}: init: expected text such as 'normal:std=0.01', got {init!r}; a table is given its "
            "columns alone, no number of rows"
        )
    return table


def checked_rows(keyspace: Keyspace, call: str, rows: Mapping[str, Any] | None) -> dict[str, Lookup]:
    """What is wanted of tables. Raises: ConfigError naming the table."""
    lookups = {}
    for name, ids in checked_mapping(f"{call}: rows", {} if rows is None else rows).items():
        if not (table := keyspace.parameter(name)).buckets:
            raise ConfigError(f"{call}: rows[{name!r}]: expected a table, got an array; name it in names")
        what = f"{call} of {name!r}"
        lookups[name] = Lookup(what, table, one_shape(what, ids))
    return lookups


def checked_mapping(call: str, value: Any) -> Mapping[str, Any]:
    """Raises: ConfigError unless it is one."""
    if type(value) is not dict and not isinstance(value, Mapping):  # the second takes ten times as long
        raise ConfigError(f"{call}: expected a dict name -> array, got {type(value).__name__}")
    return value


def checked_weight(weight: float) -> float:
    """Examples behind a push. Raises: ConfigError."""
    examples = checked_number("push: weight", weight)
    if not 1 / WEIGHT_MAX <= examples <= WEIGHT_MAX:
        raise ConfigError(
            f"push: weight: expected a number of examples > 0 (at most {WEIGHT_MAX:g}), got {examples:g}; a clock "
            f"without a push contributes nothing: only tick()"
        )
    return examples


def checked_number(what: str, value: Any) -> float:
    """Raises: ConfigError unless it is one."""
    try:
        if isinstance(value, str):
            raise TypeError
        return float(value)
    except (TypeError, ValueError):
        raise ConfigError(f"{what}: expected a number, got {value!r}") from None


def _fitted(grad: Any, parameter: Parameter) -> Array:
    """The gradient as a contiguous array of the master dtype."""
    array = np.asarray(grad)
    if array.shape != parameter.shape:
        raise ConfigError(f"push of {parameter.name!r}: expected shape {parameter.shape}, got {array.shape}")
    if array.dtype.kind not in "fiu" and array.dtype.name != "bfloat16":
        raise ConfigError(f"push of {parameter.name!r}: expected an array of real numbers, got dtype {array.dtype}")
    if array.dtype != numpy_dtype(parameter.master) or not array.flags.c_contiguous:
        with np.errstate(over="ignore"):  # what overflows is found as Inf
            array = np.ascontiguousarray(array, parameter.master).reshape(parameter.shape)
    return array
