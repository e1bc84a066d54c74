"""The data record under random kills, joins and resumes. A parameter counts how often each example was trained."""

from collections import deque
from functools import partial
from itertools import islice
from random import Random

import numpy as np
import pytest

import ps
from ps.controller.status import job_status
from tests.sim.helpers import restart, simulate

EXAMPLES, EPOCHS, STEP_S = 90, 2, 0.05


class Preempted(Exception):
    pass


def prefetched(batches, depth):
    queue = deque(islice(batches, depth))
    while queue:
        queue.extend(islice(batches, 1))
        yield queue.popleft()


def count(client, *, until=-1, batch=3, depth=0, leased=False, data=None):
    client.register({"seen": np.zeros(EXAMPLES, np.float32)})
    data = (np.arange(EXAMPLES) if data is None else data,)
    batches = (ps.data.leased if leased else ps.data.shard)(data, client, batch=batch, epochs=EPOCHS)
    for (ids,) in prefetched(batches, depth) if depth else batches:
        if client.clock == until:
            raise Preempted
        client.spend(STEP_S)
        client.push_pull({"seen": np.bincount(ids, minlength=EXAMPLES).astype(np.float32)})
    client.barrier()
    return client.is_chief


def launch(folder, train=count, **options):
    """Return the counts and the data summary, or None if the job was preempted."""
    options = {"workers": 2, "seed": 1, "optimizer": "add", "checkpoint_every": "5clocks", **options}
    with ps.LocalCluster(checkpoint_dir=str(folder), **options) as cluster:
        try:
            cluster.run(train)
        except Preempted:
            return None
        return cluster.pull()["seen"].tolist(), cluster.status()["data"]


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=1", "async"])
@pytest.mark.parametrize("seed", range(8))
def test_kills_and_joins_lose_no_example_and_report_repeats(consistency, seed):
    rng, train = Random(seed), partial(count, leased=seed % 4 == 3)

    def plan(sim):
        members, at = sim.controller.core.members, rng.uniform(0.25, 0.4)
        for rank in rng.sample(range(4), 2):  # often the second dies during the re-split for the first
            sim.at(at := at + rng.choice((0.0, 0.003, 0.1)), partial(sim.kill_worker, rank))
        for _ in range(2):
            sim.at(at := at + rng.choice((0.02, 0.1)), lambda: sim.run_worker(members.next_free_rank(), train))

    run = simulate(train, seed=seed, workers=4, consistency=consistency, optimizer="add", plan=plan)
    seen, [summary] = run.final()["seen"], job_status(run.sim.controller.core)["data"]
    assert seen.min() == EPOCHS and summary["trained"] == EPOCHS * EXAMPLES, run.describe(f"{summary}")
    assert seen.sum() - EPOCHS * EXAMPLES <= summary["repeated"] <= 2 * 2 * 3, run.describe(f"{summary}")
    assert sorted(run.scripts) == [0, 1, 2, 3], "joiners take the vacated ranks"
    assert run.results.count(True) == 1, "exactly one worker ends as the chief"


@pytest.mark.parametrize("depth", [0, 2])
@pytest.mark.parametrize("seed", range(4))
def test_restarted_worker_continues_after_its_last_trained_batch(seed, depth):
    train = partial(count, depth=depth)
    plan = partial(restart, rank=1, train=train, at=Random(seed).uniform(0.8, 1.2), after=0.1)
    run = simulate(train, seed=seed, workers=2, optimizer="add", on_worker_loss="wait", plan=plan)
    assert run.final()["seen"].tolist() == [EPOCHS] * EXAMPLES


@pytest.mark.parametrize("changes", [{}, {"workers": 3}, {"seed": 2}])
@pytest.mark.parametrize("loop", [{"depth": 2}, {"leased": True}])
def test_resume_trains_exactly_the_remaining_examples(tmp_path, changes, loop):
    assert launch(tmp_path, partial(count, until=8, **loop)) is None
    seen, [summary] = launch(tmp_path, partial(count, batch=4, **loop), **changes)
    assert seen == [EPOCHS] * EXAMPLES
    assert [summary[key] for key in ("trained", "skipped", "repeated", "remaining")] == [EPOCHS * EXAMPLES, 0, 0, 0]


def test_changed_seed_and_contents_are_reported(tmp_path, caplog):
    launch(tmp_path, partial(count, until=8))
    launch(tmp_path, partial(count, data=np.arange(EXAMPLES)[::-1]), seed=2)
    assert "contents or order differ" in caplog.text and "The new one applies from epoch 1" in caplog.text


def test_changed_size_is_refused_and_keeps_the_checkpoint(tmp_path):
    launch(tmp_path, partial(count, until=8))
    with pytest.raises(ps.ConfigError, match="expected 90 examples as in the checkpoint, got 80"):
        launch(tmp_path, partial(count, data=np.arange(80)))
    assert launch(tmp_path)[0] == [EPOCHS] * EXAMPLES


def test_different_batch_sizes_are_refused(tmp_path):
    with pytest.raises(ps.ConfigError, match=r"expected batch size .* Use ps\.data\.leased"):
        launch(tmp_path, lambda client: count(client, batch=2 + client.rank))
