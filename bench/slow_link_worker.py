"""A replica of slow_link.py: the scaled model, and its training under DDP or heturun."""

import argparse
import json
import os
import shlex
import signal
import time
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, DistributedSampler

from bench.netns import Host
from heturun import fit
from heturun.agent.main import die_with_parent
from heturun.ddp import HookState, ShareSampler, comm_hook
from pipeline.replicas.reducer import GradientReducer

SHRINK = 64
HIDDEN = 96
WORDS = 3815
LAYERS = 12
GRADIENT_BYTES = 4 * (WORDS * HIDDEN + LAYERS * 12 * HIDDEN**2)
BATCH_SIZE = 16
ACCUMULATE = 2
SAMPLE_S = 8 / 870  # a sample here stands for 8 sequences, of which an A100 trains 870 a second
UPDATE_S = BATCH_SIZE * ACCUMULATE * SAMPLE_S
WARM_UP = 2  # updates; DDP rebuilds its buckets after the first, and its PowerSGD starts after the second
TIMEOUT_S = 1200
STOCK = ("alone", "ddp", "ddp-bf16", "ddp-powersgd")
HOOKED = ("ddp-int8", "ddp-shares", "ddp-int8-shares")  # DDP with heturun's hook or sampler
DDP_BUCKET_MIB = 25  # its default
HIDDEN_GAP_S = 0.002  # as on a GPU, so short a piece of the host's work between two layers costs nothing
LEARNING_RATE = 0.01


class Sleep(torch.autograd.Function):
    """Takes a layer's time: a third of it in the forward, and the rest in the backward."""

    stretch = 1.0
    slowdown = 1.0
    busy_until = 0.0

    @staticmethod
    def compute(samples: int, share: float) -> None:
        now = time.monotonic()
        if now - Sleep.busy_until > HIDDEN_GAP_S * Sleep.stretch:
            Sleep.busy_until = now
        Sleep.busy_until += samples * SAMPLE_S * Sleep.stretch * Sleep.slowdown * share / LAYERS
        time.sleep(max(0, Sleep.busy_until - now))

    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        Sleep.compute(len(x), 1 / 3)
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        Sleep.compute(len(gradient), 2 / 3)
        return gradient


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(HIDDEN, 6 * HIDDEN, bias=False)
        self.down = nn.Linear(6 * HIDDEN, HIDDEN, bias=False)

    def forward(self, x: Tensor) -> Any:
        return Sleep.apply(x + self.down(self.up(x).relu()))


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, HIDDEN)
        self.layers = nn.ModuleList(Layer() for _ in range(LAYERS))
        self.head = nn.Linear(HIDDEN, WORDS, bias=False)
        self.words.weight = self.head.weight

    def forward(self, ids: Tensor) -> Any:
        x = self.words(ids)
        for layer in self.layers:
            x = layer(x)
        return self.head(x)


def mark_update(optimizer: torch.optim.Optimizer, *_: object) -> None:
    """Note the time and this host's sent bytes. After the first update, wait until all settings have started up."""
    interfaces = Path("/proc/self/net/dev").read_text().splitlines()
    counters = next(line.partition(":")[2].split() for line in interfaces if "cable:" in line)
    with Path("marks").open("a") as marks:
        print(json.dumps([time.monotonic(), int(counters[8])]), file=marks)
    while not all((folder / "marks").exists() for folder in Path.cwd().parent.iterdir()):
        time.sleep(0.2)  # slow_link.py has the deadline


def shares_of(replicas: int, slowdown: float) -> list[int]:
    """Divide the global batch so that the slowest replica ends soonest; the last one has the slowdown."""
    sample_times = [1.0] * (replicas - 1) + [slowdown]
    shares = [1] * replicas
    for _ in range(replicas * (BATCH_SIZE - 1)):
        shares[min(range(replicas), key=lambda rank: (shares[rank] + 1) * sample_times[rank])] += 1
    return shares


def train_with_ddp(model: Model, setting: str, updates: int, slowdown: float) -> None:
    dist.init_process_group("gloo")
    # PowerSGD gets one bucket: over Gloo, the chained collectives of several start in different orders.
    bucket_mib = DDP_BUCKET_MIB if setting == "ddp-powersgd" else DDP_BUCKET_MIB / SHRINK
    ddp = nn.parallel.DistributedDataParallel(
        model, bucket_cap_mb=bucket_mib, gradient_as_bucket_view=True, init_sync=False
    )
    if setting == "ddp-bf16":  # wrapped, since DDP allows a hook of that name only over NCCL
        ddp.register_comm_hook(None, lambda state, bucket: default_hooks.bf16_compress_hook(state, bucket))
    if setting == "ddp-powersgd":
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=WARM_UP)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    data: Any = torch.randint(WORDS, (updates * ACCUMULATE * BATCH_SIZE * dist.get_world_size(),))
    sampler = None
    loader = DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data))
    if setting.endswith("shares"):
        sampler = ShareSampler(data, shares_of(dist.get_world_size(), slowdown))
        loader = DataLoader(data, sampler.batch_size, sampler=sampler)
    if "int8" in setting:
        ddp.register_comm_hook(HookState(ddp), comm_hook)

    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    batches = iter(loader)
    for _ in range(updates):
        for number, ids in enumerate(islice(batches, ACCUMULATE), 1):
            exchanges = number == ACCUMULATE and setting != "alone"
            with nullcontext() if exchanges else ddp.no_sync():
                loss = nn.functional.cross_entropy(ddp(ids), ids) / ACCUMULATE
                if sampler is not None:
                    loss = sampler.weigh(loss, len(ids))
                loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()


def train_with_heturun(model: Model, flags: list[str], updates: int) -> None:
    defaults: Any = GradientReducer.__init__.__kwdefaults__
    defaults["bucket_bytes"] //= SHRINK  # to the model's scale, like DDP's
    replicas = int(os.environ["WORLD_SIZE"])
    ids = torch.randint(WORDS, (2 * updates * replicas * BATCH_SIZE * ACCUMULATE,))
    fit(
        model,
        (ids, ids),
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        optimizer="sgd",
        learning_rate=LEARNING_RATE,
        batch_size=BATCH_SIZE,
        accumulate=ACCUMULATE,
        max_steps=updates,
        argv=[*f"--placement 1x{replicas} --pipeline dp --no-plots --timeout {TIMEOUT_S}".split(), *flags],
    )


def run_replica(
    setting: str, options: argparse.Namespace, host: Host, environment: dict[str, str], folder: Path
) -> None:
    """Train in a forked process, whose output goes to the folder's log."""
    die_with_parent(signal.SIGKILL)
    host.move_here()
    os.chdir(folder)
    os.environ.update(environment)
    with Path("log").open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    if environment["RANK"] == "0":
        register_optimizer_step_post_hook(mark_update)

    Sleep.stretch = options.stretch
    if int(environment["RANK"]) == int(environment["WORLD_SIZE"]) - 1:
        Sleep.slowdown = options.slow
    torch.set_num_threads(1)
    torch.manual_seed(0)
    updates = WARM_UP + options.updates
    if setting in STOCK + HOOKED:
        train_with_ddp(Model(), setting, updates, options.slow)
    else:
        train_with_heturun(Model(), shlex.split(setting)[1:], updates)
