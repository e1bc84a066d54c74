"""Tests for the command-line validator."""

from __future__ import annotations

import pytest

from tests.docs.commands import check_commands


@pytest.mark.parametrize(
    "text",
    [
        "psctl run --workers 4 --consistency ssp:staleness=3 --stop-when 'val_acc>=0.97' train.py --own 1  # a comment",
        "PS_KEY=a psctl key cluster.key && scp -p cluster.key other:\nexport PS_KEY=cluster.key",
        "psctl controller --host 192.0.2.2 \\\n    --servers 1 &\npsctl worker -- torchrun --nproc-per-node 2 train.py",
        "$ make test ARGS='-k ssp'\nthis is what it prints\n$ pip install '.[demo]' && python examples/digits.py",
    ],
)
def test_valid_commands_pass(text: str) -> None:
    check_commands(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("psctl run --worker 4 train.py", "--worker"),
        ("psctl run --consistency spp train.py", "expected one of"),
        ("psctl run --compression topk:ratio=2 train.py", "ratio"),
        ("psctl run --stop-when accuracy train.py", "--stop-when"),
        ("psctl run --log-to tensorbord train.py", "--log-to"),
        ("python examples/digits.py --epoch 2", "--epoch"),
        ("psctl runs train.py", "no command runs"),
        ("ls; psctl run examples/digits.py --epoch 3", "--epoch"),
        ("python examples/digit.py", "examples/digit.py"),
        ("python -m benchmark", "no module benchmark"),
        ("make tests", "no tests"),
        ("pip install '.[demos]'", "extras"),
        ("psctrl run train.py", "psctrl"),
    ],
)
def test_invalid_commands_are_reported(text: str, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        check_commands(text)
