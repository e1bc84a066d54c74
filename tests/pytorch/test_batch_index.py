"""Loops that depend on their batch index, interrupted in the middle of an epoch."""

import contextlib
import io
import itertools
import queue
import threading
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import BatchSampler, DataLoader
from tqdm import tqdm

import ps
from ps.torch import DistributedOptimizer, DistributedSampler
from tests.pytorch.test_resume_setup import Preempted, launch
from tests.sim.helpers import restart, simulate

EPOCHS, BATCHES = 3, 7  # per worker


@pytest.fixture(autouse=True)
def no_monitor_thread(monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)


class Job:
    """A model with one weight, which grows by `factor` times the learning rate with each batch."""

    def __init__(self, client, until, examples=2 * BATCHES, **loader_options):
        self.client, self._until, self.model = client, until, nn.Linear(1, 1, bias=False)
        nn.init.zeros_(self.model.weight)
        self.optimizer = DistributedOptimizer(torch.optim.SGD(self.model.parameters(), 1.0), self.model, client)
        self.sampler = DistributedSampler(range(examples), client=client)
        self.loader = DataLoader(range(examples), sampler=self.sampler, **loader_options)

    def epochs(self):
        for epoch in range(EPOCHS):
            self.sampler.set_epoch(epoch)
            yield epoch

    def accumulate(self, factor=1.0):
        if self.client._worker.session.clock == self._until:
            raise Preempted
        self.client.spend(0.1)
        (-factor * self.model(torch.ones(1))).backward()

    def step(self):
        self.optimizer.step()
        self.optimizer.zero_grad()

    def train(self, factor=1.0):
        self.accumulate(factor)
        self.step()


def run(client, loop, until=-1, **options):
    job = Job(client, until, **options)
    try:
        loop(job)
    finally:
        if job.loader.persistent_workers:  # the traceback of an interruption would keep them alive
            job.loader._iterator._shutdown_workers()
    return job.model.weight.item()


def resume(folder, loop, until=11, **options):
    """Return the weight after an interruption at clock `until`. Checkpoints are 10 clocks apart."""
    assert launch(folder, partial(run, loop=loop, until=until, **options), workers=2) is None
    return launch(folder, partial(run, loop=loop, **options), workers=2)


def progress_bar(iterable):
    return tqdm(iterable, file=io.StringIO())


class Prefetcher:
    """An iterator that takes its first batch before `enumerate` asks for one."""

    def __init__(self, loader):
        self._batches = iter(loader)
        self._next = next(self._batches, None)

    def __iter__(self):
        return self

    def __next__(self):
        batch, self._next = self._next, next(self._batches, None)
        if batch is None:
            raise StopIteration
        return batch


def in_thread(loader):
    batches = queue.Queue()
    thread = threading.Thread(target=lambda: [batches.put(batch) for batch in itertools.chain(loader, [None])])
    thread.start()
    yield from iter(partial(batches.get, timeout=60), None)
    thread.join()


NUMBERINGS = {
    "plain": enumerate,
    "bar outside": lambda loader: progress_bar(enumerate(loader)),
    "bar inside": lambda loader: enumerate(progress_bar(loader)),
    "generator": lambda loader: enumerate(batch for batch in loader),
    "zip": lambda loader: enumerate(zip(itertools.repeat(0), loader)),
    "islice": lambda loader: enumerate(itertools.islice(loader, 100)),
    "from one": lambda loader: ((i - 1, batch) for i, batch in enumerate(loader, 1)),
    "prefetcher": lambda loader: enumerate(Prefetcher(loader)),
    "sampler": lambda loader: loader.sampler.enumerate(loader),
}


def scale_by_index(job, numbering=enumerate):
    for _ in job.epochs():
        for i, _ in numbering(job.loader):
            job.train(i)


@pytest.mark.parametrize("numbering", NUMBERINGS)
def test_index_continues(tmp_path, numbering):
    assert resume(tmp_path, partial(scale_by_index, numbering=NUMBERINGS[numbering])) == EPOCHS * sum(range(BATCHES))


@pytest.mark.parametrize("persistent", [False, True])
def test_index_continues_with_loader_processes(tmp_path, persistent):
    options = dict(num_workers=1, prefetch_factor=8, persistent_workers=persistent)
    assert resume(tmp_path, scale_by_index, **options) == EPOCHS * sum(range(BATCHES))


def count_from_epoch_start(job):
    for epoch in job.epochs():
        for step, _ in enumerate(job.loader, epoch * len(job.loader)):
            job.train(step)


def count_from_clock(job):
    for _ in job.epochs():
        for step, _ in enumerate(job.loader, job.client.clock):
            job.train(step)


def count_across_epochs(job):
    for step, _ in enumerate(batch for _ in job.epochs() for batch in job.loader):
        job.train(step)


def set_rate_by_position(job):
    for epoch in job.epochs():
        for i, _ in enumerate(job.loader):
            job.optimizer.param_groups[0]["lr"] = epoch * len(job.loader) + i + 1
            job.train()
    job.model.weight.data -= EPOCHS * BATCHES


GLOBAL_STEP_LOOPS = [count_from_epoch_start, count_from_clock, count_across_epochs, set_rate_by_position]


@pytest.mark.parametrize("loop", GLOBAL_STEP_LOOPS)
def test_global_step_continues(tmp_path, caplog, loop):
    assert resume(tmp_path, loop) == sum(range(EPOCHS * BATCHES))
    assert "starts over" not in caplog.text


@pytest.mark.parametrize("loop", GLOBAL_STEP_LOOPS)
def test_global_step_continues_in_a_restarted_worker(loop):
    train = partial(run, loop=loop)
    plan = partial(restart, rank=0, train=train, at=1.05, after=0.1)
    result = simulate(train, seed=1, workers=2, optimizer=None, on_worker_loss="wait", plan=plan)
    assert result.results[0] == sum(range(EPOCHS * BATCHES))


def test_start_at_the_clock_is_not_mistaken_for_a_start_at_one(tmp_path):
    assert resume(tmp_path, count_from_clock, examples=18) == sum(range(EPOCHS * 9))  # clock 10 is batch 1 of epoch 1


def test_enumerate_around_the_training_loop_is_left_alone(tmp_path):
    numbers = []

    def train_epochs(job):
        for _ in job.epochs():
            if [job.train() for _ in job.loader]:
                yield

    def loop(job):
        numbers.append([number for number, _ in enumerate(train_epochs(job))])

    resume(tmp_path, loop)
    assert numbers == [[0, 1], [0, 1]]


def flush_at_last_batch(job):
    for _ in job.epochs():
        job.optimizer.zero_grad()
        for i, _ in progress_bar(enumerate(job.loader)):
            job.accumulate()
            if (i + 1) % 2 == 0 or i + 1 == len(job.loader):
                job.step()


def test_last_accumulated_batch_is_flushed(tmp_path):
    assert resume(tmp_path, flush_at_last_batch) == EPOCHS * BATCHES


def break_before(job, limit=5):
    for _ in job.epochs():
        for i, _ in enumerate(job.loader):
            if i == limit:
                break
            job.train()


def break_after(job, limit=5):
    for _ in job.epochs():
        for i, _ in enumerate(job.loader):
            job.train()
            if i + 1 == limit:
                break


def limit_with_islice(job, limit):
    for _ in job.epochs():
        for _ in itertools.islice(job.loader, limit):
            job.train()


@pytest.mark.parametrize("loop", [break_before, break_after, limit_with_islice])
@pytest.mark.parametrize("limit", [4, 5])  # clock 10 is within an epoch, or its last
def test_epoch_ends_at_the_same_index(tmp_path, loop, limit):
    assert resume(tmp_path, partial(loop, limit=limit)) == EPOCHS * limit


def second_loader(job, examples=8):
    sampler = DistributedSampler(range(examples), client=job.client)
    return sampler, DataLoader(range(examples), sampler=sampler)


def endless(sampler, loader):
    for epoch in itertools.count(sampler.start_epoch):
        sampler.set_epoch(epoch)
        yield from loader


def chain_loaders(job):
    sampler, loader = second_loader(job)
    for epoch in job.epochs():
        sampler.set_epoch(epoch)
        for i, _ in enumerate(itertools.chain(job.loader, loader)):
            job.train(i)


def zip_loaders(job):
    sampler, loader = second_loader(job, 2 * BATCHES)
    for epoch in job.epochs():
        sampler.set_epoch(epoch)
        for i, _ in enumerate(zip(job.loader, loader, strict=True)):
            job.train(i)


def zip_with_endless_loader(job):
    batches = endless(*second_loader(job))
    for _ in job.epochs():
        for i, _ in enumerate(zip(batches, job.loader, strict=False)):
            job.train(i)


def fetch_after_setting_the_rate(job):
    batches = endless(*second_loader(job))
    for _ in job.epochs():
        for i, _ in enumerate(job.loader):
            job.optimizer.param_groups[0]["lr"] = i
            next(batches)
            job.train()


@pytest.mark.parametrize("loop", [chain_loaders, zip_loaders, zip_with_endless_loader, fetch_after_setting_the_rate])
def test_index_continues_with_two_loaders(tmp_path, loop):
    batches = BATCHES + 4 * (loop is chain_loaders)
    assert resume(tmp_path, loop) == EPOCHS * sum(range(batches))


@pytest.mark.parametrize(
    ("numbering", "message"),
    [
        (lambda loader: zip(range(BATCHES), loader, strict=False), "range that is zipped with the loader starts over"),
        (lambda loader: itertools.islice(enumerate(itertools.cycle(loader)), BATCHES), "itertools.cycle repeats only"),
        (lambda loader: itertools.islice(enumerate(loader), 1, None), "islice would skip its first batches again"),
        (lambda loader: itertools.islice(enumerate(loader), 16 - loader.sampler._client.clock), "may or may not"),
    ],
)
def test_iterator_that_cannot_be_restored_is_refused(tmp_path, numbering, message):
    with pytest.raises(ps.ConfigError, match=message):
        resume(tmp_path, partial(scale_by_index, numbering=numbering))


def test_failure_in_an_empty_epoch_is_explained(tmp_path, caplog):
    def loop(job):
        for _ in job.epochs():
            job.mean = 1 / len([job.train() for _ in job.loader])

    with pytest.raises(ZeroDivisionError):
        resume(tmp_path, loop)
    assert "failed in epoch 0, which had no batches" in caplog.text


def test_one_cycle_schedule_holds_its_final_rate_when_the_job_outlasts_it(tmp_path, caplog):
    rates = []

    def loop(job):
        schedule = OneCycleLR(job.optimizer, 1.0, total_steps=12, anneal_strategy="linear", cycle_momentum=False)
        for _ in job.epochs():
            for _ in job.loader:
                job.train()
                rates.append(job.optimizer.param_groups[0]["lr"])
                schedule.step()

    resume(tmp_path, loop)
    assert rates[-2 * 10 :] == pytest.approx([1 / 25 / 1e4] * 2 * 10)  # steps 12 to 21 of two workers
    assert "OneCycleLR has reached its total_steps at clock 12" in caplog.text


def test_restarted_worker_leaves_the_epoch_where_its_peer_did():
    train = partial(run, loop=break_after)
    plan = partial(restart, rank=0, train=train, at=0.57, after=0.1)
    result = simulate(train, seed=1, workers=2, optimizer=None, on_worker_loss="wait", plan=plan)
    assert result.results == [EPOCHS * 5] * 2


def test_index_over_groups_of_batches_is_refused(tmp_path):
    def pairs(loader):
        batches = iter(loader)
        while group := list(itertools.islice(batches, 2)):
            yield group

    with pytest.raises(ps.ConfigError, match="continues at batch 4, but the script enumerates groups"):
        resume(tmp_path, partial(scale_by_index, numbering=lambda loader: enumerate(pairs(loader))), examples=32)


def test_index_behind_a_thread_is_reported_unless_the_sampler_counts(tmp_path, caplog):
    def launch_threads(folder, numbering, until=-1):
        loop = partial(scale_by_index, numbering=numbering)
        cluster = ps.LocalCluster(workers=1, checkpoint_dir=str(folder), checkpoint_every="10clocks")
        with cluster, contextlib.suppress(Preempted):
            return cluster.run(partial(run, loop=loop, until=until, examples=BATCHES))[0]

    def by_sampler(loader):
        return loader.sampler.enumerate(in_thread(loader))

    launch_threads(tmp_path / "a", by_sampler, until=13)
    assert launch_threads(tmp_path / "a", by_sampler) == EPOCHS * sum(range(BATCHES))
    caplog.clear()
    launch_threads(tmp_path / "b", by_sampler, until=13)
    launch_threads(tmp_path / "b", lambda loader: enumerate(in_thread(loader)))
    assert "derives them from the index of sampler.enumerate(loader)" in caplog.text


def test_script_that_ends_in_a_finished_epoch_is_refused_and_can_still_resume(tmp_path):
    def stop_early(job):
        for _ in job.epochs():
            if not [job.train() for _ in job.loader]:
                break

    with pytest.raises(ps.ConfigError, match="ended in epoch 0, but the job had reached epoch 1"):
        resume(tmp_path, stop_early)
    assert launch(tmp_path, partial(run, loop=partial(break_after, limit=BATCHES)), workers=2) == EPOCHS * BATCHES


class SortedBatches(BatchSampler):
    def __iter__(self):
        return iter(BatchSampler(sorted(self.sampler), self.batch_size, self.drop_last))


def test_loader_that_regroups_examples_is_refused():
    def train(client):
        sampler = DistributedSampler(range(16), client=client)
        list(DataLoader(range(16), batch_sampler=SortedBatches(sampler, 2, False)))

    with ps.LocalCluster(workers=1, seed=1) as cluster, pytest.raises(ps.ConfigError, match="regroups or reorders"):
        cluster.run(train)
