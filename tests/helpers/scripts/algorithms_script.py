"""One small model under each schedule and synchroniser, beside the algorithm's recurrence in plain PyTorch.

    LAUNCHER python3 algorithms_script.py NAME [flags]

trains the named algorithm, and exports NAME.safetensors. The references of synchronisers assume two pipelines, and
those of stale schedules two stages.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn

from examples import algorithms

WIDTH = 6
BATCH_SIZE = 4  # of each of two pipelines
UPDATES = 8
LEARNING_RATE = 0.1
CONSENSUS_STEPSIZE = 0.5
ONE_PIPELINE = ("--placement", "2x1", "--batch-size", str(2 * BATCH_SIZE))  # the same global batch on two processes


class Deep(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        # In float64, rounding cannot flip the sign that a compressor sends.
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, dtype=torch.float64) for _ in range(4))

    def forward(self, inputs, labels):
        hidden = inputs
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return {"loss": (hidden - labels).square().mean()}


class Additive(Deep):
    """Its gradients do not depend on its weights, so the sum of all updates does not depend on their timing."""

    def forward(self, inputs, labels):
        hidden = inputs
        for layer in self.layers:
            hidden = hidden + layer(inputs)
        return {"loss": (hidden * labels).mean()}


def rows():
    generator = torch.Generator().manual_seed(1)
    pairs = torch.randn(2 * BATCH_SIZE * UPDATES, 2, WIDTH, dtype=torch.float64, generator=generator)
    return [{"inputs": inputs, "labels": labels} for inputs, labels in pairs]


def batches(size):
    return list(torch.utils.data.DataLoader(rows(), size))


def gradients_of(model, batch):
    return torch.autograd.grad(model(**batch)["loss"], list(model.parameters()))


def scaled_sign(tensor):
    return tensor.abs().mean() * torch.where(tensor >= 0, 1.0, -1.0)


def average(replicas):
    for first, second in zip(replicas[0].parameters(), replicas[1].parameters(), strict=True):
        first.data = (first.data + second.data) / 2
        second.data = first.data.clone()


def sgd_step(model, batch):
    for parameter, gradient in zip(model.parameters(), gradients_of(model, batch), strict=True):
        parameter.data -= LEARNING_RATE * gradient


def plain_sgd(model_class, batch_size=2 * BATCH_SIZE):
    model = model_class()
    for batch in batches(batch_size):
        sgd_step(model, batch)
    return model


class ScaledSign(algorithms.Int8):
    """Error feedback with another compressor."""

    def compress(self, values):
        return scaled_sign(values).double()


def in_stages(model, stages):
    """Return the parameters of each of so many equal stages."""
    length = len(model.layers) // stages
    return [list(model.layers[first : first + length].parameters()) for first in range(0, len(model.layers), length)]


def two_by_two(model_class, in_flight=(1, 1), local_steps=None, sync=algorithms.AllReduce):
    """Train two pipelines of two stages with `examples/algorithms.py`."""
    module = model_class()
    data = batches(BATCH_SIZE)
    model = algorithms.Model(in_stages(module, 2), lambda index: module(**data[index])["loss"])
    recipe = algorithms.Recipe(optimizer=torch.optim.SGD, learning_rate=lambda _: LEARNING_RATE, in_flight=in_flight)
    cluster = algorithms.Cluster(model, slowdowns=(1, 1), batches=len(data), accumulate=1)
    if local_steps:
        algorithms.train(model, recipe, cluster.updates, cluster.averaging(algorithms.local_sgd(cluster, local_steps)))
    else:
        algorithms.train(model, recipe, cluster.updates, sync())
    return module


def choco_sgd(model_class):
    replicas = [model_class(), model_class()]
    estimates = [model_class(), model_class()]
    data = iter(batches(BATCH_SIZE))
    for update in range(UPDATES):
        for replica, own, other in zip(replicas, estimates, reversed(estimates), strict=True):
            sgd_step(replica, next(data))
            for name, parameter in replica.named_parameters():
                difference = other.get_parameter(name).data - own.get_parameter(name).data
                parameter.data += CONSENSUS_STEPSIZE * difference / 2
        for replica, own in zip(replicas, estimates, strict=True):
            for parameter, estimate in zip(replica.parameters(), own.parameters(), strict=True):
                message = parameter.data - estimate.data
                if update > 0:  # the first message is not compressed
                    message = scaled_sign(message)
                estimate.data += message
    average(replicas)
    return replicas[0]


@dataclass(frozen=True)
class Algorithm:
    flags: str
    reference: Callable = plain_sgd
    model_class: type = Deep


ALGORITHMS = {
    "default": Algorithm(""),
    "gpipe": Algorithm("--pipeline gpipe"),
    "interleaved": Algorithm("--pipeline interleaved"),
    "zb-h1": Algorithm("--pipeline zb-h1"),
    "1f1b-v": Algorithm("--pipeline 1f1b-v"),
    "pipedream": Algorithm(
        "--pipeline pipedream --no-predict-weights --partition 2,2", partial(two_by_two, in_flight=(2, 1))
    ),
    "2bw": Algorithm("--pipeline 2bw --partition 2,2 --microbatches 2", partial(two_by_two, in_flight=(2, 2))),
    "local_sgd": Algorithm("--local-sgd --local-steps 4", partial(two_by_two, local_steps=4)),
    "ef_sgd": Algorithm("--sync ef_sgd --compressor sign", partial(two_by_two, sync=ScaledSign)),
    "parallel_choco": Algorithm(
        f"--sync parallel_choco --compressor sign --consensus-stepsize {CONSENSUS_STEPSIZE}", choco_sgd
    ),
    "dist_sync": Algorithm("--kvstore dist_sync"),
    "hetpipe": Algorithm("--pipeline hetpipe", model_class=Additive),
    "dist_async": Algorithm("--kvstore dist_async", partial(plain_sgd, batch_size=BATCH_SIZE), Additive),
}


def assert_equals_reference(directory: Path, name: str) -> None:
    algorithm = ALGORITHMS[name]
    expected = dict(algorithm.reference(algorithm.model_class).state_dict())
    torch.testing.assert_close(load_file(directory / f"{name}.safetensors"), expected, atol=1e-6, rtol=0)


def train(name, *flags):
    """Train an algorithm on this rank, and export the weights to NAME.safetensors."""
    import heturun

    algorithm = ALGORITHMS[name]
    data = rows()
    result = heturun.fit(
        algorithm.model_class(),
        data,
        sampler=range(len(data)),
        epochs=1,
        batch_size=BATCH_SIZE,
        optimizer="sgd",
        learning_rate=LEARNING_RATE,
        momentum=0,
        weight_decay=0,
        device="cpu",
        heartbeat_timeout=60,
        argv=[*algorithm.flags.split(), *flags],
    )
    result.export(f"{name}.safetensors")
    return result


if __name__ == "__main__":
    train(*sys.argv[1:])
