"""Store the results of the sweeps in this folder as the CSV files of docs/benchmarks/compression.md.

`codec_runs.csv` has one row per evaluation. The other files are its means over seeds, formatted for the page.
"""

from __future__ import annotations

import argparse
import csv
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from ps.experiments.results_loader import CellRun, read_results

DATA = Path(__file__).parents[2] / "docs" / "benchmarks" / "data"
TRAFFIC = (("push_bytes", (("direction", "sent"),)), ("pull_bytes", (("direction", "received"),)))
OPTIMIZERS = {"sgd": "SGD", "momentum": "momentum", "adamw": "AdamW"}
MODELS = {"mlp": "MLP", "cnn": "CNN", "transformer": "Transformer"}


class Setting(NamedTuple):
    """Everything that a codec's runs have in common with their uncompressed baseline."""

    task: str
    consistency: str
    optimizer: str
    steps: int


class Evaluation(NamedTuple):
    """The quality of one run's model on held-out data. `mb` is the traffic in both directions, if the run ends here."""

    codec: str
    seed: int
    accuracy: float
    loss: float
    mb: float | None


Runs = dict[Setting, list[Evaluation]]


def evaluations(run: CellRun) -> Iterator[tuple[Setting, Evaluation]]:
    if run.problem or run.points is None:
        raise SystemExit(f"{run.cell.arm}, seed {run.cell.seed}: {run.problem}. Rerun the sweep.")
    settings = {name: str(value) for name, value in run.cell.settings.items()}
    task = settings.get("task", "grid").removesuffix("-short")
    consistency = settings.get("consistency", "bsp").partition(":")[0].replace("local", "DiLoCo")
    workers = [metrics for peer, metrics in run.peers.items() if peer.startswith("worker")]
    mb = round(sum(worker.counters[counter] for worker in workers for counter in TRAFFIC) / 1e6, 1)
    accuracy, loss = run.points.of("accuracy"), run.points.of("loss")
    for index, steps in enumerate(accuracy.clock.tolist()):
        quality = round(accuracy.value[index], 2), round(loss.value[index], 4)
        traffic = mb if workers and steps == accuracy.clock[-1] else None
        yield (
            Setting(task, consistency, settings["rule"].partition(":")[0], steps),
            Evaluation(settings.get("compression", "DDP PowerSGD"), run.cell.seed, *quality, traffic),
        )


def read_runs(folders: Iterable[Path]) -> Runs:
    """Read sweep folders. A short run that repeats the start of a longer one counts once."""
    unique: dict[Setting, dict[tuple[str, int], Evaluation]] = defaultdict(dict)
    for folder in folders:
        for run in read_results(folder).runs:
            for setting, item in evaluations(run):
                unique[setting][item.codec, item.seed] = item
    return {setting: list(items.values()) for setting, items in unique.items()}


def average(items: Iterable[Evaluation], codec: str, field: str) -> float | None:
    values = [getattr(item, field) for item in items if item.codec == codec and getattr(item, field) is not None]
    return mean(values) if values else None


def quality_cell(items: Sequence[Evaluation], codec: str, field: str = "accuracy") -> str:
    """Format the baseline's mean, or a codec's mean difference from the baseline runs of the same seeds."""
    seeds = {item.seed for item in items if item.codec == codec}
    value, baseline = average(items, codec, field), average((i for i in items if i.seed in seeds), "none", field)
    if value is None or baseline is None:
        return ""
    if field == "loss":
        return f"{value:.3f}" if codec == "none" else f"{100 * (value / baseline - 1):+z.1f}%"
    return f"{value:.1f}" if codec == "none" else f"{value - baseline:+z.1f}"


def saving_cell(items: Sequence[Evaluation], codec: str) -> str:
    dense, compressed = average(items, "none", "mb"), average(items, codec, "mb")
    return f"{dense / compressed:.1f}" if dense and compressed else ""


def seeds_cell(items: Iterable[Evaluation], codec: str) -> str:
    return str(len({item.seed for item in items if item.codec == codec}))


def codecs_of(runs: Runs) -> list[str]:
    return list(dict.fromkeys(item.codec for items in runs.values() for item in items))


def grid_table(runs: Runs) -> Iterator[list[str]]:
    yield ["Codec", "Seeds", "Saving", *(f"{s.consistency}, {OPTIMIZERS[s.optimizer]}" for s in runs)]
    first = next(iter(runs.values()))
    for codec in codecs_of(runs):
        labels = f"`{codec}`", seeds_cell(first, codec), saving_cell(first, codec)
        yield [*labels, *(quality_cell(items, codec) for items in runs.values())]


def models_table(runs: Runs) -> Iterator[list[str]]:
    """Yield one row per setting. Each result is followed by its number of seeds."""
    yield ["Model", "Steps", "Optimizer", "Consistency", *codecs_of(runs), "Saving of onebit"]
    for setting in sorted(runs, key=lambda s: (list(MODELS).index(s.task), s.steps)):
        items, field = runs[setting], "loss" if setting.task == "transformer" else "accuracy"
        labels = MODELS[setting.task], str(setting.steps), OPTIMIZERS[setting.optimizer], setting.consistency
        qualities = {codec: quality_cell(items, codec, field) for codec in codecs_of(runs)}
        cells = (quality and f"{quality} ({seeds_cell(items, codec)})" for codec, quality in qualities.items())
        yield [*labels, *cells, saving_cell(items, "onebit")]


def write(name: str, rows: Iterable[Sequence[object]]) -> None:
    with (DATA / f"{name}.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sweeps", nargs="+", type=Path, help="output folders of psctl sweep")
    runs = read_runs(parser.parse_args().sweeps)
    rows = [(*setting, *item) for setting, items in runs.items() for item in items]
    write("codec_runs", [Setting._fields + Evaluation._fields, *rows])
    write("codec_grid", grid_table({s: items for s, items in runs.items() if s.task == "grid"}))
    write("codec_models", models_table({s: items for s, items in runs.items() if s.task != "grid"}))


if __name__ == "__main__":
    main()
