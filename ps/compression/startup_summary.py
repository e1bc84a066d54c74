"""The startup log line that reports the traffic and memory cost of compression."""

from __future__ import annotations

from collections.abc import Sequence

from ps.compression.slice_codecs import Codecs
from ps.keyspace import Slice
from ps.units import format_bytes

ELIGIBILITY_HINT = "it applies only to trainable float32 parameters with at least min_elements (default 1,024) elements"


def describe_compression(
    slices: Sequence[Slice], codecs: Codecs, workers: int, shared: bool, is_first: bool = True
) -> str:
    """Describe the push size, pull size and extra memory of these parameters, or return "" if there is no compression.

    Args:
        slices: The newly registered slices.
        codecs: The run's codecs.
        workers: Number of workers.
        shared: Whether servers keep one view of the pulled values for all workers, instead of one per worker.
        is_first: Whether this is the first registration. Only then is an unused codec reported, since later ones often
            contain only small parameters.
    """
    total = pushed = pulled = residuals = views = 0
    names: list[set[str]] = [set(), set()]
    for item in slices:
        push, pull = codecs.push_codec(item), codecs.pull_codec(item)
        total += item.nbytes
        pushed += codecs.push_bytes(item)
        pulled += codecs.pull_bytes(item)
        residuals += item.nbytes if push is not None and push.error_feedback else 0
        views += item.nbytes if pull is not None else 0
        for codec, used in zip((push, pull), names, strict=True):
            used.update({"raw"} if codec is None else {type(codec).__name__.lower()})
    if all(used <= {"raw"} for used in names):
        is_unused = is_first and codecs != Codecs() and any(item.trainable for item in slices)
        return f"{codecs.push} encodes none of these parameters: {ELIGIBILITY_HINT}" if is_unused else ""
    push_names, pull_names = ("+".join(sorted(used, key=lambda name: name == "raw")) for used in names)
    server_views = views if shared else views * workers
    return (
        f"{format_bytes(total)} of parameters: "
        f"pushes {push_names}, at most {format_bytes(pushed)}; pulls {pull_names}, at most {format_bytes(pulled)}; "
        f"extra memory for compression: {format_bytes(residuals + views)} in each worker, "
        f"{format_bytes(server_views)} in the servers together"
    )
