"""Tests for the examples' data loaders and the synthetic click stream."""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from examples import adult, click_stream, digits, ratings


def load_libsvm(tmp_path: Path, text: str) -> tuple[list[float], dict[int, float]]:
    """Load LIBSVM text and return the labels and the first row's nonzero features by one-based index."""
    path = tmp_path / "a9a"
    path.write_text(text)
    x, y = adult.load(path)
    return y.tolist(), {int(i) + 1: float(x[0, i]) for i in np.flatnonzero(x[0])}


@pytest.mark.parametrize(
    "text",
    ["+1 3:1\n-1 4:1\n", "1 3:1\n0 4:1\n", "1.0 3:1\n-1 4:1\n\n\n", "1 3:1 # a row\r\n\r\n0\r\n", "\ufeff+1 3:1\n-1"],
)
def test_libsvm_accepts_label_variants_and_blank_lines(tmp_path: Path, text: str) -> None:
    assert load_libsvm(tmp_path, text) == ([1, 0], {3: 1})


def test_libsvm_preserves_feature_values(tmp_path: Path) -> None:
    assert load_libsvm(tmp_path, "+1 5:0 7:0.25 123:-2\n")[1] == {7: 0.25, 123: -2}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("+1 0:1 5:1\n", "Invalid index 0"),
        ("+1 124:1\n", "124 features"),
        ("1 3:1\n2 4:1\n", r"expected labels -1 and \+1, or 0 and 1, got \[1.0, 2.0\]"),
        ("", "got []"),
        ("yes 3:1\n", "yes"),
    ],
)
def test_invalid_libsvm_file_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(SystemExit, match=message.replace("[]", r"\[\]")):
        load_libsvm(tmp_path, text)


@pytest.mark.parametrize("gzipped", [True, False])
def test_mnist_loads_plain_and_gzipped_files(tmp_path: Path, gzipped: bool) -> None:
    pixels = np.arange(2 * 784).astype(np.uint8)
    headers = {
        "images-idx3": [0, 0, 8, 3, 0, 0, 0, 2, 0, 0, 0, 28, 0, 0, 0, 28],
        "labels-idx1": [0, 0, 8, 1, 0, 0, 0, 2],
    }
    for split in ("train", "t10k"):
        for name, header in headers.items():
            raw = bytes(header) + (pixels.tobytes() if name == "images-idx3" else b"\7\1")
            path = tmp_path / f"{split}-{name}-ubyte{'.gz' if gzipped else ''}"
            path.write_bytes(gzip.compress(raw) if gzipped else raw)
    data = digits.load(tmp_path)
    assert data.train[1].tolist() == [7, 1]
    assert (data.test[0].reshape(-1) * 255).round().astype(np.uint8).tolist() == pixels.tolist()


@pytest.mark.parametrize(
    "text",
    ["1\t2\t5\t874965758\n3\t4\t1\t0\n", '\ufeff"1"\t"2"\t"5"\r\n\t\t\r\n"3"\t"4"\t"1"\r\n\r\n', "1\t2\t5.0\n3\t4\t1"],
)
def test_rating_ids_are_zero_based(tmp_path: Path, text: str) -> None:
    path = tmp_path / "u1.base"
    path.write_text(text)
    assert ratings.load(path).tolist() == [[0, 1, 5], [2, 3, 1]]


@pytest.mark.parametrize(
    "row", ["\t2\t5\t874965758", "944\t2\t5\t0", "1\t0\t5\t0", "1\t2\t3.5\t0", "1\t2\tnan\t0", "#N/A\t2\t5\t0", ""]
)
def test_invalid_rating_row_is_rejected(tmp_path: Path, row: str) -> None:
    """An empty first column must not shift the film id into the user column."""
    path = tmp_path / "u1.base"
    path.write_text(f"1\t2\t5\t0\n{row}\n" if row else "")
    with pytest.raises(SystemExit, match="movielens-100k must contain"):
        ratings.load(path)


def test_stream_click_rate_matches_true_probabilities() -> None:
    _, probs, click = click_stream.stream(np.random.default_rng(0), day=3, examples=200_000)
    bins = np.argsort(probs).reshape(20, -1)
    expected, std = probs[bins].sum(axis=1), np.sqrt((probs * (1 - probs))[bins].sum(axis=1))
    assert expected[-1] > 10 * expected[0], "the stream must contain a learnable signal"
    assert (abs(click[bins].sum(axis=1) - expected) < 4 * std).all()


def test_stream_ad_ids_expire_and_device_ids_persist() -> None:
    rng = np.random.default_rng(0)
    first, later = (click_stream.stream(rng, day, 100_000)[0] for day in (0, 5))
    overlap = {field: np.isin(later[:, i], first[:, i]).mean() for i, field in enumerate(click_stream.HEAD_IDS)}
    surviving = (1 - 1 / click_stream.LIFETIME_DAYS) ** 5  # fraction of day 0's ads; its sample misses the rarest
    assert 0.9 * surviving < overlap["advert"] < surviving and overlap["device"] > 0.99


@pytest.mark.parametrize("flag", ["--days", "--steps", "--batch"])
def test_stream_rejects_non_positive_flag(flag: str, monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setattr("sys.argv", ["click_stream.py", flag, "0"])
    with pytest.raises(SystemExit):
        click_stream.main()
    assert f"{flag}: expected a positive integer, got '0'" in capsys.readouterr().err
