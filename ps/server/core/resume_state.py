"""The clocks, versions and learning rates with which a shard resumes from a checkpoint."""

from __future__ import annotations

from dataclasses import dataclass, field

from ps.server.core.log_records import LrChanged


@dataclass
class ResumeState:
    """A checkpoint's bookkeeping state, keyed by slice id.

    W: workers of the resumed run, whose number may differ from that of the run that wrote the checkpoint.
    """

    clock_W: list[int]  # clock at which each worker resumes
    epoch: int  # first placement epoch that includes every checkpointed slice
    version_and_steps: dict[int, tuple[int, int]] = field(default_factory=dict)  # (version, optimizer steps)
    slice_clocks: dict[int, list[int]] = field(default_factory=dict)  # clocks each worker has finished on the slice
    # (slice, worker, clock) of pushes that are already applied although their clock was unfinished
    ahead: list[tuple[int, int, int]] = field(default_factory=list)
    lr_changes: list[LrChanged] = field(default_factory=list)

    def pushes_ahead(self, slice_ids: set[int]) -> list[tuple[int, int, int]]:
        """Return the pushes to these slices that the checkpoint includes although their clock was unfinished."""
        return [push for push in self.ahead if push[0] in slice_ids]
