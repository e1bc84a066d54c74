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
from ps.optim.average import Average
from ps.optim.delayed_nesterov import DelayedNesterov
from ps.optim.momentum import Momentum
from ps.optim.nesterov import Nesterov
from ps.optim.rmsprop import Rmsprop
from ps.optim.sgd import Sgd

# How a warning states the cost on each task of the benchmark.
COST_PHRASES = {
    "grid": "{} points of accuracy in a short run of an MLP",
    "cnn": "{} points of accuracy on a CNN",
    "transformer": "{}% more validation loss on a transformer",
}
# The cost against uncompressed training, by codec, consistency model, optimizer and task. Costs of up to 2 points or 2%
# are within the benchmark's noise and are left out. A test derives this table from the stored results.
COSTS: dict[tuple[str, str], dict[str, dict[str, float]]] = {
    ("onebit:rotate=false", "DiLoCo"): {"sgd": {"grid": 4.5}, "momentum": {"grid": 3.0}, "adamw": {"grid": 5.8}},
    ("onebit:rotate=false", "async"): {"momentum": {"grid": 13.9}, "adamw": {"grid": 2.9}},
    ("onebit:rotate=false", "bsp"): {"momentum": {"grid": 21.1}, "adamw": {"grid": 5.0}},
    ("onebit:rotate=false", "ssp"): {"momentum": {"grid": 22.6}, "adamw": {"grid": 5.2}},
    ("powersgd", "async"): {"momentum": {"grid": 6.7}, "adamw": {"grid": 2.2}},
    ("powersgd", "bsp"): {"momentum": {"cnn": 3.2}, "adamw": {"transformer": 6.4}},
    ("powersgd", "ssp"): {"adamw": {"grid": 3.9}},
    ("sign", "DiLoCo"): {"sgd": {"grid": 5.4}, "momentum": {"grid": 6.3}, "adamw": {"grid": 3.1}},
    ("sign", "async"): {"momentum": {"grid": 22.3}, "adamw": {"grid": 5.0}},
    ("sign", "bsp"): {"momentum": {"grid": 29.8}, "adamw": {"grid": 6.2}},
    ("sign", "ssp"): {"momentum": {"grid": 18.1}, "adamw": {"grid": 6.7}},
    ("threshold", "async"): {"sgd": {"grid": 2.2}, "momentum": {"grid": 5.0}, "adamw": {"grid": 2.1}},
    ("threshold", "bsp"): {"momentum": {"grid": 17.5}, "adamw": {"grid": 8.0}},
    ("threshold", "ssp"): {"momentum": {"grid": 6.9}, "adamw": {"grid": 3.1}},
    ("topk", "async"): {"sgd": {"grid": 4.6}, "momentum": {"grid": 18.5}, "adamw": {"grid": 7.3}},
    ("topk", "bsp"): {
        "sgd": {"grid": 2.6},
        "momentum": {"grid": 41.2, "cnn": 9.2},
        "adamw": {"grid": 19.7, "transformer": 22.7},
    },
    ("topk", "ssp"): {"momentum": {"grid": 32.5}, "adamw": {"grid": 8.2}},
}


def accuracy_warnings(codecs: Iterable[Codec | None], optimizer: Optimizer, model: Consistency) -> set[str]:
    """Return a warning for each codec that loses accuracy with this server optimizer and consistency model.

    Local steps are judged only with outer momentum (DiLoCo). The workers' optimizer is unknown then, as it is if the
    servers only average, so the warning reports the worst one.
    """
    family, is_local = _optimizer_family(optimizer), model.cadence.carries == "delta"
    if is_local and family != "momentum":
        return set()
    consistency, warnings = "DiLoCo" if is_local else _consistency_family(model), set()
    for name in set(map(_codec_name, codecs)):
        measured = COSTS.get((name, consistency), {})
        if rules := [rule for rule in measured if is_local or isinstance(optimizer, Average) or rule == family]:
            _, rule = max((max(measured[rule].values()), rule) for rule in rules)
            costs = " and ".join(COST_PHRASES[task].format(cost) for task, cost in measured[rule].items())
            warnings.add(
                f"warning: {name} can reduce accuracy. With its default options, {rule} and {consistency}, it cost "
                f"{costs}. Use onebit with its default options instead, or compare with an uncompressed run."
            )
    return warnings


def fills_zeros(codec: Codec) -> bool:
    """Return whether a codec spreads its error to elements whose gradient is zero, even if the gradient is masked."""
    return _codec_name(codec) in ("onebit:rotate=false", "sign", "powersgd")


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
