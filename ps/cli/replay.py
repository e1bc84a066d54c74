"""`psctl replay`: reapply the updates of a recorded run and verify the result."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from ps.cli.common import report_errors
from ps.errors import ConfigError
from ps.launch.save import check_output_path, write_safetensors
from ps.types import Array

if TYPE_CHECKING:
    from rich.progress import Progress

    from ps.record.replay import ReplayResult

REPLAY_HELP = """Replay a recorded run and verify its checksums.

DIR is a recording from psctl run --record DIR. Its updates are reapplied without workers, and checksums of the
parameters and optimizer state are compared with the recorded ones. Exits with code 1 on a mismatch. A truncated
recording (killed server, full disk) has no final checksum; this is reported, and the exit code is 0.

Overriding options gives an open-loop replay: the recorded gradients are applied in their original order with different
server settings, although real workers would have computed different gradients. An uncompressed recording can be
replayed with any codec, using per-worker error feedback. A recording made with a lossy codec requires the same codec.

\b
Examples:
  psctl run --workers 4 --consistency async --record taped train.py
  psctl replay taped
  psctl replay taped --optimizer momentum:lr=0.05,decay=0.9 --compression onebit --save other.safetensors
"""


def option(metavar: str, help: str) -> Any:
    """Return a Typer option that defaults to None."""
    return typer.Option(None, metavar=metavar, help=help, show_default=False)


@report_errors("replay")
def replay(
    folder: str = typer.Argument(
        ..., metavar="DIR", help="Directory of server updates written by `psctl run --record`.", show_default=False
    ),
    optimizer: str = option("SPEC", "Override the server-side optimizer, for example with adam:lr=0.001."),
    lr: float = option("X", "Override the base learning rate. The schedule and 1/(live workers) scaling still apply."),
    schedule: str = option("SPEC", "Override the learning-rate schedule."),
    compression: str = option("SPEC", "Override the push and pull codec. Requires an uncompressed recording."),
    save: str = option("FILE", "Save the replayed parameters to this safetensors file."),
) -> int:
    """Replay each server's recording in turn and return the exit code."""
    from ps.record.reader import open_recordings  # imported lazily so that usage errors are reported quickly
    from ps.record.replay import Replay, ReplayOptions, combined_checksum, final_values

    if save is not None:
        check_output_path(save)
    changes = ReplayOptions(optimizer, lr, schedule, compression)
    replays = [Replay(recording, changes) for recording in open_recordings(Path(folder))]
    with _make_progress_bar() as bar:
        tasks = [bar.add_task(server.recording.path.name, total=server.recording.nbytes) for server in replays]
        outcomes = [
            server.run(lambda done, task=task: bar.update(task, completed=done))  # type: ignore[misc]
            for server, task in zip(replays, tasks, strict=True)
        ]
    for outcome in outcomes:
        print(_format_outcome(outcome, bool(changes)))
    print(_format_staleness(outcomes))
    print(f"all servers: checksum {combined_checksum(replays):08x}")
    if save is not None:
        _save(final_values(replays), save)
    return int(not changes and any(server.recorded is not None and not server.is_equal for server in outcomes))


def _make_progress_bar() -> Progress:
    """Return a progress bar that is shown only if stderr is a terminal."""
    from rich.console import Console  # imported lazily: takes 40 ms
    from rich.progress import Progress

    return Progress(console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty())


def _format_outcome(outcome: ReplayResult, changed: bool) -> str:
    counts = f"{outcome.records} records, {outcome.commits} commits in {outcome.seconds:.1f} s"
    if outcome.recorded is None:
        truncation = f"recording truncated after record {outcome.records} (server killed or disk full)"
        return f"server {outcome.shard}: {counts}; {truncation}; checksum replayed {outcome.replayed:08x}"
    comparison = "equal" if outcome.is_equal else "not equal (expected with overrides)" if changed else "NOT EQUAL"
    checksums = f"checksum recorded {outcome.recorded:08x}, replayed {outcome.replayed:08x}: {comparison}"
    return f"server {outcome.shard}: {counts}; {checksums}"


def _format_staleness(outcomes: list[ReplayResult]) -> str:
    """Format the staleness histogram with buckets of doubling width, as in `0: 71%, 1 to 2: 20%, 3 to 6: 9%`."""
    counts: Counter[int] = sum((outcome.staleness for outcome in outcomes), Counter())
    ranges: Counter[int] = Counter()  # keyed by the bit length of staleness + 1
    for staleness, count in counts.items():
        ranges[(staleness + 1).bit_length()] += count
    buckets = []
    for bits, count in sorted(ranges.items()):
        first, last = 2 ** (bits - 1) - 1, 2**bits - 2
        buckets.append(f"{first}{'' if first == last else f' to {last}'}: {count / counts.total():.0%}")
    return f"staleness in commits: {', '.join(buckets) or 'no commits'}"


def _save(values: Mapping[str, Array], target: str) -> None:
    try:
        write_safetensors(values, Path(target))
    except OSError as error:
        raise ConfigError(f"--save: Cannot write {target!r}: {error}") from None


def add_to(app: typer.Typer) -> None:
    """Register the `replay` command."""
    app.command("replay", help=REPLAY_HELP)(replay)
