"""A user's training under `--compressor`, and the same with `examples/algorithms.py`.

As a script it trains a small model under int8, and then a wide one under each compressor. For the wide one it notes the
bytes that the host's interface sends per update, in COMPRESSOR-HOST.txt.
"""

import os
import socket
from pathlib import Path

import torch
from torch import nn

import heturun
from examples import algorithms

WIDTH = 6
LEAST_ELEMENTS = 3000  # of each of four matrices in float64, which then cannot travel exactly
BATCH_SIZE = 4
UPDATES = 6
LEARNING_RATE = 0.1
WIDE_UPDATES = 32


class TallLinear(nn.Linear):
    """Has so many unused rows that int8 rounds it. With as many used ones, float32 would tip some levels."""

    def __init__(self, width, dtype):
        super().__init__(width, width, dtype=dtype)
        unused_rows = max(0, LEAST_ELEMENTS // width - width)
        self.weight = nn.Parameter(nn.functional.pad(self.weight.detach(), (0, 0, 0, unused_rows)))

    def forward(self, inputs):
        return nn.functional.linear(inputs, self.weight[: self.out_features], self.bias)


class Model(nn.Module):
    def __init__(self, width=WIDTH, dtype=torch.float64):  # in float64, no sum's rounding changes a level
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(TallLinear(width, dtype) for _ in range(4))

    def forward(self, inputs, labels):
        hidden = inputs
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return {"loss": (hidden - labels).square().mean()}


def rows(count, width=WIDTH, dtype=torch.float64):
    pairs = torch.randn(count, 2, width, dtype=dtype, generator=torch.Generator().manual_seed(1))
    return [{"inputs": inputs, "labels": labels} for inputs, labels in pairs]


def fit(samples_per_update, **options):
    data = rows(UPDATES * samples_per_update)
    options = {"batch_size": BATCH_SIZE, "compressor": "int8", **options}
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    return heturun.fit(model, data, sampler=range(len(data)), optimizer=optimizer, **options)


def reference(hosts, *, exact_updates=0):
    """Return the weights of pipelines on these hosts, a letter each, whose first updates may be exact."""
    module = Model()
    count = len(hosts)
    batches = list(torch.utils.data.DataLoader(rows(UPDATES * count * BATCH_SIZE), BATCH_SIZE))
    model = algorithms.Model([list(module.parameters())], lambda index: module(**batches[index])["loss"])
    recipe = algorithms.Recipe(optimizer=torch.optim.SGD, learning_rate=lambda _: LEARNING_RATE, in_flight=[1])
    for update in range(UPDATES):
        sync = algorithms.AllReduce() if update < exact_updates else algorithms.Int8BetweenHosts(hosts)
        algorithms.train(model, recipe, [[[update * count + pipeline]] for pipeline in range(count)], sync)
    return dict(module.state_dict())


def assert_int8_was_sent(weights, hosts, **options):
    """Assert that these are the weights of the reference, which exact all-reduce does not give."""
    torch.testing.assert_close(dict(weights), reference(hosts, **options), atol=1e-6, rtol=0)
    exact = reference(hosts, exact_updates=UPDATES)
    assert max((weights[name] - value).abs().max() for name, value in exact.items()) > 1e-4


def note_traffic(compressor, replicas):
    model = Model(256, torch.float32)
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    counter = Path("/sys/class/net/e0/statistics/tx_bytes")
    readings = []
    data = rows(WIDE_UPDATES * replicas * BATCH_SIZE, 256, torch.float32)
    model.layers[0].register_forward_hook(lambda *_: readings.append(int(counter.read_text())))
    options = {"compressor": compressor, "out": compressor, "no_plots": True}
    heturun.fit(model, data, optimizer=optimizer, batch_size=BATCH_SIZE, microbatches=1, **options)
    if os.environ["LOCAL_RANK"] == "0":
        per_update = (readings[-1] - readings[-WIDE_UPDATES]) / (WIDE_UPDATES - 1)
        Path(f"{compressor}-{socket.gethostname()}.txt").write_text(str(per_update))


if __name__ == "__main__":
    replicas = int(os.environ["WORLD_SIZE"])
    fit(replicas * BATCH_SIZE).export("weights.safetensors")
    for compressor in ("none", "bf16", "int8"):
        note_traffic(compressor, replicas)
