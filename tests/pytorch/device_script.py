"""Training on an emulated accelerator. It runs in its own process, because the device cannot be unregistered."""

import sys

import torch
from torch import nn

import ps
from ps.torch import DistributedDataParallel, DistributedOptimizer
from tests.pytorch import fake_device

STEPS = 8
WRITES = {
    "none": lambda weight: None,
    "one element": lambda weight: weight.data[3, 5].zero_(),
    "last element": lambda weight: weight.data[-1, -1].zero_(),
    "clamp": lambda weight: weight.data.clamp_(-0.05, 0.05),
    "negate": lambda weight: weight.data.neg_(),
    "swap rows": lambda weight: weight.data.copy_(weight.data.flip(0)),
    "swap columns": lambda weight: weight.data.copy_(weight.data.flip(1)),
}


def train(device, write=WRITES["none"], client=None, is_drop_in=False):
    torch.manual_seed(0)
    net, x = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 70)).to(device), torch.randn(8, 64).to(device)
    model, optimizer = net, torch.optim.SGD(net.parameters(), 0.1)
    if is_drop_in:
        model = DistributedDataParallel(net, client=client)
    elif client is not None:
        optimizer = DistributedOptimizer(optimizer, net, client)
    fake_device.COUNTS.clear()
    for _ in range(STEPS):
        write(net[0].weight), write(net[2].weight)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return net


def run(function, **options):
    with ps.LocalCluster(workers=1, **options) as cluster:
        return cluster.run(function)[0]


def assert_same(net, expected):
    torch.testing.assert_close({name: value.cpu() for name, value in net.state_dict().items()}, expected.state_dict())


def direct_writes():
    for write in WRITES.values():
        assert_same(run(lambda client, write=write: train("fake", write, client)), train("cpu", write))


def drop_in():
    for consistency in ("bsp", "ssp:staleness=1", "local:every=4"):
        net = run(lambda client: train("fake", client=client, is_drop_in=True), consistency=consistency)
        assert_same(net, train("cpu"))


def copies():
    def count(client):
        nbytes = STEPS * sum(parameter.nbytes for parameter in train("fake", client=client).parameters())
        return [fake_device.COUNTS[f"to_{side}_bytes"] / nbytes for side in ("host", "device")]

    to_host, to_device = run(count)
    assert 1 <= to_host < 1.25 and to_device == 1, (to_host, to_device)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name]()
