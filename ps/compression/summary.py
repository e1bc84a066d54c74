"""What compression does to a batch of parameters, in one line for a person, before the run begins."""

from __future__ import annotations

from collections.abc import Sequence

from ps.compression.codecs import Codecs
from ps.keyspace import Slice
from ps.units import format_bytes

WHY = "only float32 ones that learn, with min_elements (by default 1,024) and more"


def summary(slices: Sequence[Slice], codecs: Codecs, workers: int, shared: bool, is_first: bool = True) -> str:
    """Bytes on the wire and in memory; empty where nothing is encoded. shared: all workers read one view.

    is_first: no batch was registered before; later ones may well hold small parameters alone.
    """
    whole = pushed = pulled = residuals = views = 0
    names: list[set[str]] = [set(), set()]
    for item in slices:
        push, pull = codecs.of_push(item), codecs.of_pull(item)
        whole += item.nbytes
        pushed += codecs.push_bytes(item)
        pulled += codecs.pull_bytes(item)
        residuals += item.nbytes if push is not None and push.error_feedback else 0
        views += item.nbytes if pull is not None else 0
        for codec, found in zip((push, pull), names, strict=True):
            found.update({"raw"} if codec is None else {type(codec).__name__.lower()})
    if all(found <= {"raw"} for found in names):
        idle = is_first and codecs != Codecs() and any(item.trainable for item in slices)
        return f"{codecs.push} encodes none of these parameters: {WHY}" if idle else ""
    by_push, by_pull = ("+".join(sorted(found, key=lambda name: name == "raw")) for found in names)
    held = views if shared else views * workers
    return (
        f"{format_bytes(whole)} of parameters: "
        f"pushes {by_push}, at most {format_bytes(pushed)}; pulls {by_pull}, at most {format_bytes(pulled)}; "
        f"memory beside that of an uncompressed run: {format_bytes(residuals + views)} in each worker, "
        f"{format_bytes(held)} in the servers together"
    )
