"""The Hugging Face Trainer on several workers, compared with one process that trains on all of their batches."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

os.environ["HF_HUB_OFFLINE"] = "1"  # set before the import, so that no test uses the network

import pytest
import torch
import transformers
from torch.utils.data import Dataset, SequentialSampler

import ps
from ps.errors import ConfigError
from ps.huggingface import Trainer

transformers.logging.disable_progress_bar()  # its thread would outlive the tests

ROWS, LENGTH = 48, 16
Values = dict[str, torch.Tensor]


class CharDataset(Dataset[dict[str, torch.Tensor]]):
    """Character sequences with a varying number of labels masked out."""

    def __init__(self, text: bytes) -> None:
        self.rows = torch.tensor(list(text[: ROWS * LENGTH])).reshape(ROWS, LENGTH) % 64

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, i: int) -> dict[str, torch.Tensor]:
        labels = self.rows[i].clone()
        labels[: i % 12] = -100
        return {"input_ids": self.rows[i], "labels": labels}


@pytest.fixture(scope="module")
def dataset(data_dir: Path) -> CharDataset:
    return CharDataset((data_dir / "tinyshakespeare" / "input.txt").read_bytes())


def gpt2() -> Any:
    config = transformers.GPT2Config(
        vocab_size=64, n_positions=LENGTH, n_embd=32, n_layer=1, n_head=2, resid_pdrop=0.0, embd_pdrop=0.0,
        attn_pdrop=0.0, bos_token_id=0, eos_token_id=0,
    )  # fmt: skip
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return transformers.GPT2LMHeadModel(config)


def make_arguments(folder: Path, **options: Any) -> Any:
    settings = dict(
        per_device_train_batch_size=4, num_train_epochs=3, learning_rate=1e-2, adam_epsilon=1e-4, weight_decay=0.1,
        warmup_steps=4, save_strategy="no", logging_steps=6, disable_tqdm=True, report_to="none", use_cpu=True,
        dataloader_pin_memory=False,
    )  # fmt: skip
    return transformers.TrainingArguments(output_dir=str(folder), **settings | options)


def train_distributed(
    dataset: CharDataset, folder: Path, workers: int, training_args: dict[str, Any], **options: Any
) -> Any:
    """Return each worker's final parameters and losses.

    `training_args` go to `TrainingArguments`, and `options` to the cluster.
    """

    def train(client: ps.Client) -> tuple[Values, list[float]]:
        trainer = Trainer(gpt2(), make_arguments(folder, **training_args), train_dataset=dataset, client=client)
        trainer.train()
        return {name: value.clone() for name, value in trainer.model.state_dict().items()}, logged_losses(trainer)

    with ps.LocalCluster(workers=workers, seed=1, **options) as cluster:
        return cluster.run(train)


class ReferenceTrainer(transformers.Trainer):  # type: ignore[misc]
    """A single-process Trainer whose batch is the concatenation of all workers' batches."""

    def __init__(self, workers: int, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.workers = workers

    def _get_train_sampler(self, train_dataset: Any = None) -> Any:
        return InterleavedSampler(
            self.train_dataset, self.workers, self.args.per_device_train_batch_size // self.workers
        )


class InterleavedSampler(SequentialSampler):
    """A sampler that interleaves the batches that `DistributedSampler` would give each worker."""

    def __init__(self, rows: Any, workers: int, batch: int) -> None:
        super().__init__(rows)
        self.workers, self.batch, self.epoch = workers, batch, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Any:
        order = torch.randperm(ROWS, generator=torch.Generator().manual_seed(42 + self.epoch))
        yield from order.reshape(-1, self.batch, self.workers).transpose(1, 2).flatten().tolist()


def train_reference(
    dataset: CharDataset, folder: Path, workers: int, training_args: dict[str, Any]
) -> tuple[Values, list[float]]:
    """Return the final parameters and losses of the single-process reference."""
    trainer = ReferenceTrainer(workers, gpt2(), make_arguments(folder, **training_args), train_dataset=dataset)
    trainer.train()
    return trainer.model.state_dict(), logged_losses(trainer)


def logged_losses(trainer: transformers.Trainer) -> list[float]:
    return [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


def distance(actual: Values, expected: Values) -> float:
    """Return the relative L2 distance over all parameters."""
    squared_error = sum(float((actual[name] - expected[name]).square().sum()) for name in expected)
    return float((squared_error / sum(float(value.square().sum()) for value in expected.values())) ** 0.5)


def test_two_workers_under_bsp_equal_one_process(dataset: CharDataset, tmp_path: Path) -> None:
    """Covers AdamW with warm-up and decay, two groups, tied embeddings and unequal token counts.

    Clipping is off, because workers clip their local gradients while the reference would clip the global one.
    """
    (first, _), (second, _) = train_distributed(dataset, tmp_path, 2, {"max_grad_norm": 0.0})
    expected, _ = train_reference(dataset, tmp_path, 2, {"max_grad_norm": 0.0, "per_device_train_batch_size": 8})
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert distance(gpt2().state_dict(), expected) > 0.1
    assert distance(first, expected) < 1e-6


def test_single_worker_clips_and_accumulates_like_plain_trainer(dataset: CharDataset, tmp_path: Path) -> None:
    # 24 = 4 x 5 + 4
    training_args = {
        "max_grad_norm": 0.1,
        "gradient_accumulation_steps": 5,
        "per_device_train_batch_size": 2,
    }
    ((values, losses),) = train_distributed(dataset, tmp_path, 1, training_args)
    expected, losses_expected = train_reference(dataset, tmp_path, 1, training_args)
    assert distance(values, expected) < 1e-6
    assert losses == pytest.approx(losses_expected, abs=1e-4)


@pytest.mark.parametrize(
    "options",
    [
        {"consistency": "ssp:staleness=3", "compression": "onebit"},
        pytest.param({"consistency": "async"}, marks=pytest.mark.soak),  # exercises no additional Trainer code
        {"consistency": "local:every=4", "optimizer": "nesterov:lr=0.7,decay=0.5"},
    ],
    ids=lambda options: options["consistency"],
)
def test_loss_decreases_under_each_consistency_model(
    options: dict[str, Any], dataset: CharDataset, tmp_path: Path
) -> None:
    for _, losses in train_distributed(dataset, tmp_path, 2, {"num_train_epochs": 6}, **options):
        assert losses[-1] < 0.85 * losses[0]


def test_trainer_metrics_reach_the_run(dataset: CharDataset, tmp_path: Path) -> None:
    def train(client: ps.Client) -> None:
        training_args = make_arguments(tmp_path, max_steps=12, eval_strategy="steps", eval_steps=6)
        Trainer(gpt2(), training_args, train_dataset=dataset, eval_dataset=dataset, client=client).train()

    with ps.LocalCluster(workers=2, seed=1) as cluster:
        cluster.run(train)
        logged = [worker["logged"] for worker in cluster.status()["workers"]]
    assert all({"loss", "grad_norm", "learning_rate", "epoch", "eval_loss"} <= metrics.keys() for metrics in logged)
    assert logged[0]["eval_loss"] == logged[1]["eval_loss"]  # same data, same parameters
    assert logged[0]["loss"] != logged[1]["loss"]  # different data shards


class StopAtStep(transformers.TrainerCallback):  # type: ignore[misc]
    """A callback that makes rank 0 stop the job before the given step."""

    def __init__(self, client: ps.Client, step: int) -> None:
        self.client, self.step = client, step

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == self.step and self.client.rank == 0:
            self.client.stop("enough")


@pytest.mark.parametrize("strategy", [pytest.param("steps", marks=pytest.mark.soak), "epoch", "best"])
def test_only_chief_saves(strategy: str, dataset: CharDataset, tmp_path: Path) -> None:
    """All workers share the output directory."""
    writers = set[int]()
    saves = dict(save_strategy=strategy, save_steps=6, eval_strategy="epoch", metric_for_best_model="loss")

    class RecordingTrainer(Trainer):
        def _save(self, *args: Any, **kwargs: Any) -> None:
            writers.add(self.client.rank)
            super()._save(*args, **kwargs)

    def train(client: ps.Client) -> None:
        training_args = make_arguments(tmp_path, max_steps=12, **saves)
        RecordingTrainer(gpt2(), training_args, train_dataset=dataset, eval_dataset=dataset, client=client).train()

    with ps.LocalCluster(workers=2, seed=1) as cluster:
        cluster.run(train)
    assert writers == {0}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["checkpoint-12", "checkpoint-6"]


def test_rank_0_loads_best_model_after_stop(dataset: CharDataset, tmp_path: Path) -> None:
    """A late pull must not overwrite the loaded model. The metric is inverted so that the first checkpoint wins."""
    best = dict(save_strategy="steps", save_steps=3, eval_strategy="steps", eval_steps=3, load_best_model_at_end=True)

    def train(client: ps.Client) -> Any:
        training_args = make_arguments(tmp_path, metric_for_best_model="loss", greater_is_better=True, **best)
        callbacks = [StopAtStep(client, 7)]
        trainer = Trainer(
            gpt2(), training_args, train_dataset=dataset, eval_dataset=dataset, client=client, callbacks=callbacks
        )
        trainer.train()
        return trainer.state.best_model_checkpoint, trainer.model.state_dict()

    with ps.LocalCluster(workers=2, seed=1) as cluster:
        (folder, values), (other_folder, others) = cluster.run(train)
    saved = transformers.GPT2LMHeadModel.from_pretrained(tmp_path / "checkpoint-3").state_dict()
    assert folder == str(tmp_path / "checkpoint-3") and other_folder is None
    assert distance(values, saved) == 0 and distance(others, saved) > 0.01


def test_stopping_the_job_ends_training(dataset: CharDataset, tmp_path: Path) -> None:
    def train(client: ps.Client) -> int:
        callbacks = [StopAtStep(client, 3)]
        trainer = Trainer(gpt2(), make_arguments(tmp_path), train_dataset=dataset, client=client, callbacks=callbacks)
        trainer.train()
        return int(trainer.state.global_step)

    with ps.LocalCluster(workers=1, seed=1) as cluster:
        assert 4 <= cluster.run(train)[0] < 10


@pytest.mark.parametrize(
    ("training_args", "devices", "message"),
    [
        ({"optim": "adafactor"}, 0, "expected one of torch.optim.SGD, Adam, .* got Adafactor"),
        ({"train_sampling_strategy": "sequential"}, 0, "train_sampling_strategy: expected random, got sequential"),
        ({}, 2, "must be one process with at most one device, .* has 1 processes with 2 devices each"),
    ],
)
def test_unsupported_arguments_are_rejected(
    training_args: dict[str, Any], devices: int, message: str, dataset: CharDataset, tmp_path: Path
) -> None:
    settings = make_arguments(tmp_path, **training_args)
    settings._n_gpu = devices

    def train(client: ps.Client) -> None:
        with pytest.raises(ConfigError, match=message):
            Trainer(gpt2(), settings, train_dataset=dataset, client=client).train()

    with ps.LocalCluster(seed=1) as cluster:
        cluster.run(train)


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3", "local:every=3"])
def test_final_model_and_checkpoint_equal_servers(consistency: str, dataset: CharDataset, tmp_path: Path) -> None:
    def train(client: ps.Client) -> Values:
        training_args = make_arguments(tmp_path, max_steps=5, save_strategy="steps", save_steps=3)
        trainer = Trainer(gpt2(), training_args, train_dataset=dataset, client=client)
        trainer.train()
        return {name: value.clone() for name, value in trainer.model.state_dict().items()}

    with ps.LocalCluster(workers=2, seed=1, consistency=consistency, compression="onebit") as cluster:
        models, saved = cluster.run(train), cluster.pull()
    models.append(transformers.GPT2LMHeadModel.from_pretrained(tmp_path / "checkpoint-5").state_dict())
    assert all(torch.equal(model[name], torch.from_numpy(saved[name])) for model in models for name in saved)


@pytest.mark.soak
def test_finished_job_saves_exact_values_when_run_again(dataset: CharDataset, tmp_path: Path) -> None:
    training_args = dict(max_steps=4, save_strategy="steps", save_steps=4)
    options = dict(compression="onebit", compute_s=0.2, checkpoint_dir=str(tmp_path / "ps"), checkpoint_every="4clocks")
    (expected, _), _ = train_distributed(dataset, tmp_path / "first", 2, training_args, **options)
    (values, _), _ = train_distributed(dataset, tmp_path / "second", 2, training_args, resume="must", **options)
    saved = transformers.GPT2LMHeadModel.from_pretrained(tmp_path / "second" / "checkpoint-4").state_dict()
    assert distance(values, expected) == 0 and distance(saved, expected) == 0
