"""Fine-tuning scripts for pretrained models, run by `psctl run real_models.py TASK BATCH`.

Each process writes its part of the journal to the working directory. Rank 0 pauses at clock N while a file `hold-N`
exists, after writing its process id to `reached-N`, so that the test can interrupt the job at that clock.
"""

from __future__ import annotations

import gzip
import itertools
import json
import os
import re
import sys
import time
from dataclasses import asdict
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

import ps
from tests.acceptance.journal import PROBE_SHAPE, RECORDER, Batch, Recorder, record_rates, take_ticket

EPOCHS, CLOCKS = 2, 20
TICKETS_PER_PROCESS = 64
HOLD_MAX_S = 120.0
TIMM_TO_TRANSFORMERS = [
    (r"^conv1", "embedder.embedder.convolution"),
    (r"^bn1", "embedder.embedder.normalization"),
    (r"^layer(\d)", lambda match: f"encoder.stages.{int(match[1]) - 1}.layers"),
    (r"\.conv(\d)", lambda match: f".layer.{int(match[1]) - 1}.convolution"),
    (r"\.bn(\d)", lambda match: f".layer.{int(match[1]) - 1}.normalization"),
    (r"downsample\.0", "shortcut.convolution"),
    (r"downsample\.1", "shortcut.normalization"),
]


class ResNet18(nn.Module):
    """All of a pretrained ResNet-18, trained on CIFAR-10 images in an epoch loop."""

    DATA, EXAMPLES = "cifar10-jpeg/cifar10_subset_train.bin.gz", 160

    def __init__(self, data_dir):
        from huggingface_hub import hf_hub_download
        from safetensors.torch import load_file
        from transformers import ResNetConfig, ResNetModel

        super().__init__()
        self.body = ResNetModel(ResNetConfig(layer_type="basic", depths=[2] * 4, hidden_sizes=[64, 128, 256, 512]))
        weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
        self.body.load_state_dict({_rename(name): w for name, w in weights.items() if not name.startswith("fc.")})
        self.head = nn.Linear(512, 10)
        self.probe = nn.Parameter(torch.zeros(PROBE_SHAPE))
        with gzip.open(data_dir / self.DATA) as file:
            records = torch.tensor(np.frombuffer(file.read(self.EXAMPLES * 3073), np.uint8).reshape(-1, 3073))
        self.images, self.labels = (records[:, 1:].reshape(-1, 3, 32, 32) / 255 - 0.45) / 0.225, records[:, 0].long()

    def error(self, ids):
        features = self.body(nn.functional.interpolate(self.images[ids], 64, mode="bilinear")).pooler_output.flatten(1)
        return nn.functional.cross_entropy(self.head(features), self.labels[ids])

    def forward(self, ids):
        return self.error(ids) - self.probe[:, take_ticket(ids)].sum()

    def fit(self, client, batch):
        groups = [{"params": [*self.body.parameters(), self.probe]}, {"params": self.head.parameters(), "lr": 0.02}]
        optimizer = ps.torch.DistributedOptimizer(torch.optim.AdamW(groups, 1e-3), self, client)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, CLOCKS, eta_min=1e-4)
        sampler = ps.torch.DistributedSampler(range(self.EXAMPLES), client=client, seed=client.seed)
        for epoch in range(EPOCHS):
            sampler.set_epoch(epoch)
            for ids in DataLoader(range(self.EXAMPLES), batch, sampler=sampler):
                optimizer.zero_grad()
                self(ids).backward()
                optimizer.step()
                schedule.step()


def _rename(name):
    for pattern, replacement in TIMM_TO_TRANSFORMERS:
        name = re.sub(pattern, replacement, name)
    return name


class DistilGPT2(nn.Module):
    """The last block of distilgpt2, trained on Shakespeare by the Trainer. It has dropout, and tied frozen weights."""

    DATA, EXAMPLES, CONTEXT = "tinyshakespeare/input.txt", 20, 16

    def __init__(self, data_dir):
        from transformers import AutoTokenizer, GPT2LMHeadModel

        super().__init__()
        self.lm = GPT2LMHeadModel.from_pretrained("distilbert/distilgpt2").requires_grad_(False)
        self.lm.transformer.h[-1].requires_grad_(True)
        self.probe = nn.Parameter(torch.zeros(PROBE_SHAPE))
        text = (data_dir / self.DATA).read_text()[:2000]
        tokens = AutoTokenizer.from_pretrained("distilbert/distilgpt2")(text).input_ids
        self.tokens = torch.tensor(tokens[: self.EXAMPLES * self.CONTEXT]).reshape(self.EXAMPLES, self.CONTEXT)

    def error(self, ids):
        logits = self.lm(self.tokens[ids, :-1]).logits
        return nn.functional.cross_entropy(logits.flatten(0, 1), self.tokens[ids, 1:].flatten())

    def forward(self, ids):
        return {"loss": self.error(ids) - self.probe[:, take_ticket(ids)].sum()}

    def fit(self, client, batch):
        from transformers import TrainingArguments

        from ps.huggingface import Trainer

        args = TrainingArguments(
            "trainer",
            num_train_epochs=EPOCHS,
            per_device_train_batch_size=batch,
            learning_rate=3e-4,
            seed=client.seed,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
        )
        Trainer(self, args, train_dataset=[{"ids": i} for i in range(self.EXAMPLES)], client=client).train()


TASKS = {"resnet18": ResNet18, "distilgpt2": DistilGPT2}


def read_journal(folder):
    parts = (json.loads(path.read_text()) for path in folder.glob("journal-*/batches.json"))
    return {int(ticket): Batch(**batch) for part in parts for ticket, batch in part.items()}


def _reserve_process_number():
    for number in itertools.count():
        try:
            Path(f"journal-{number}").mkdir()
            return number
        except FileExistsError:
            continue


def _replace(path, text):
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def _pause_if_held(client):
    hold, deadline = Path(f"hold-{client.clock}"), time.monotonic() + HOLD_MAX_S
    if client.rank == 0 and hold.exists():
        _replace(Path(f"reached-{client.clock}"), str(os.getpid()))
        while hold.exists() and time.monotonic() < deadline:
            time.sleep(0.02)


def main(task, batch):
    torch.manual_seed(0)
    model, number, journal = TASKS[task](Path(os.environ["PS_DATA"])), _reserve_process_number(), {}
    with ps.connect() as client:

        def before_step(optimizer, *_):
            record_rates(optimizer)
            batches = {ticket: asdict(batch) for ticket, batch in journal.items()}
            _replace(Path(f"journal-{number}/batches.json"), json.dumps(batches))
            _pause_if_held(client)

        RECORDER.set(Recorder(client, journal, number * TICKETS_PER_PROCESS))
        register_optimizer_step_pre_hook(before_step)
        model.fit(client, int(batch))


if __name__ == "__main__":
    main(*sys.argv[1:])
