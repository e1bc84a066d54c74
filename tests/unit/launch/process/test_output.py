"""Tests for line splitting, log files and traceback extraction."""

from __future__ import annotations

from pathlib import Path

from ps.launch.process.output import ChildOutput, LogFile, error_tail


def test_failing_log_file_warns_once() -> None:
    notes: list[str] = []
    full = LogFile(Path("/dev/full"), notes.append)
    for _ in range(3):
        full.write(b"line\n")
    assert notes == ["Cannot write /dev/full: No space left on device. The run continues without this log."]
    unwritable = LogFile(Path("/dev/null/logs/a.log"), notes.append)
    unwritable.write(b"line\n")
    assert len(notes) == 2 and "/dev/null/logs/a.log" in notes[1]


def test_error_tail_includes_chained_tracebacks() -> None:
    first = ["Traceback (most recent call last):", "  line", "KeyError: 1"]
    chain_marker = ["", "During handling of the above exception, another exception occurred:", ""]
    last = ["Traceback (most recent call last):", "  line", "ValueError: 2"]
    assert error_tail(["a", *first, "b", *last]) == last
    assert error_tail(["a", *first, *chain_marker, *last]) == [*first, *chain_marker, *last]
    assert error_tail([str(number) for number in range(50)], lines=3) == ["47", "48", "49"]


def test_stream_splits_and_decodes_lines() -> None:
    stream = ChildOutput("a", -1, None)
    assert stream.feed(b"on") == [] and stream.feed(b"e\n\ntw\xff") == ["one", ""]
    assert stream.feed(b"") == ["tw�"]


def test_unterminated_line_is_shown_periodically() -> None:
    """A progress bar is shown immediately. Other text is delayed, because its newline may be about to arrive."""
    stream, output = ChildOutput("a", -1, None), []
    for tick in range(100):
        assert stream.feed(f"\rtraining: {tick}%".encode()) == []
        output.append(stream.partial_line(now=1000 + 0.1 * tick))
    assert [text for text in output if text is not None] == ["training: 0%", "training: 50%"]
    assert stream.feed(b"\rtraining: 100%\r\n") == ["training: 100%"] and list(stream.tail) == ["training: 100%"]
    assert stream.partial_line(now=2000) is None
    assert [(stream.feed(b"."), stream.partial_line(now=2000 + second)) for second in (0, 1, 6)] == [
        ([], None), ([], None), ([], "..."),
    ]  # fmt: skip
    assert stream.feed(b"\nand much more, of which a p") == ["..."] and stream.partial_line(now=3000) is None
