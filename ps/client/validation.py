"""Validation and conversion of client arguments. Invalid arguments raise ConfigError."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from ps import kernels
from ps.client.embedding_ids import as_rectangular_array
from ps.compression.factors import Factors
from ps.errors import ConfigError
from ps.keyspace import Keyspace, Parameter, numpy_dtype
from ps.tables.worker_table_api import Lookup, MergedRows, Rows, Table
from ps.types import Array

if TYPE_CHECKING:
    from ps.worker.runtime import Worker

Gradients: TypeAlias = Mapping[str, Array | Factors | Rows]  # by parameter name
CheckedGradient: TypeAlias = Array | Factors | MergedRows

WEIGHT_MAX = 1e12  # weights within [1 / max, max] keep weight sums and weighted gradients in float32 range


def checked_grads(worker: Worker, grads: Gradients, lookups: Mapping[str, Lookup] = {}) -> dict[str, CheckedGradient]:
    """Validate gradients and convert each to its parameter's master dtype.

    Factors are multiplied out unless sending them is faster. `lookups` holds the recently pulled rows of each table.
    """
    keyspace = worker.keyspace
    arrays: dict[str, CheckedGradient] = {}
    for name, grad in checked_mapping("push", grads).items():
        parameter = keyspace.parameter(name)
        if name in keyspace.other_stage_names:
            raise ConfigError(
                f"push of {name!r}: Another pipeline stage owns this parameter. Push only this stage's parameters."
            )
        if not (worker.is_trainable(parameter) or name in worker.overrides.overridden_names):
            reason = "is frozen" if parameter.options.frozen or parameter.trainable else f"has dtype {parameter.dtype}"
            raise ConfigError(
                f"push of {name!r}: expected a trainable parameter, got one that {reason}. Remove it from the push."
            )
        if isinstance(grad, Rows):
            rows = Rows(
                *(
                    as_rectangular_array(f"push of {name!r}: {field}", getattr(grad, field))
                    for field in ("ids", "grads")
                )
            )
            arrays[name] = rows.merged(parameter, lookups.get(name))
        elif parameter.buckets:
            raise ConfigError(f"push of {name!r}: expected ps.Rows(ids, grads) for a table, got {type(grad).__name__}")
        else:
            arrays[name] = grad.fitted(parameter) if isinstance(grad, Factors) else _to_master_array(grad, parameter)
    for name, grad in arrays.items():
        if isinstance(grad, Factors):
            arrays[name] = worker.schemes.select(name, grad)
    return arrays


def report_nonfinite(worker: Worker, grads: Mapping[str, CheckedGradient]) -> str:
    """Return the comma-separated names of gradients with NaN or Inf. If there are any, count a dropped push.

    Factors are skipped because they were checked when they were selected for sending.
    """
    arrays = {name: a.grad_UD if isinstance(a, MergedRows) else a for name, a in grads.items()}
    names = ", ".join(
        [name for name, a in arrays.items() if not (isinstance(a, Factors) or kernels.all_finite(a.reshape(-1)))]
    )
    if names:
        worker.metrics.count("nonfinite_pushes")
    return names


def checked_out(
    keyspace: Keyspace, out: Mapping[str, Array] | None, pulled_names: list[str]
) -> Mapping[str, Array] | None:
    """Check that each output array is writable, contiguous and matches a pulled parameter."""
    names = set(pulled_names)
    for name, array in checked_mapping("pull: out", {} if out is None else out).items():
        if name not in names:
            raise ConfigError(f"pull: out: expected names among the pulled ones, got {name!r}")
        if not isinstance(array, np.ndarray):
            raise ConfigError(f"pull: out[{name!r}]: expected a numpy array, got {type(array).__name__}")
        parameter = keyspace.parameters[keyspace.index_of[name]]
        # Compare dtypes first, because computing `dtype.name` takes microseconds.
        dtype_matches = array.dtype == numpy_dtype(parameter.dtype) or array.dtype.name == parameter.dtype
        if array.shape != parameter.shape or not dtype_matches:
            got = f"{tuple(array.shape)} {array.dtype.name}"
            raise ConfigError(f"pull: out[{name!r}]: expected shape {parameter.shape} {parameter.dtype}, got {got}")
        if not (array.flags.c_contiguous and array.flags.writeable):
            got = "a read-only one" if array.flags.c_contiguous else f"strides {array.strides}"
            raise ConfigError(f"pull: out[{name!r}]: expected a writeable C-contiguous array, got {got}")
    return out


def checked_names(
    keyspace: Keyspace, call: str, names: Iterable[str] | None, lookups: Mapping[str, Lookup]
) -> list[str]:
    """Return the dense parameters among `names`, or all of them for None. A named table must also be in `lookups`."""
    selected = keyspace.names(names)
    if not keyspace.tables:
        return selected
    selected = [name for name in selected if name not in lookups]
    if table := next((name for name in selected if name in keyspace.tables), ""):
        raise ConfigError(f"{call} of {table!r}: A table cannot be pulled by name. Pass rows={{{table!r}: ids}}.")
    return selected


def checked_arrays(keyspace: Keyspace, call: str, names: Iterable[str]) -> list[str]:
    """Validate parameter names for a call that does not support tables."""
    selected = keyspace.names(names)
    if table := next((name for name in selected if name in keyspace.tables), ""):
        raise ConfigError(f"{call}: expected names of arrays, got the table {table!r}")
    return selected


def checked_table(name: str, table: Table) -> Table:
    """Reject `Table(rows, columns)`, a likely mistake because other embedding APIs take a row count."""
    init: Any = table.init
    if not isinstance(init, str):
        raise ConfigError(
            f"table {name!r}: init: expected text such as 'normal:std=0.01', got {init!r}. A table takes only a "
            "number of columns, not a number of rows."
        )
    return table


def checked_rows(keyspace: Keyspace, call: str, rows: Mapping[str, Any] | None) -> dict[str, Lookup]:
    """Validate the `rows` argument of a pull and return one lookup per table."""
    lookups = {}
    for name, ids in checked_mapping(f"{call}: rows", {} if rows is None else rows).items():
        if not (table := keyspace.parameter(name)).buckets:
            raise ConfigError(f"{call}: rows[{name!r}]: expected a table, got an array; pass it in `names` instead")
        label = f"{call} of {name!r}"
        lookups[name] = Lookup(label, table, as_rectangular_array(label, ids))
    return lookups


def checked_mapping(call: str, value: Any) -> Mapping[str, Any]:
    """Return `value` after checking that it is a mapping."""
    if type(value) is not dict and not isinstance(value, Mapping):  # the Mapping check is ten times slower
        raise ConfigError(f"{call}: expected a dict name -> array, got {type(value).__name__}")
    return value


def checked_weight(weight: float) -> float:
    """Validate the weight of a push, which is its number of examples."""
    examples = checked_number("push: weight", weight)
    if not 1 / WEIGHT_MAX <= examples <= WEIGHT_MAX:
        raise ConfigError(
            f"push: weight: expected a number of examples > 0 (at most {WEIGHT_MAX:g}), got {examples:g}. For a clock "
            "without examples, call tick() without pushing."
        )
    return examples


def checked_number(label: str, value: Any) -> float:
    """Convert a number to float. Anything else, including a string, raises a ConfigError that starts with `label`."""
    try:
        if isinstance(value, str):
            raise TypeError
        return float(value)
    except (TypeError, ValueError):
        raise ConfigError(f"{label}: expected a number, got {value!r}") from None


def _to_master_array(grad: Any, parameter: Parameter) -> Array:
    """Convert a gradient to a contiguous array of the parameter's master dtype."""
    array = np.asarray(grad)
    if array.shape != parameter.shape:
        raise ConfigError(f"push of {parameter.name!r}: expected shape {parameter.shape}, got {array.shape}")
    if array.dtype.kind not in "fiu" and array.dtype.name != "bfloat16":
        raise ConfigError(f"push of {parameter.name!r}: expected an array of real numbers, got dtype {array.dtype}")
    if array.dtype != numpy_dtype(parameter.master) or not array.flags.c_contiguous:
        with np.errstate(over="ignore"):  # overflow yields Inf, which the finiteness check catches
            array = np.ascontiguousarray(array, parameter.master).reshape(parameter.shape)
    return array
