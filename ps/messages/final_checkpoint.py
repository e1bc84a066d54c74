"""Messages for a final checkpoint that the servers write after the workers have gone, and for slow writes.

A `CheckpointCut` without clocks requests such a checkpoint. `cut` is the id of the checkpoint attempt.
"""

from __future__ import annotations

from ps.messages.fields import ClockField, Counts, Flag, Number, RankField, Text
from ps.types import frozen
from ps.wire import message


@message(95)
@frozen
class ExitState:
    """Worker -> controller: the state with which the worker exits. It precedes `Done`.

    Attributes:
        clock: The clock of the state.
        trained_clock: The clock that the script had reached, before `close` ended any open round.
        name: The file that holds the state, or empty if none was written.
        is_between_steps: The state was captured between two steps. An error may instead interrupt a step.
        is_stateless: The worker has no state that training depends on, so an interrupted step can be repeated exactly.
        has_diverged: The worker has failed with `DivergenceError`.
    """

    worker: RankField
    incarnation: Number
    clock: ClockField
    trained_clock: ClockField
    name: Text
    is_between_steps: Flag
    is_stateless: Flag
    has_diverged: Flag


@message(96)
@frozen
class FinalCutTaken:
    """Shard -> controller: where the shard was when it captured its slices without workers.

    Attributes:
        committed: With a common clock, the clock up to which all slices are committed.
        clock_W: The clocks that each worker has finished.
        is_whole: No slice holds a step that another one lacks.
    """

    shard: Number
    cut: Number
    committed: Number
    clock_W: Counts
    is_whole: Flag


@message(97)
@frozen
class WriteProgress:
    """Worker or shard -> controller: a checkpoint write has begun or advanced, which extends its deadline."""
