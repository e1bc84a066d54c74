"""The training scripts of the matrix, written as users write them.

To add one, write a function of the client and the batch size that trains on every example `EPOCHS` times. It returns
its model, or a tuple of the model and other modules to compare. Keyword arguments of the model's call name values that
must follow the clock, or the epoch if `epoch=` is given. Learning rates and counter buffers are included automatically.
"""

from __future__ import annotations

import copy
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import SGD, Adam, lr_scheduler, swa_utils
from torch.utils.data import DataLoader

import ps
from ps.torch import DistributedOptimizer
from tests.acceptance.tasks import EPOCHS, EXAMPLES, IDS, Net, TrainerNet, linear_gradients, linear_model

SECOND_PHASE_CLOCK = 10
SERVER_SIDE = ("bsp", "ssp", "async", "quorum", "onebit")
LOCAL_STEPS = ("diloco", "streaming")


@dataclass(frozen=True)
class Script:
    train: Callable[[ps.Client, int], Any]
    models: tuple[str, ...] = SERVER_SIDE + LOCAL_STEPS  # the consistency models that support it
    plain_sgd: bool = False  # the probe's values are then the learning rates that the servers applied
    deterministic: bool = True
    accumulates_padding: bool = False
    local_lr: float = 0.0  # for scripts without an optimizer of their own


SCRIPTS: dict[str, Script] = {}


def script(**traits):
    def register(train):
        SCRIPTS[train.__name__] = Script(train, **traits)
        return train

    return register


def batches(client, batch):
    return (ids for (ids,) in ps.data.shard((IDS,), client, batch=batch, epochs=EPOCHS))


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def wrap_sgd(model, client, **options):
    return DistributedOptimizer(SGD(model.parameters(), 0.05), model, client, **options)


def wrap_adam(model, client):
    return DistributedOptimizer(Adam(model.parameters(), 0.01), model, client)


def fit(model, optimizer, client, batch, after_step=lambda: None):
    for ids in batches(client, batch):
        step(optimizer, model(ids))
        after_step()
    return model


# Learning rate schedules.


@script(plain_sgd=True)
def scheduler(client, batch):
    model = Net(client.seed)
    optimizer = wrap_sgd(model, client)
    return fit(model, optimizer, client, batch, lr_scheduler.StepLR(optimizer, 5, 0.8).step)


@script()
def scheduler_registered(client, batch):
    model = Net(client.seed)
    optimizer = wrap_adam(model, client)
    schedule = lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=100, pct_start=0.05)
    optimizer.register_state(schedule=schedule)
    return fit(model, optimizer, client, batch, schedule.step)


def _train_with_plateau(client, batch, register):
    model = Net(client.seed)
    optimizer = wrap_sgd(model, client)
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.8, patience=4)
    if register:
        optimizer.register_state(plateau=plateau)
    # A metric that depends only on the clock makes the schedule comparable between runs.
    return fit(model, optimizer, client, batch, lambda: plateau.step(max(1.0, 4.0 - client.clock)))


@script(plain_sgd=True)
def plateau(client, batch):
    return _train_with_plateau(client, batch, register=False)


@script(plain_sgd=True)
def plateau_registered(client, batch):
    return _train_with_plateau(client, batch, register=True)


# Epoch loops over a DataLoader.


def make_loader(client, batch, **options):
    sampler = ps.torch.DistributedSampler(IDS, client=client, seed=client.seed)
    return sampler, DataLoader(IDS, batch, sampler=sampler, **options)


def fit_epochs(model, client, batch, after_epoch=lambda: None, **loader_options):
    optimizer = wrap_adam(model, client)
    sampler, loader = make_loader(client, batch, **loader_options)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for ids in loader:
            step(optimizer, model(ids))
        after_epoch()
    return model


@script()
def epoch_loop(client, batch):
    return fit_epochs(Net(client.seed), client, batch)


@script(models=("bsp", "diloco"))  # few cells, because each one forks dozens of processes
def loader_processes(client, batch):
    return fit_epochs(Net(client.seed), client, batch, num_workers=2)


@script()
def epoch_barrier(client, batch):
    return fit_epochs(Net(client.seed), client, batch, client.barrier)


@script(plain_sgd=True)
def epoch_scheduler(client, batch):
    model = Net(client.seed)
    optimizer = wrap_sgd(model, client)
    schedule = lr_scheduler.ExponentialLR(optimizer, 0.7)
    sampler, loader = make_loader(client, batch)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for ids in loader:
            step(optimizer, model(ids, epoch))
        schedule.step()
    return model


@script(plain_sgd=True)
def epoch_scheduler_registered(client, batch):
    model = Net(client.seed)
    optimizer = wrap_sgd(model, client)
    schedule = lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
    optimizer.register_state(schedule=schedule)
    sampler, loader = make_loader(client, batch)
    for epoch in range(sampler.start_epoch, EPOCHS):
        sampler.set_epoch(epoch)
        for ids in loader:
            step(optimizer, model(ids, epoch))
        schedule.step()
    return model


@script(accumulates_padding=True)
def indexed_accumulation(client, batch):
    """It relies on the batch index and the loader's length to flush an epoch's last step."""
    model = Net(client.seed)
    optimizer = wrap_sgd(model, client)
    sampler, loader = make_loader(client, batch // 2)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        optimizer.zero_grad()
        for i, ids in enumerate(batch for batch in loader):
            (model(ids) / 2).backward()
            if (i + 1) % 2 == 0 or i + 1 == len(loader):
                optimizer.step()
                optimizer.zero_grad()
        client.barrier()
    return model


@script()
def dropout(client, batch):
    """The DataLoader draws from the same global generator as dropout does."""
    model = Net(client.seed, nn.Dropout(0.1))
    torch.manual_seed(client.rank)
    return fit_epochs(model, client, batch)


# State that no optimizer updates.


@script()
def batch_norm(client, batch):
    model = Net(client.seed, nn.Unflatten(1, (2, 16)), nn.BatchNorm1d(2), nn.Flatten())  # accepts a batch of one
    return fit(model, wrap_adam(model, client), client, batch)


@script()
def ema_teacher(client, batch):
    model = Net(client.seed)
    model.teacher = copy.deepcopy(model.body).requires_grad_(False)
    model.teacher_mass = nn.Parameter(torch.zeros(()), requires_grad=False)  # for bias correction
    optimizer = DistributedOptimizer(Adam([p for p in model.parameters() if p.requires_grad], 0.01), model, client)
    for ids in batches(client, batch):
        x = torch.ones(4)
        distillation = nn.functional.mse_loss(model.body(x), model.teacher(x))
        step(optimizer, model(ids, teacher_mass=model.teacher_mass) + 0.1 * distillation)
        for teacher, student in zip(model.teacher.parameters(), model.body.parameters(), strict=True):
            teacher.data.lerp_(student.data, 0.1)
        model.teacher_mass.data.mul_(0.9).add_(0.1)
    return model


@script()
def weight_average(client, batch):
    model = Net(client.seed)
    average = swa_utils.AveragedModel(model.body)
    optimizer = wrap_sgd(model, client)
    optimizer.register_state(average=average)
    for ids in batches(client, batch):
        step(optimizer, model(ids, averaged=average.n_averaged))
        average.update_parameters(model.body)
    return model, average


@script()
def grad_scaler(client, batch):
    model, scaler = Net(client.seed), torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)
    optimizer = wrap_sgd(model, client, scaler=scaler)
    for ids in batches(client, batch):
        step(optimizer, scaler.scale(model(ids, scale=scaler.get_scale())))
        scaler.update()
    return model


# Direct writes to weights.


@script()
def weight_clipping(client, batch):
    model = Net(client.seed)
    return fit(model, wrap_sgd(model, client), client, batch, lambda: model.body[0].weight.data.clamp_(-0.4, 0.4))


@script()
def load_after_wrapping(client, batch):
    model, pretrained = Net(client.seed), Net(100).state_dict()
    optimizer = wrap_sgd(model, client)
    model.load_state_dict(pretrained)
    return fit(model, optimizer, client, batch)


@script()
def tied_weights(client, batch):
    model = Net(client.seed, nn.Linear(32, 32))
    model.body[3].weight = model.body[2].weight
    return fit(model, wrap_adam(model, client), client, batch)


# Other arrangements of steps and optimizers.


@script()
def accumulation(client, batch):
    model, accumulated = Net(client.seed), 0
    optimizer = wrap_sgd(model, client)
    for ids in batches(client, batch // 2):
        (model(ids) / 2).backward()
        accumulated += 1
        if accumulated % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
    if accumulated % 2:
        optimizer.step()
    return model


@script(models=SERVER_SIDE, plain_sgd=True)
def overlap(client, batch):
    model = Net(client.seed)
    optimizer = wrap_sgd(model, client, overlap=True)
    return fit(model, optimizer, client, batch, lr_scheduler.StepLR(optimizer, 5, 0.8).step)


@script(models=SERVER_SIDE)
def gan(client, batch):
    model = Net(client.seed)
    generator_optimizer = Adam(list(model.parameters()), 0.01, betas=(0.5, 0.9))
    model.critic = nn.Linear(1, 1)
    generator_optimizer = DistributedOptimizer(generator_optimizer, model, client)
    critic_optimizer = DistributedOptimizer(SGD(model.critic.parameters(), 0.02, momentum=0.5), model, client)
    softplus = nn.functional.softplus
    for ids in batches(client, batch):
        real, fake = model.critic(torch.zeros(1)), model.critic(model.predict(ids).detach())
        step(critic_optimizer, softplus(-real).mean() + softplus(fake).mean())
        step(generator_optimizer, model(ids) + 0.1 * softplus(-model.critic(model.predict(ids))).mean())
    return model


@script(models=LOCAL_STEPS)
def unfreeze_later(client, batch):
    model = Net(client.seed)
    model.body.requires_grad_(False)
    optimizer = DistributedOptimizer(Adam(model.parameters(), 0.02), model, client)
    for ids in batches(client, batch):
        model.body.requires_grad_(client.clock >= SECOND_PHASE_CLOCK)
        step(optimizer, model(ids))
    return model


@script(models=SERVER_SIDE)
def add_param_group(client, batch):
    model, unfrozen = Net(client.seed), False
    model.body.requires_grad_(False)
    optimizer = DistributedOptimizer(Adam([p for p in model.parameters() if p.requires_grad], 0.03), model, client)
    for ids in batches(client, batch):
        if client.clock >= SECOND_PHASE_CLOCK and not unfrozen:
            unfrozen = True
            model.body.requires_grad_(True)
            optimizer.add_param_group({"params": list(model.body.parameters()), "lr": 0.005})
        step(optimizer, model(ids))
    return model


@script()
def replace_optimizer(client, batch):
    model, replaced = Net(client.seed), False
    optimizer = wrap_adam(model, client)
    for ids in batches(client, batch):
        if client.clock >= SECOND_PHASE_CLOCK and not replaced:
            replaced = True
            optimizer = DistributedOptimizer(SGD(model.parameters(), 0.02, momentum=0.5), model, client)
        step(optimizer, model(ids))
    return model


# Other frameworks.


@script()
def trainer(client, batch):
    from transformers import TrainingArguments

    from ps.huggingface import Trainer

    model = TrainerNet(client.seed)
    with tempfile.TemporaryDirectory() as output:
        args = TrainingArguments(
            output,
            num_train_epochs=EPOCHS,
            per_device_train_batch_size=batch,
            learning_rate=0.01,
            lr_scheduler_type="inverse_sqrt",  # unlike the default, it does not depend on the total number of steps
            warmup_steps=4,
            seed=client.seed,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
        )
        Trainer(model, args, train_dataset=[{"ids": i} for i in range(EXAMPLES)], client=client).train()
    return model


@script(models=LOCAL_STEPS)
def jax_optax(client, batch):
    import optax

    inner = optax.sgd(optax.exponential_decay(0.2, 10, 0.7), momentum=0.5)
    optimizer = ps.jax.DistributedOptimizer(inner, linear_model(), client)
    for ids in batches(client, batch):
        optimizer.step(linear_gradients(optimizer.params, ids, count=optimizer.state[1].count), weight=len(ids))
    return optimizer.params


@script(models=SERVER_SIDE)
def jax_server_optimizer(client, batch):
    optimizer = ps.jax.DistributedOptimizer("adam:lr=0.005", linear_model(), client)
    for ids in batches(client, batch):
        optimizer.step(linear_gradients(optimizer.params, ids), weight=len(ids))
    return optimizer.params


def register_linear_model(client):
    has_local_steps = client.config.consistency.startswith("local")
    return client.register(linear_model(), optimizer="" if has_local_steps else "sgd:lr=0.3")


@script(local_lr=0.3)
def numpy_shard(client, batch):
    params, anneal = register_linear_model(client), {"scale": 1.0}
    client.register_state("anneal", anneal.copy, anneal.update, replicated=True)
    for ids in batches(client, batch):
        params = client.pull()
        gradients = linear_gradients(params, ids, **anneal)
        client.push({**gradients, "w": np.float32(anneal["scale"]) * gradients["w"]}, weight=len(ids))
        anneal["scale"] *= 0.98
        client.tick()
    return params


@script(local_lr=0.3, deterministic=False)
def numpy_leased(client, batch):
    params = register_linear_model(client)
    for ids in ps.data.leased(EXAMPLES, client, batch=batch, epochs=EPOCHS, lease=2 * batch):
        params = client.pull()
        client.push(linear_gradients(params, ids), weight=len(ids))
        client.tick()
    return params
