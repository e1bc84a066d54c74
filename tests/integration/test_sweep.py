"""End-to-end tests of `psctl sweep` in the simulator, with real processes and with torch.distributed baselines."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest

from ps.experiments import netlab
from ps.stragglers import slowdowns

DEADLINE_S = 100.0
SCRIPT = """
import sys
import numpy as np
import ps

def main():
    with ps.connect() as client:
        w = np.zeros(600, np.float32)
        client.register({"w": w})
        while client.clock < int(sys.argv[1]):
            w = client.pull()["w"]
            client.push({"w": w - 1})
            client.tick()
            if client.rank == 0:
                client.log(loss=float(np.square(w - 1).mean()), val=-abs(client.lr - 0.2))

if __name__ == "__main__":
    main()
"""
FILE = """
name = "quadratic"
script = "train.py"
args = ["{clocks}"]
seeds = [1, 2]

[run]
workers = 2
compute_s = 0.5
optimizer = "sgd:lr=0.1"
stragglers = "persistent:factor=4"

[grid]
consistency = ["bsp", "async"]
clocks = [12]

[report]
metric = "loss"
best = "min"
"""


def sweep(folder: Path, text: str, *flags: str, script: str = SCRIPT) -> subprocess.CompletedProcess[str]:
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(script)
    (folder / "e.toml").write_text(text)
    return subprocess.run(command(*flags), cwd=folder, capture_output=True, text=True, timeout=DEADLINE_S)


def command(*flags: str) -> list[str]:
    return [sys.executable, "-m", "ps.cli.main", "sweep", "e.toml", "--out", "out", "--jobs", "2", *flags]


def real_time_experiment(world: str) -> str:
    text = FILE.replace("seeds = [1, 2]", f'seeds = [1]\nworld = "{world}"')
    return text.replace("compute_s = 0.5", "compute_s = 0.01")


def cells(folder: Path) -> dict[tuple[str, int, str], Path]:
    folders = {}
    for path in (folder / "out" / "cells").glob("*/cell.json"):
        cell = json.loads(path.read_text())
        folders[cell["arm"], cell["seed"], cell["phase"]] = path.parent
    return folders


def outcome(folder: Path) -> dict[str, Any]:
    data: dict[str, Any] = json.loads((folder / "outcome.json").read_text())
    return data


def rows(folder: Path, metric: str) -> dict[str, list[Any]]:
    table = pq.read_table(folder / "points.parquet", filters=[("metric", "==", metric)])
    columns: dict[str, list[Any]] = table.to_pydict()
    return columns


def test_simulated_grid_records_expected_metrics(tmp_path: Path) -> None:
    result = sweep(tmp_path, FILE)
    assert result.returncode == 0, result.stderr
    folders = cells(tmp_path)
    assert sorted(folders) == [(arm, seed, "final") for arm in ("async", "bsp") for seed in (1, 2)]
    for (arm, seed, _), folder in folders.items():
        loss = rows(folder, "loss")
        assert loss["clock"] == list(range(1, 13))
        assert set(loss["axis"]) == {"virtual"}
        assert set(loss["seed"]) == {seed}
        # Byte counts are sampled every 0.2 s, so only check that they never decrease.
        assert loss["pushed_mb"] == sorted(loss["pushed_mb"])
        slow = slowdowns("persistent:factor=4", seed)
        step_s = 0.5 * max(slow.of(rank, 2, 0) for rank in range(2 if arm == "bsp" else 1))
        assert np.diff(loss["seconds"]) == pytest.approx(step_s, abs=0.01), "only bsp waits for the straggler"
        if arm == "bsp":  # the error starts at 1 and the mean gradient shrinks it by 0.9 per clock
            assert loss["value"] == pytest.approx([0.9 ** (2 * clock) for clock in range(12)], rel=1e-5)
        ended = outcome(folder)
        assert ended["exit_code"] == 0
        assert ended["clocks"] == [12, 12]
        assert sorted(ended["peers"]) == ["server:0", "worker:0", "worker:1"]


def test_cells_are_deterministic_and_finished_cells_are_skipped(tmp_path: Path) -> None:
    assert sweep(tmp_path, FILE).returncode == 0
    first = {key: outcome(folder)["checksum"] for key, folder in cells(tmp_path).items()}
    assert len(set(first.values())) > 1
    logs = {key: (folder / "run.jsonl").read_bytes().splitlines()[1:] for key, folder in cells(tmp_path).items()}
    finished, truncated, *_ = cells(tmp_path).values()
    mtime = (finished / "outcome.json").stat().st_mtime_ns
    (truncated / "outcome.json").write_text('{"exit')  # truncated
    assert sweep(tmp_path, FILE).returncode == 0
    assert (finished / "outcome.json").stat().st_mtime_ns == mtime
    assert {key: outcome(folder)["checksum"] for key, folder in cells(tmp_path).items()} == first
    assert {
        key: (folder / "run.jsonl").read_bytes().splitlines()[1:] for key, folder in cells(tmp_path).items()
    } == logs


def test_tuning_selects_best_validation_metric(tmp_path: Path) -> None:
    tune = '[tune]\nmetric = "val"\nbest = "max"\nseeds = [9]\ngrid = {rate = [0.1, 0.2, 0.4]}\n'
    result = sweep(tmp_path, FILE.replace("sgd:lr=0.1", "sgd:lr={rate}") + tune)
    assert result.returncode == 0, result.stderr
    folders = cells(tmp_path)
    assert len(folders) == 2 * 1 + 2 * 2, "cells of the same arm, seed and phase share a key here"
    assert len(list((tmp_path / "out" / "cells").iterdir())) == 2 * 3 + 2 * 2
    for (_, seed, phase), folder in folders.items():
        if phase == "final":
            assert seed in (1, 2)
            assert json.loads((folder / "cell.json").read_text())["tuned"] == {"rate": 0.2}


def test_shared_tuning_applies_to_unselected_arms(tmp_path: Path) -> None:
    tune = '[tune]\nmetric = "val"\nbest = "max"\nseeds = [9]\ngrid = {rate = [0.1, 0.2]}\nat = {clocks = 12}\n'
    text = FILE.replace("sgd:lr=0.1", "sgd:lr={rate}").replace("clocks = [12]", "clocks = [12, 13]") + tune
    assert sweep(tmp_path, text.replace("seeds = [1, 2]", "seeds = [1]"), "--only", "bsp*13").returncode == 0
    chosen = json.loads((tmp_path / "out" / "chosen.json").read_text())
    assert chosen == {"bsp, clocks=12": {"rate": 0.2}, "bsp, clocks=13": {"rate": 0.2}}
    assert sorted((arm, phase) for arm, _, phase in cells(tmp_path)) == [
        ("bsp, clocks=12", "tune"),
        ("bsp, clocks=13", "final"),
    ]


def test_failed_cell_does_not_affect_others(tmp_path: Path) -> None:
    script = SCRIPT.replace("    with ps", "    if sys.argv[1] == '13': raise ValueError('unlucky')\n    with ps")
    result = sweep(tmp_path, FILE.replace("clocks = [12]", "clocks = [12, 13]"), script=script)
    assert result.returncode == 1
    assert "bsp, clocks=13, seed 1: failed: " in result.stderr and "unlucky" in result.stderr
    assert "4 of 8 cells failed" in result.stderr
    assert sum(outcome(folder)["exit_code"] == 0 for folder in cells(tmp_path).values()) == 4


def test_killed_sweep_resumes(tmp_path: Path) -> None:
    text = FILE.replace("seeds = [1, 2]", "seeds = [1, 2, 3, 4, 5]")
    sweep(tmp_path, text, "--check")
    running = subprocess.Popen(command(), cwd=tmp_path, stderr=subprocess.PIPE, text=True)
    assert running.stderr is not None
    assert "12 clocks" in running.stderr.readline()
    running.send_signal(signal.SIGKILL)
    running.wait()
    running.stderr.close()
    ended = list((tmp_path / "out" / "cells").glob("*/outcome.json"))
    assert 1 <= len(ended) < 10
    result = sweep(tmp_path, text)
    assert result.returncode == 0, result.stderr
    assert len(list((tmp_path / "out" / "cells").glob("*/outcome.json"))) == 10


def test_ctrl_c_keeps_finished_cells(tmp_path: Path) -> None:
    sweep(tmp_path, FILE, "--check")
    running = subprocess.Popen(command("--jobs", "1"), cwd=tmp_path, stderr=subprocess.PIPE, text=True)
    assert running.stderr is not None
    assert "12 clocks" in running.stderr.readline()
    running.send_signal(signal.SIGINT)
    _, stderr = running.communicate(timeout=DEADLINE_S)
    assert running.returncode == 130
    assert "Finished cells are kept" in stderr


def test_worker_recovers_from_injected_kill_and_partition(tmp_path: Path) -> None:
    text = FILE.replace("seeds = [1, 2]", "seeds = [1]\nmax_restarts = 1").replace('"bsp", "async"', '"async"')
    text += '[[faults]]\nclock = 4\nkill = "worker:1"\n[[faults]]\nclock = 6\ncut = "worker:0"\nseconds = 3\n'
    result = sweep(tmp_path, text)
    assert result.returncode == 0, result.stderr
    [folder] = cells(tmp_path).values()
    assert outcome(folder)["restarts"] == {"1": 1}
    assert outcome(folder)["clocks"] == [12, 12]


def test_sweep_runs_ps_and_baseline_arms(tmp_path: Path) -> None:
    (tmp_path / "ranks.py").write_text(
        "import json, os\nrank = int(os.environ['RANK'])\nassert os.environ['WORLD_SIZE'] == '2'\n"
        "with open(os.environ['PS_RUN_LOG'], 'a') as log:\n"
        "    for clock in range(1, 4):\n"
        "        row = {'time': clock / 2, 'rank': rank, 'clock': clock, 'name': 'loss', 'value': 1 / clock}\n"
        "        log.write(json.dumps(row) + '\\n')\n"
    )
    text = real_time_experiment("processes")
    text = text.replace('consistency = ["bsp", "async"]\n', "")
    text += '[[compare]]\nname = "ours"\n[[compare]]\nname = "theirs"\nlaunch = "ranks"\nscript = "ranks.py"\n'
    result = sweep(tmp_path, text, "--jobs", "1")
    assert result.returncode == 0, result.stderr
    ps_cell, baseline_cell = (cells(tmp_path)[name, 1, "final"] for name in ("ours", "theirs"))
    loss = rows(ps_cell, "loss")
    assert loss["value"] == pytest.approx([0.9 ** (2 * clock) for clock in range(12)], rel=1e-5)
    assert set(loss["axis"]) == {"emulated"} and loss["seconds"][0] >= 0
    assert {"server 0", "worker 0", "worker 1"} <= outcome(ps_cell)["processes"].keys()
    assert all(used["peak_mb"] > 1 for used in outcome(ps_cell)["processes"].values())
    assert sorted(rows(baseline_cell, "loss")["seconds"]) == [0.0, 0.0, 0.5, 0.5, 1.0, 1.0]
    assert outcome(baseline_cell)["clocks"] == [3, 3]


def test_rate_limit_slows_run_without_changing_results(tmp_path: Path) -> None:
    """Under bsp, a worker's pulls and pushes are sequential and each takes at least bytes / rate."""
    clocks, values = 5, 20_000
    script = SCRIPT.replace("600", str(values)).replace("client.log(", "client.log(at=time.monotonic(), ")
    text = FILE.replace("seeds = [1, 2]", 'seeds = [1]\nworld = "processes"').replace("[12]", f"[{clocks}]")
    text = text.replace('consistency = ["bsp", "async"]\n', "").replace("compute_s = 0.5\n", "")
    text = text.replace('stragglers = "persistent:factor=4"\n', "")
    text += '[[compare]]\nname = "linked"\nrate_mbit = 10\n[[compare]]\nname = "free"\n'
    result = sweep(tmp_path, text, "--jobs", "1", script=script.replace("import sys", "import sys, time"))
    assert result.returncode == 0, result.stderr
    limited, unlimited = (cells(tmp_path)[name, 1, "final"] for name in ("linked", "free"))
    assert (outcome(limited)["links"], outcome(unlimited)["links"]) == ("token bucket", "none")
    loss = rows(limited, "loss")
    assert (set(loss["axis"]), set(rows(unlimited, "loss")["axis"])) == ({"emulated"}, {"wall"})
    assert loss["value"] == rows(unlimited, "loss")["value"] and len(loss["value"]) == clocks
    timestamps = rows(limited, "at")["value"]
    transfers = (clocks - 1) + (clocks - 2)  # pulls and pushes between the first and the last log of worker 0
    assert timestamps[-1] - timestamps[0] >= transfers * 4 * values * 8 / 10e6


@pytest.mark.parametrize(
    ("flags", "text", "message"),
    [
        ([], FILE.replace("seeds", "sedes"), "e.toml: sedes: expected seeds"),
        ([], FILE.replace("bsp", "spp"), "spp: consistency: expected one of "),
        ([], FILE.replace('script = "train.py"', 'script = "no.py"'), "script: File not found"),
    ],
)
def test_invalid_experiment_fails_early_with_one_line(
    tmp_path: Path, flags: list[str], text: str, message: str
) -> None:
    result = sweep(tmp_path, text, *flags)
    assert result.returncode == 2
    assert message in result.stderr and result.stderr.count("\n") == 1
    assert not (tmp_path / "out").exists()


def test_sweep_rejects_folder_with_unrelated_files(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "thesis.tex").write_text("")
    result = sweep(tmp_path, FILE)
    assert result.returncode == 2
    assert "The folder contains unrelated files" in result.stderr
    shutil.rmtree(tmp_path / "out")


@pytest.mark.skipif(netlab.unavailable_reason() is not None, reason=str(netlab.unavailable_reason()))
@pytest.mark.parametrize("servers", ["1", '"colocated"'])
def test_netlab_run_survives_partition(tmp_path: Path, servers: str) -> None:
    text = real_time_experiment("netlab").replace("[run]", f"[run]\nservers = {servers}")
    start = time.monotonic()
    text = text.replace('"bsp", "async"', '"bsp"') + "[links]\nrate_mbit = 100\n"
    cut = '[[faults]]\nclock = 2\ncut = "worker:1"\nseconds = 0.3\n'
    result = sweep(tmp_path, text + cut, "--jobs", "1")
    assert result.returncode == 0, result.stderr
    [folder] = cells(tmp_path).values()
    assert (outcome(folder)["links"], outcome(folder)["reason"]) == ("netlab", "all workers are done")
    assert time.monotonic() - start < DEADLINE_S


@pytest.mark.parametrize(
    ("world", "peer"), [("virtual", "server:0"), ("processes", "server:0"), ("processes", "worker:1")]
)
def test_run_that_fails_from_injected_kill_is_a_valid_result(tmp_path: Path, world: str, peer: str) -> None:
    text = real_time_experiment(world).replace('"bsp", "async"', '"bsp"').replace("[12]", "[100]")
    result = sweep(tmp_path, text + f'[[faults]]\nclock = 2\nkill = "{peer}"\n')
    assert result.returncode == 0, result.stderr
    [folder] = cells(tmp_path).values()
    assert outcome(folder)["exit_code"] != 0 and outcome(folder)["lost"] == peer
