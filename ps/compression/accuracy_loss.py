"""The combinations of codec, optimizer and consistency model that lose accuracy, and their start-up warning.

A combination is judged by the most similar one in docs/benchmarks/compression.md.
"""

from __future__ import annotations

from collections.abc import Iterable

from ps.compression import COMPRESSORS
from ps.compression.base import Codec
from ps.compression.onebit import OneBit
from ps.consistency import Consistency, Gather
from ps.consistency.ssp import StaleSynchronous
from ps.optim import Optimizer, Wrapper
from ps.optim.adagrad import Adagrad
from ps.optim.adam import Adam
from ps.optim.add import Add
from ps.optim.delayed_nesterov import DelayedNesterov
from ps.optim.momentum import Momentum
from ps.optim.nesterov import Nesterov
from ps.optim.rmsprop import Rmsprop
from ps.optim.sgd import Sgd

# Points of test accuracy lost against uncompressed training, by codec, consistency model and optimizer. Losses of up
# to 2 points are within the benchmark's noise and are left out. A test derives this table from the stored results.
POINTS_LOST: dict[tuple[str, str], dict[str, float]] = {
    ("onebit:rotate=false", "DiLoCo"): {"sgd": 2.7, "momentum": 3.0, "adamw": 3.6},
    ("onebit:rotate=false", "async"): {"momentum": 24.7},
    ("onebit:rotate=false", "bsp"): {"momentum": 23.3, "adamw": 4.9},
    ("onebit:rotate=false", "ssp"): {"momentum": 21.6, "adamw": 4.6},
    ("powersgd", "async"): {"momentum": 6.7, "adamw": 2.2},
    ("powersgd", "ssp"): {"adamw": 3.9},
    ("sign", "DiLoCo"): {"sgd": 5.8, "momentum": 7.9, "adamw": 3.8},
    ("sign", "async"): {"momentum": 20.9, "adamw": 5.1},
    ("sign", "bsp"): {"momentum": 35.0, "adamw": 4.7},
    ("sign", "ssp"): {"momentum": 26.2, "adamw": 9.6},
    ("threshold", "async"): {"momentum": 9.7},
    ("threshold", "bsp"): {"momentum": 16.8, "adamw": 9.2},
    ("threshold", "ssp"): {"momentum": 9.2, "adamw": 4.1},
    ("topk", "async"): {"sgd": 4.7, "momentum": 20.9, "adamw": 5.0},
    ("topk", "bsp"): {"sgd": 3.4, "momentum": 38.1, "adamw": 20.0},
    ("topk", "ssp"): {"momentum": 35.3, "adamw": 7.6},
}


def accuracy_warnings(codecs: Iterable[Codec | None], optimizer: Optimizer, model: Consistency) -> set[str]:
    """Return a warning for each codec that loses accuracy with this server optimizer and consistency model.

    Local steps are judged only with outer momentum (DiLoCo). The workers' optimizer is unknown then, so the warning
    reports the worst one.
    """
    family, is_local = _optimizer_family(optimizer), model.cadence.carries == "delta"
    if is_local and family != "momentum":
        return set()
    consistency, warnings = "DiLoCo" if is_local else _consistency_family(model), set()
    for name in set(map(_codec_name, codecs)):
        measured = POINTS_LOST.get((name, consistency), {})
        if losses := [(points, rule) for rule, points in measured.items() if is_local or rule == family]:
            points, rule = max(losses)
            warnings.add(
                f"warning: {name} can reduce accuracy. With its default options, {rule} and {consistency}, it lost "
                f"{points} points in a short Fashion-MNIST benchmark. Use onebit with its default options instead, or "
                "compare with an uncompressed run."
            )
    return warnings


def _codec_name(codec: object) -> str:
    if type(codec) is OneBit and not codec.is_rotated:
        return "onebit:rotate=false"
    return next((name for name, kind in COMPRESSORS.items() if type(codec) is kind), "")


def _optimizer_family(optimizer: Optimizer) -> str:
    if isinstance(optimizer, Wrapper):
        return _optimizer_family(optimizer.inner)
    if isinstance(optimizer, Momentum | Nesterov | DelayedNesterov):
        return "momentum" if optimizer.decay else "sgd"
    if isinstance(optimizer, Adam | Adagrad | Rmsprop):
        return "adamw"
    return "sgd" if isinstance(optimizer, Sgd | Add) else ""


def _consistency_family(model: Consistency) -> str:
    if isinstance(model.commit(1), Gather):
        return "bsp"
    return "ssp" if isinstance(model, StaleSynchronous) else "async"
