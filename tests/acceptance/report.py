"""Print the acceptance matrix: `python -m tests.acceptance.report [-v] [--sample N] [PATTERN ...]`."""

from __future__ import annotations

import argparse
import gc
import itertools
import sys
from collections import Counter
from fnmatch import fnmatchcase
from random import Random

from tests.acceptance.job import DISTURBANCES, MODELS
from tests.acceptance.matrix import Verdict, all_cells, judge
from tests.acceptance.scripts import SCRIPTS

SYMBOLS = {"ok": ".", "reported": "r", "wrong": "W", "refused": "R", "error": "E"}
COLUMN = 14


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the acceptance matrix and print one character per cell.")
    parser.add_argument("patterns", nargs="*", default=["*"], help="cells to run, such as 'gan-*' or '*-bsp-resume'")
    parser.add_argument("-v", "--verbose", action="store_true", help="explain every cell that is not ok")
    parser.add_argument("--sample", type=int, metavar="N", help="run only N of the cells, always the same ones")
    args = parser.parse_args()
    cells = [cell for cell in all_cells() if any(fnmatchcase(str(cell), pattern) for pattern in args.patterns)]
    if not cells:
        parser.error("No cell matches. Cells are named SCRIPT-MODEL-DISTURBANCE.")
    if args.sample:
        cells = sorted(Random(0).sample(cells, min(args.sample, len(cells))), key=cells.index)
    width, verdicts = max(map(len, SCRIPTS)) + 2, {}
    print(f"In each column: undisturbed, {', '.join(DISTURBANCES)}, then sequences of two.")
    print(" " * width + "".join(model.ljust(COLUMN) for model in MODELS))
    for script, group in itertools.groupby(cells, lambda cell: cell.script):
        gc.freeze()  # full collections would scan all that the frameworks have imported
        row = {cell: judge(cell) for cell in group}
        columns = ("".join(SYMBOLS[v.kind] for cell, v in row.items() if cell.model == model) for model in MODELS)
        print(script.ljust(width) + "".join(f"{column} ".ljust(COLUMN) for column in columns), flush=True)
        verdicts |= row
    for cell, verdict in verdicts.items():
        if args.verbose and verdict != Verdict("ok"):
            print(f"{cell}: {verdict.kind}: {verdict.details}".replace("\n", "\n    "))
    totals = Counter(verdict.kind for verdict in verdicts.values())
    print(f"{len(cells)} cells: " + ", ".join(f"{totals[kind]} {kind} ({mark})" for kind, mark in SYMBOLS.items()))
    return 0 if all(verdict.is_acceptable for verdict in verdicts.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
