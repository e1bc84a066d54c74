"""An interrupted Trainer job, compared with the undisturbed one."""

import os
from collections import Counter
from contextlib import closing

os.environ["HF_HUB_OFFLINE"] = "1"

import pytest
import torch
import transformers
from torch import nn

from ps.client import replicated_state_upload
from ps.errors import ConfigError
from ps.huggingface import Trainer
from ps.torch import trainer_progress
from tests.acceptance import job as jobs
from tests.acceptance.scripts import Script

ROWS = 52  # two workers with 4 examples each take 7 batches per epoch
X = torch.randn(ROWS, 4, generator=torch.Generator().manual_seed(0))
DATA = [{"ids": i, "labels": X[i].sum()} for i in range(ROWS)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 1))
        self.seen = []

    def forward(self, ids, labels):
        self.seen += ids.tolist() * self.training
        return {"loss": nn.functional.mse_loss(self.layers(X[ids])[:, 0], labels)}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, client):
        self.rows = DATA[client.rank :: client.size]

    def __iter__(self):
        return iter(self.rows)


def noisy_collator(rows):
    batch = transformers.default_data_collator(rows)
    return batch | {"labels": batch["labels"] + 0.1 * torch.randn(len(rows))}


class Job(jobs.Job):
    """A simulated job. `steps` holds the learning rate and examples of each (clock, rank), as last trained."""

    def __init__(
        self,
        folder,
        *,
        iterable=False,
        patience=0,
        calls=1,
        resume=None,
        model="bsp",
        loss="drop",
        noisy=True,
        **options,
    ):
        self.steps, self.trainers, self.output = {}, {}, folder / "out"
        self.arguments = dict(
            learning_rate=0.02, save_strategy="no", logging_steps=3, report_to="none", disable_tqdm=True, use_cpu=True
        ) | options  # fmt: skip
        steps = self.steps

        def train(client, batch):
            class Record(transformers.TrainerCallback):
                def on_pre_optimizer_step(self, args, state, control, model, optimizer, **_):
                    assert calls > 1 or state.global_step == client.clock
                    steps[client.clock, client.rank], model.seen = (optimizer.param_groups[0]["lr"], model.seen), []

            args = transformers.TrainingArguments(self.output, per_device_train_batch_size=batch, **self.arguments)
            collator = noisy_collator if noisy and not args.dataloader_num_workers else None
            callbacks = [Record(), *[transformers.EarlyStoppingCallback(patience, 1e9)] * bool(patience)]
            data = Stream(client) if iterable else DATA
            trainer = Trainer(Net(), args, collator, data, DATA[:8], callbacks=callbacks, client=client)
            self.trainers[client.rank] = trainer
            for _ in range(calls):
                trainer.train(resume)

        super().__init__(Script(train), jobs.MODELS[model], 0, str(folder / "ps"), loss)
        del self._options["parameters"]

    def run(self, *disturbances):
        with closing(self):
            self.launch("never")
            for clock, disturb in disturbances:
                self.run_to_clock(clock)
                self.run_for(jobs.STEP_S / 2)
                disturb(self, jobs.random.Random(0))
            self.run_to_end()
            self.values = {name: value.tobytes() for name, value in self.state_dict().items()}
        return self

    @property
    def counts(self):
        return Counter(Counter(i for _, ids in self.steps.values() for i in ids).values())

    @property
    def history(self):
        logs = self.trainers[0].state.log_history[:-1]
        return [{k: v for k, v in log.items() if not k.endswith(("runtime", "second"))} for log in logs]


EPOCHS = dict(num_train_epochs=4, gradient_accumulation_steps=2, eval_strategy="epoch")  # 4 steps, the last one short
STEPS = dict(max_steps=16, eval_strategy="steps", eval_steps=2)
soak = pytest.mark.soak


@pytest.mark.parametrize(
    "options",
    [
        pytest.param(EPOCHS, id="epochs"),
        pytest.param(STEPS | dict(patience=5, metric_for_best_model="loss"), id="early-stopping"),
        pytest.param(dict(max_steps=16, gradient_accumulation_steps=3, iterable=True), id="iterable", marks=soak),
        pytest.param(dict(max_steps=7, calls=2), id="two-calls", marks=soak),
        pytest.param(dict(num_train_epochs=2.2, logging_strategy="epoch"), id="fraction", marks=soak),
        pytest.param(STEPS | dict(dataloader_num_workers=1), id="loader-workers", marks=soak),
        pytest.param(
            STEPS | dict(lr_scheduler_type="reduce_lr_on_plateau", lr_scheduler_kwargs=dict(patience=1, threshold=0.9)),
            id="plateau",
            marks=soak,
        ),
    ],
)
def test_resumed_job_matches_bitwise(options, tmp_path):
    expected = Job(tmp_path / "a", **options).run()
    job = Job(tmp_path / "b", **options).run((6, jobs.resume), (10, jobs.resume), (11, jobs.rerun))
    assert job.steps == expected.steps
    assert job.values == expected.values
    assert job.history == expected.history
    assert job.trainers[0].state.best_metric == expected.trainers[0].state.best_metric


@pytest.mark.parametrize("disturb", [pytest.param(jobs.add, marks=soak), jobs.replace, jobs.resize])
def test_epochs_and_schedule_follow_membership(disturb, tmp_path):
    job = Job(tmp_path, **EPOCHS).run((5, disturb))
    repeats_max = 8 if disturb is jobs.replace else 0  # the record includes the step that a lost worker did not push
    assert set(job.counts) <= {4, 5} and job.counts[5] <= repeats_max
    last = max(clock for clock, _ in job.steps)
    assert all(rate == pytest.approx(0.02 / (last + 1)) for (clock, _), (rate, _) in job.steps.items() if clock == last)
    assert {trainer.state.epoch for trainer in job.trainers.values()} == {4}


def test_max_steps_counts_clocks_when_a_worker_joins(tmp_path):
    job = Job(tmp_path, max_steps=21).run((3, jobs.add))
    assert {trainer.state.global_step for trainer in job.trainers.values()} == {21} and len(job.trainers) == 3
    assert all(rate == pytest.approx(0.02 * (1 - clock / 21)) for (clock, _), (rate, _) in job.steps.items())


def test_finished_job_continues_with_more_steps(tmp_path):
    def extend(job, rng):
        job.run_to_end()
        job.arguments["max_steps"] = 14
        job.launch("must")

    job = Job(tmp_path, max_steps=8).run((1, extend))
    assert job.counts == {2: ROWS}
    assert job.steps[8, 0][0] == pytest.approx(0.02 * 6 / 14)


def test_checkpoint_without_trainer_state_continues_at_its_clock(tmp_path, monkeypatch):
    expected = Job(tmp_path / "a", max_steps=12).run()
    monkeypatch.setattr(trainer_progress.TrainerProgress, "_set", lambda *_: None)
    assert Job(tmp_path / "b", max_steps=12).run((10, jobs.resume)).steps == expected.steps


def test_trainer_folder_is_ignored_on_resume_and_refused_in_new_job(tmp_path, caplog):
    options = dict(max_steps=8, save_strategy="steps", save_steps=3, resume=True)
    expected = Job(tmp_path / "a", **options).run()
    job = Job(tmp_path / "b", **options).run((7, jobs.resume))
    assert job.values == expected.values
    assert "checkpoint-6, because the job continues at step 4" in caplog.text
    new = Job(tmp_path / "c", **options)
    new.output = job.output
    with pytest.raises(ConfigError, match=r"A new job cannot continue from .*checkpoint-8"):
        new.run()


def test_iterable_dataset_warns_when_workers_change(tmp_path, caplog):
    Job(tmp_path, max_steps=8, iterable=True).run((6, jobs.resize))
    assert "The position in Stream was reached with 2 workers" in caplog.text


def test_new_chief_saves(tmp_path):
    Job(tmp_path, max_steps=8, save_strategy="steps", save_steps=4).run((5, lambda job, _: job.sim.kill_worker(0)))
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["checkpoint-4", "checkpoint-8"]


def evaluation_state(trainer):
    """Return the counts that evaluations advance, which are equal on all workers."""
    state, scheduler = trainer.state, trainer.lr_scheduler
    stopper = next(x for x in trainer.callback_handler.callbacks if isinstance(x, transformers.EarlyStoppingCallback))
    return {
        "steps": [state.global_step, *(log["step"] for log in state.log_history if "eval_loss" in log)],
        "patience": stopper.early_stopping_patience_counter,
        "plateau": (scheduler.last_epoch, scheduler.num_bad_epochs, trainer.optimizer.param_groups[0]["lr"]),
    }


PLATEAU = dict(
    noisy=False, metric_for_best_model="loss", lr_scheduler_type="reduce_lr_on_plateau",
    lr_scheduler_kwargs=dict(patience=1, threshold=0.9, factor=0.5),
)  # fmt: skip
EVERY_STEP = PLATEAU | dict(max_steps=16, eval_strategy="steps", eval_steps=1, patience=8)
EVERY_EPOCH = PLATEAU | EPOCHS | dict(patience=2)


@pytest.mark.parametrize(
    ("options", "model", "clock"),
    [
        pytest.param(EVERY_STEP | dict(patience=6), "diloco", 5, id="stopped-meanwhile"),
        pytest.param(EVERY_STEP | dict(patience=13), "diloco", 5, id="steps", marks=soak),
        pytest.param(EVERY_EPOCH, "diloco", 7, id="epochs"),
        pytest.param(EVERY_EPOCH, "diloco", 3, id="first-round"),
        pytest.param(EVERY_STEP, "bsp", 3, id="bsp", marks=soak),
    ],
)
def test_joiner_misses_no_evaluation(options, model, clock, tmp_path):
    job = Job(tmp_path, model=model, **options).run((clock, jobs.add))
    first, _, joiner = map(evaluation_state, job.trainers.values())
    assert joiner == first
    assert model != "bsp" or len({trainer.state.best_metric for trainer in job.trainers.values()}) == 1


def test_restarted_worker_repeats_no_evaluation_of_a_peer_that_is_ahead(tmp_path, monkeypatch):
    monkeypatch.setattr(replicated_state_upload, "HISTORY_LENGTH_MAX", 0)
    job = Job(tmp_path, model="diloco", loss="wait", **EVERY_STEP).run((6, jobs.restart))
    restarted, peer = map(evaluation_state, job.trainers.values())
    assert restarted == peer
