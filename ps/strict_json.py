"""Standard-compliant JSON serialization for all output of `ps`."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any


def json_text(value: Any, indent: int | None = None) -> str:
    """Serialize built-in types to JSON, writing non-finite floats as "Infinity", "-Infinity" or "NaN" strings.

    JSON has no literals for these values. Readers can restore them with `float`, which also works for files that
    contain them unquoted.
    """
    try:
        return json.dumps(value, indent=indent, allow_nan=False)
    except ValueError:
        return json.dumps(_quote_nonfinite(value), indent=indent, allow_nan=False)


def _quote_nonfinite(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _quote_nonfinite(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_quote_nonfinite(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return "NaN" if math.isnan(value) else f"{'-' * (value < 0)}Infinity"
    return value
