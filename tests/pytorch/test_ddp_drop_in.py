"""`ps.torch.DistributedDataParallel` in one process, compared with plain PyTorch."""

import copy
import io
from functools import partial

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.checkpoint import checkpoint

import ps
from ps.checkpoint.export import export
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.torch import DistributedDataParallel
from ps.torch.ddp.group import worker_group

DILOCO = {"consistency": "local:every=4", "optimizer": "nesterov:lr=0.7,decay=0.5"}
RELAXED = {
    "ssp": {"consistency": "ssp:staleness=2"},
    "async": {"consistency": "async"},
    "diloco": DILOCO,
    "streaming": {"consistency": "local:every=4,fragments=2,overlap=1,mix=0.5", "slice_elements": 1024},
    "async_local": {"consistency": "async_local:every=4"},
    "easgd": {"consistency": "easgd:alpha=0.4,every=2"},
    "diloco int8": DILOCO | {"compression": "int8"},
}
OPTIMIZERS = {
    "adafactor": lambda model: [torch.optim.Adafactor(model.parameters(), 0.03)],
    "amsgrad": lambda model: [torch.optim.AdamW(model.parameters(), 0.01, amsgrad=True)],
    "muon and adamw": lambda model: [
        torch.optim.Muon([p for p in model.parameters() if p.ndim == 2], 0.02),
        torch.optim.AdamW([p for p in model.parameters() if p.ndim != 2], 0.01),
    ],
}


class Net(nn.Module):
    def __init__(self, seed=0, reentrant=False):
        super().__init__()
        self.first, self.extra, self.never, self.last = (
            nn.Linear(32, 48),
            nn.Linear(48, 48),
            nn.Linear(2, 2),
            nn.Linear(48, 1),
        )
        self.reentrant, generator = reentrant, torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            parameter.data = 0.2 * torch.randn(parameter.shape, generator=generator)

    def forward(self, x, uses_extra=True):
        x = self.first(x).tanh()
        if uses_extra:
            x = x + (checkpoint(self.extra, x, use_reentrant=True) if self.reentrant else self.extra(x))
        return self.last(x)


def loss_of(model, rank, step, **options):
    x = torch.randn(16, 32, generator=torch.Generator().manual_seed(1000 * rank + step))
    return nn.functional.mse_loss(model(x, **options), x[:, :4].sum(1, keepdim=True).tanh())


def run(train, workers=2, **options):
    with ps.LocalCluster(workers=workers, **{"seed": 1} | options) as cluster:
        return cluster.run(train)


def train_steps(model, optimizers, rank, steps):
    for step in steps:
        loss_of(model, rank, step, uses_extra=rank == 0 or step % 2).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def train_wrapped(client, make=OPTIMIZERS["amsgrad"], steps=6, **options):
    net = Net(client.rank, **options)
    train_steps(DistributedDataParallel(net, client=client), make(net), client.rank, range(steps))
    return net


def reference(make=OPTIMIZERS["amsgrad"], steps=6):
    net = Net(0)
    optimizers = make(net)
    for step in range(steps):
        for rank in range(2):
            (loss_of(net, rank, step, uses_extra=rank == 0 or step % 2) / 2).backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return net


def assert_same(model, expected):
    state = model if isinstance(model, dict) else model.state_dict()
    torch.testing.assert_close(
        {k: v if torch.is_tensor(v) else torch.tensor(v) for k, v in state.items()},
        dict(expected.state_dict()),
        rtol=0,
        atol=0,
    )


def held_out_loss(net):
    with torch.no_grad():
        return np.mean([loss_of(net, 9, step) for step in range(20)])


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_bsp_matches_plain_pytorch_with_global_clipping_and_unused_parameters(name):
    for net in run(partial(train_wrapped, make=OPTIMIZERS[name]), servers=2):
        assert_same(net, reference(OPTIMIZERS[name]))


def test_reentrant_checkpointing_takes_one_clock_per_step():
    for net, clock in run(lambda client: (train_wrapped(client, reentrant=True), client.clock)):
        assert_same(net, reference())
        assert clock == 6


def test_no_sync_and_autograd_grad_do_not_exchange():
    def train(client):
        model = DistributedDataParallel(Net(), client=client)
        with model.no_sync():
            loss_of(model, client.rank, 0).backward()
        loss = loss_of(model, client.rank, 1)
        torch.autograd.grad(loss, model.module.last.weight, retain_graph=True)
        assert client.clock == 0
        loss.backward()
        return model.module.first.weight.grad, client.clock

    net = Net()
    sum(loss_of(net, rank, step) / 2 for rank in range(2) for step in range(2)).backward()
    for grad, clock in run(train):
        torch.testing.assert_close(grad, net.first.weight.grad)
        assert clock == 1


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_sparse_and_channels_last_gradients_keep_their_form(dtype):
    def gradients(model, ranks):
        for rank in ranks:
            (model(torch.tensor([rank, 3])).sum() / len(ranks)).backward()
        return [parameter.grad for parameter in model.parameters()]

    def make():
        model = nn.Sequential(nn.Embedding(5, 8, sparse=True), nn.Unflatten(1, (2, 2, 2)), nn.Conv2d(2, 3, 2))
        for parameter in model.parameters():
            parameter.data = torch.arange(parameter.numel()).view_as(parameter) / 8
        return model.to(dtype, memory_format=torch.channels_last)

    expected = gradients(make(), [0, 1])
    for grads in run(lambda client: gradients(DistributedDataParallel(make(), client=client), [client.rank])):
        assert grads[0].is_sparse and grads[1].is_contiguous(memory_format=torch.channels_last)
        torch.testing.assert_close([grad.to_dense() for grad in grads], [grad.to_dense() for grad in expected])


@pytest.mark.parametrize("reduces_loss", [False, True])
@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=0", "local:every=3"])
def test_overflow_on_one_worker(consistency, reduces_loss):
    """Under bsp all workers skip the step. Otherwise it costs only that worker's update, and no clock."""

    def train(client):
        model, scaler = DistributedDataParallel(Net(), client=client), torch.amp.GradScaler("cpu", 8.0)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        for step in range(6):
            loss = loss_of(model, client.rank, step) * (torch.inf if (client.rank, step) == (1, 2) else 1)
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            if reduces_loss:
                worker_group(client).gather_bytes("all_reduce", b"")
        client.barrier()
        return scaler.get_scale(), client.clock, model.module

    (*first, net), (*second, other) = run(train, consistency=consistency)
    assert (first, second) == ([4 if consistency == "bsp" else 8, 6], [4, 6])
    assert_same(net, other)


def test_buffers_follow_rank_0():
    def train(client):
        norm = nn.BatchNorm1d(2, momentum=1.0)
        norm.register_buffer("constant", torch.full((2,), float(client.rank)))
        model = DistributedDataParallel(norm, client=client)
        for step in range(3):
            model(torch.full((4, 2), step + 10.0 * client.rank)).sum().backward()
        norm.constant += 5 * client.rank
        model.eval()
        with torch.no_grad():
            model(torch.zeros(1, 2))
        return norm.running_mean.tolist(), norm.constant.tolist(), int(norm.num_batches_tracked)

    assert run(train) == [([2, 2], [0, 0], 3)] * 2


@pytest.mark.parametrize(("codec", "loss_ratio_max"), [("int8", 1.1), ("bf16", 1.1), ("onebit", 1.7)])
def test_compressed_gradients_keep_the_replicas_identical(codec, loss_ratio_max):
    first, second = run(partial(train_wrapped, steps=80), compression=codec)
    assert_same(first, second)
    assert not torch.equal(first.first.weight, (expected := reference(steps=80)).first.weight)
    assert held_out_loss(first) < loss_ratio_max * held_out_loss(expected)


@pytest.mark.parametrize("codec", ["onebit", "int8", "sign"])
@pytest.mark.parametrize("first_masked_step", [0, 4])
@pytest.mark.parametrize("pattern", ["elements", "rows", "columns"])
def test_compressed_mean_keeps_the_zeros_of_a_gradient_hook(codec, first_masked_step, pattern):
    shape = {"elements": (48, 32), "rows": (48, 1), "columns": (1, 32)}[pattern]
    mask = (torch.rand(shape, generator=torch.Generator().manual_seed(1)) < 0.5).expand(48, 32)

    def train(client):
        model, grads = DistributedDataParallel(net := Net(), client=client), []
        for step in range(10):
            if step == first_masked_step:
                net.first.weight.register_hook(lambda grad: grad * mask)
            net.zero_grad()
            loss_of(model, client.rank, step).backward()
            grads.append(net.first.weight.grad.clone())
        return torch.stack(grads[first_masked_step:])

    first, second = run(train, compression=codec)
    assert torch.equal(first, second)
    assert not first[:, ~mask].any() and first[:, mask].any(dim=0).all()


def test_replicas_that_received_different_gradients_are_resynchronized():
    def train(client):
        model = DistributedDataParallel(net := Net(), client=client)
        optimizers = OPTIMIZERS["muon and adamw"](net)
        train_steps(model, optimizers, client.rank, range(3))
        model._replica._gradients._sums["ps.gradient.first.weight"] += 0.1 * client.rank  # as after a failover
        train_steps(model, optimizers, client.rank, range(3, 8))
        return net

    assert_same(*run(train, compression="int8"))


@pytest.mark.parametrize("options", RELAXED.values(), ids=RELAXED)
def test_two_optimizers_train_under_relaxed_consistency(options):
    make = OPTIMIZERS["muon and adamw"]
    with ps.LocalCluster(workers=2, seed=1, **options) as cluster:
        clocks = cluster.run(lambda client: (train_wrapped(client, make, steps=40), client.clock)[1])
        (net := Net()).load_state_dict({name: torch.tensor(value) for name, value in cluster.pull().items()})
    assert clocks == [40, 40] and held_out_loss(net) < 0.4 * held_out_loss(Net())


def test_local_steps_match_diloco_in_plain_pytorch_with_two_models():
    """The second model's step ends each round, while the first one has a step under way."""

    def step_both(models, optimizers, rank, step):
        losses = [loss_of(model, rank, step) for model in models]
        for loss, optimizer in zip(losses, optimizers, strict=True):
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()

    def train(client):
        models = [DistributedDataParallel(Net(seed), client=client) for seed in range(2)]
        optimizers = [torch.optim.AdamW(model.parameters(), 0.01) for model in models]
        for step in range(6):
            step_both(models, optimizers, client.rank, step)
        client.barrier()
        return [model.module for model in models]

    shared, local = [Net(seed) for seed in range(2)], [[Net(seed) for seed in range(2)] for _ in range(2)]
    outer = torch.optim.SGD(nn.ModuleList(shared).parameters(), 0.7, momentum=0.5, nesterov=True)
    inner = [[torch.optim.AdamW(net.parameters(), 0.01) for net in nets] for nets in local]
    for step in range(6):
        for rank in range(2):
            step_both(local[rank], inner[rank], rank, step)
        if step % 2:
            for parameter, *copies in zip(
                *(nn.ModuleList(nets).parameters() for nets in (shared, *local)), strict=True
            ):
                parameter.grad = parameter.data - sum(copies).data / 2
            outer.step()
            for nets in local:
                nn.ModuleList(nets).load_state_dict(nn.ModuleList(shared).state_dict())
    for nets in run(train, **DILOCO):
        torch.testing.assert_close(nn.ModuleList(nets).state_dict(), nn.ModuleList(shared).state_dict())


@pytest.mark.parametrize("after_steps", [0, 5])
@pytest.mark.parametrize("options", RELAXED.values(), ids=RELAXED)
def test_loaded_weights_replace_those_of_the_servers(options, after_steps):
    def train(client):
        model = DistributedDataParallel(net := Net(), client=client)
        train_steps(model, [torch.optim.SGD(net.parameters(), 0.1)], client.rank, range(after_steps))
        net.load_state_dict(Net(7).state_dict())
        loss_of(model, client.rank, 0)
        assert_same(net, Net(7))
        assert_same(client.pull(), Net(7))
        client.barrier()
        train_steps(model, [torch.optim.SGD(net.parameters(), 0.05)], client.rank, range(9))
        return (net.first.weight - Net(7).first.weight).abs().max().item()

    assert all(0 < distance < 0.1 for distance in run(train, **options))


@pytest.mark.parametrize("options", [{}, DILOCO], ids=["bsp", "diloco"])
def test_readers_and_checkpoints_get_the_whole_current_model(options, tmp_path):
    def train(client):
        net = nn.Sequential(
            nn.Linear(32, 32).requires_grad_(False), nn.BatchNorm1d(32), Net(), nn.Linear(1, 1), nn.Linear(1, 1)
        )
        net[4].weight = net[3].weight
        model, optimizer = DistributedDataParallel(net, client=client), torch.optim.SGD(net.parameters(), 0.05)
        for step in range(8):
            client.spend(1.0)
            optimizer.zero_grad()
            loss_of(model, client.rank, step).backward()
            optimizer.step()
            history[client.rank, client.clock] = copy.deepcopy(net)

    history, store = {}, CheckpointStore(str(tmp_path))
    checkpoints = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    with ps.LocalCluster(workers=2, seed=1, **options, **checkpoints) as cluster:
        cluster.run(train)
        assert_same(cluster.state_dict(), history[0, 8])
        assert cluster.pull().keys() == cluster.snapshot().values.keys() > {"2.first.weight"}
    series = CheckpointSeries(store)
    assert series.open(1).clock == 4 < series.open(2).clock
    for manifest in map(series.open, series.numbers()):
        export(store, manifest, tmp_path / "model")
        assert_same(load_file(tmp_path / "model"), history[0, manifest.clock])


@pytest.mark.parametrize("options", [{}, DILOCO], ids=["bsp", "diloco"])
def test_resumed_job_continues_from_the_scripts_own_checkpoint(options, tmp_path):
    """The outer momentum comes from the ps checkpoint."""

    def train(client, steps, state):
        (net := Net()).load_state_dict(state.state_dict())
        train_steps(
            DistributedDataParallel(net, client=client), [torch.optim.SGD(net.parameters(), 0.1)], client.rank, steps
        )
        return net

    expected, _ = run(partial(train, steps=range(16), state=Net()), **options)
    half, _ = run(partial(train, steps=range(8), state=Net()), checkpoint_dir=str(tmp_path), **options)
    for net in run(partial(train, steps=range(8, 16), state=half), checkpoint_dir=str(tmp_path), **options):
        assert_same(net, expected)


def test_all_workers_reload_what_rank_0_has_saved_in_mid_round():
    def train(client):
        model = DistributedDataParallel(net := Net(), client=client)
        train_steps(model, [torch.optim.SGD(net.parameters(), 0.1)], client.rank, range(6))
        saved[client.rank] = copy.deepcopy(net)
        client.barrier()
        net.load_state_dict(saved[0].state_dict())
        loss_of(model, client.rank, 0)
        return net

    saved = {}
    for net in run(train, **DILOCO):
        assert_same(net, saved[0])


def test_one_worker_may_swap_other_weights_in_and_out():
    def train(client, swaps):
        model = DistributedDataParallel(net := Net(), client=client)
        for step in range(8):
            train_steps(model, [torch.optim.SGD(net.parameters(), 0.1)], client.rank, [step])
            for other in (Net(7), copy.deepcopy(net)) if swaps and client.rank == 0 else ():
                net.load_state_dict(other.state_dict())
        return net

    assert_same(*(run(partial(train, swaps=swaps), **DILOCO)[0] for swaps in (True, False)))


def test_updates_by_hand_are_refused_outside_bsp():
    def train(client):
        model = DistributedDataParallel(net := Net(), client=client)
        for step in range(3):
            loss_of(model, client.rank, step).backward()
            net.last.weight.data -= 0.1 * net.last.weight.grad

    with pytest.raises(ps.ConfigError, match="by hand or from master copies"):
        run(train, **DILOCO)


def test_worker_that_takes_fewer_steps_is_named():
    with pytest.raises(ps.PeerError, match="Worker 1 has finished or was lost"):
        run(lambda client: train_wrapped(client, steps=3 - client.rank))


def test_different_models_are_named():
    with pytest.raises(ps.ConfigError, match=r"float32\[1, 2\] on worker 0, but float32\[2, 2\] on worker 1"):
        run(lambda client: DistributedDataParallel(nn.Linear(2, 1 + client.rank), client=client))


@pytest.mark.parametrize(
    ("options", "use", "message"),
    [
        ({"optimizer": "adam:lr=0.1"}, None, "only average gradients"),
        ({"consistency": "quorum:n=1"}, None, "quorum"),
        ({}, lambda model: model.register_comm_hook(None, print), "communication hook"),
        ({}, lambda model: model.join(), "Join"),
        ({}, lambda model: torch.distributed.algorithms.Join([model]), "Join"),
        ({}, lambda model: loss_of(copy.deepcopy(model), 0, 0), "Training a copy"),
    ],
)
def test_unsupported_uses_are_refused(options, use, message):
    with pytest.raises(ps.ConfigError, match=message):
        run(lambda client: use(DistributedDataParallel(Net(), client=client)), workers=1, **options)


def test_pickled_model_does_not_refer_to_ps():
    [model] = run(lambda client: DistributedDataParallel(nn.Linear(2, 2), client=client), workers=1, **DILOCO)
    torch.save(model.module, file := io.BytesIO())
    assert b"ps.torch" not in file.getvalue()
    file.seek(0)
    torch.load(file, weights_only=False).load_state_dict(model.module.state_dict())
