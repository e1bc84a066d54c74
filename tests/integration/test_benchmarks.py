"""Tests for the benchmark harness, and a smoke run of every benchmark."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from benchmarks import harness
from benchmarks.harness import Bench, BenchError, main, measure, select, suites


@pytest.mark.parametrize("suite", suites())
def test_suite_runs_in_smoke_mode(suite: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--smoke", "--only", suite]) == 0
    assert f"\n{suite}/" in capsys.readouterr().out


def test_harness_succeeds_without_benchmarks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(harness, "FOLDER", tmp_path)
    assert main(["--smoke"]) == 0


def test_json_report_contains_machine_and_timings(tmp_path: Path) -> None:
    assert main(["--smoke", "--only", "raw/memcpy", "--json", str(tmp_path / "out.json")]) == 0
    report = json.loads((tmp_path / "out.json").read_text())
    assert report["mode"] == "smoke" and report["machine"]["numpy"]
    (row,) = report["results"]
    assert row["name"] == "raw/memcpy" and row["bytes_moved"] == 64 * 1024
    assert len(row["seconds"]) == 1 and row["rate"] == row["bytes_moved"] / row["median_s"]


def bench_valid(bench: Bench) -> None:
    with bench.timed(events=bench.size(smoke=2, full=3)):
        pass
    bench.check(1)


def test_full_mode_repeats_at_full_size() -> None:
    result = measure("x/valid", bench_valid, full=True)
    assert len(result.seconds) == harness.REPEATS_FULL and result.events == 3 and result.sizes == [3]


def test_inconsistent_checksums_are_rejected() -> None:
    checksums: Iterator[int] = count()

    def bench_flaky(bench: Bench) -> None:
        with bench.timed():
            pass
        bench.check(next(checksums))

    with pytest.raises(BenchError, match="x/flaky: expected the checksum 00000000 again, got 00000001"):
        measure("x/flaky", bench_flaky, full=True)


def bench_unchecked(bench: Bench) -> None:
    with bench.timed():
        pass


def bench_untimed(bench: Bench) -> None:
    bench.check(1)


def bench_timed_twice(bench: Bench) -> None:
    for _ in range(2):
        with bench.timed():
            pass


@pytest.mark.parametrize("function", [bench_unchecked, bench_untimed, bench_timed_twice])
def test_benchmark_requires_one_timed_block_and_a_checksum(function: harness.Function) -> None:
    with pytest.raises(BenchError, match="must contain exactly one timed"):
        measure("x/wrong", function, full=False)


def test_only_selects_by_suite_or_function_and_keeps_baseline() -> None:
    benchmarks = dict.fromkeys(["raw/memcpy", "codec/topk", "codec/onebit", "wire/pack"], bench_valid)
    assert list(select(benchmarks, ["codec"])) == ["raw/memcpy", "codec/topk", "codec/onebit"]
    assert list(select(benchmarks, ["pack"])) == ["raw/memcpy", "wire/pack"]
    assert list(select(benchmarks, ["codec/topk"])) == ["raw/memcpy", "codec/topk"]
    assert select(benchmarks, []) == benchmarks


def test_unknown_name_error_lists_benchmarks() -> None:
    with pytest.raises(BenchError, match=r"--only: expected a suite or one of raw/memcpy, got 'rwa'"):
        select({"raw/memcpy": bench_valid}, ["rwa"])
