"""Splitting and re-splitting a dataset: every position is dealt exactly once, and the counts agree with enumeration."""

from collections import Counter
from random import Random

import numpy as np
import pytest

from ps.controller.core.static_data_sharding import Share, SplitSettings, StaticShares
from ps.data import indices
from ps.data.example_order import EpochOrders, shuffled
from ps.messages.data_progress import DataRevoked
from ps.static_data_sharding import LAYOUTS, Piece, Split, Stream

EPOCHS = 3


def make_shards(examples, workers, batch, layout):
    split = Split(examples, batch, layout, 0, [(0, examples)], (0,) * workers)
    return StaticShares(split, {rank: Share(rank, Stream([Piece(split, rank, 0)])) for rank in range(workers)})


def batches_of(stream, start, stop=None):
    stop = stream.first_index(EPOCHS) if stop is None else stop
    return [stream.batch_at(index) for index in range(start, stop)]


def positions(batches):
    return [position for batch in batches for span in batch.spans for position in range(*span)]


@pytest.mark.parametrize("seed", range(30))
def test_even_split_matches_released_batches(seed):
    rng = Random(seed)
    workers, batch = rng.randint(1, 5), rng.randint(1, 6)
    examples = rng.randint(workers, 70)
    orders = EpochOrders(examples, lambda epoch: shuffled(examples, seed, epoch))
    for rank, share in make_shards(examples, workers, batch, "even").shares.items():
        expected = [b.tolist() for epoch in range(EPOCHS) for b in indices(examples, seed, epoch, rank, workers, batch)]
        assert [orders.indices(b.spans).tolist() for b in batches_of(share.stream, 0)] == expected


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("seed", range(40))
def test_resplits_deal_each_position_once_and_end_together(layout, seed):
    rng = Random(seed)
    examples, batch = rng.randint(120, 170), rng.randint(1, 4)
    shards, clock, dealt = make_shards(examples, rng.randint(2, 4), batch, layout), 0, []
    clocks = dict.fromkeys(shards.shares, 0)  # of the live ranks; each trains one batch per clock
    for _ in range(3):
        clock += rng.randint(0, 5)
        for rank in clocks:
            share, steps = shards.shares[rank], max(clock + rng.randint(0, 1) - clocks[rank], 0)
            dealt += batches_of(share.stream, share.cursor, share.cursor + steps)
            share.cursor, clocks[rank] = share.cursor + steps, clocks[rank] + steps
        if len(clocks) > 1 and rng.random() < 0.6:
            del clocks[rng.choice(list(clocks))]
        started = {rank: shards.shares[rank].cursor + rng.randint(0, 1) for rank in clocks}
        joiners = {max(shards.shares) + 1: clock} if rng.random() < 0.6 else {}
        shards.shares |= {rank: Share(rank) for rank in joiners}
        leader = min(clocks)
        pace = leader, DataRevoked(leader, 1, "", 0, False, clocks[leader], shards.shares[leader].cursor, 1, 1)
        settings = SplitSettings(batch, layout, EPOCHS, is_lockstep=True)
        clocks |= shards.resplit(settings, started=started, continuing=list(clocks), joiners=joiners, pace=pace)
    for rank in clocks:
        share = shards.shares[rank]
        rest = batches_of(share.stream, share.cursor)
        dealt, share.cursor, clocks[rank] = dealt + rest, share.cursor + len(rest), clocks[rank] + len(rest)
    times, counts = Counter(positions(dealt)), shards.count()
    assert len(set(clocks.values())) == 1, "the streams must end at the same clock"
    assert set(times.values()) == {1} and max(times) < EPOCHS * examples
    assert counts["trained"] == len(times) and counts["repeated"] == sum(batch.padding for batch in dealt)
    assert counts["trained"] + counts["skipped"] == EPOCHS * examples
    assert "drop" in layout or not counts["skipped"]
    sizes = np.array([len(positions([one])) for one in dealt])
    assert sizes.max() <= max(batch, 2)


@pytest.mark.parametrize("cursor", [4, 14])
@pytest.mark.parametrize("is_running", [False, True])
def test_batch_numbers_continue_after_a_resplit(cursor, is_running):
    shards = make_shards(60, 2, 3, "pad")  # 10 steps per epoch; the 36 examples after 4 of them take 3 workers 4 more
    for share in shards.shares.values():
        share.cursor = cursor
    shards.shares[2] = Share(2)
    pace = (0, DataRevoked(0, 1, "", 0, False, cursor, cursor, 1, 1)) if is_running else None
    shards.resplit(SplitSettings(3, "pad", EPOCHS, True), started={}, continuing=[0, 1], joiners={2: cursor}, pace=pace)
    expected = [4, 5, 6, 7, 0] if is_running else [3, 4, 5, 6, 0]  # a whole epoch now has 7 steps
    for share in StaticShares.from_json(shards.to_json(), iter(range(3))).shares.values():
        assert [share.stream.number_at(share.cursor + step) for step in range(5)] == expected


@pytest.mark.parametrize("fastest", [25, 30])
def test_loaders_in_different_epochs_train_a_lost_workers_share_within_their_own_epochs(fastest):
    shards, dealt = make_shards(60, 3, 2, "pad"), []  # 10 steps per epoch
    for rank, cursor in enumerate((fastest, 13, 4)):
        dealt += batches_of(shards.shares[rank].stream, 0, cursor)
        shards.shares[rank].cursor = cursor
    shards.resplit(SplitSettings(2, "pad", 1, is_lockstep=False), started={}, continuing=[0, 1], joiners={})
    for share, epoch in ((shards.shares[0], fastest // 10), (shards.shares[1], 1)):
        assert share.stream.first_index(epoch) == share.cursor
        dealt += batches_of(share.stream, share.cursor)
    assert sorted(positions(dealt)) == list(range(EPOCHS * 60))


def test_size_of_a_resplit_is_independent_of_the_dataset():
    shards = make_shards(10**12, 3, 32, "even")
    for rank, cursor in enumerate((10**9, 10**9 + 2, 10**9 + 1)):
        shards.shares[rank].cursor = cursor
    shards.resplit(SplitSettings(32, "even", EPOCHS, is_lockstep=True), started={}, continuing=[0, 1], joiners={})
    assert len(shards.split.spans) <= 3
    assert shards.count()["trained"] == 32 * (3 * 10**9 + 3)
