"""A replica of moving_straggler.py: a model whose passes sleep, and its training under DDP or heturun."""

import json
import os
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, Dataset, DistributedSampler

BATCH_SIZE = 64
ACCUMULATE = 2
WIDTH = 16
CLASSES = 4
STAND_IN_WIDTH = 5000  # a square matrix of this width has ResNet-50's 100 MB
SAMPLES = 2_000_000  # so that no race reaches the end of an epoch
LOAD_S = 0.001  # per sample
HIDDEN_GAP_S = 0.005  # as on a GPU, so short a piece of the host's work between two passes costs nothing
WARM_UP = 3  # updates
LEARNING_RATE = 0.01


class Device:
    """A GPU that is slow in its own spell of every round. The rounds begin at the time in the file ../began."""

    def __init__(self, race: dict[str, Any], rank: int) -> None:
        self._race = race
        self._rank = rank
        self._began: float | None = None
        self._busy_until = 0.0

    def compute(self, samples: int, share: float) -> None:
        now = time.time()
        has_queue = self._race["kind"] == "stand-in"
        if now - self._busy_until > (0 if has_queue else HIDDEN_GAP_S):
            self._busy_until = now
        slowdown = self._race["factor"] if self._is_slow(self._busy_until) else 1
        seconds = slowdown * share * samples / self._race["samples_per_s"]
        self._busy_until += seconds
        if has_queue:
            from tests.cuda_stand_in import occupy

            occupy(seconds)
        else:
            time.sleep(max(0, self._busy_until - now))

    def _is_slow(self, now: float) -> bool:
        if self._began is None:
            if not Path("../began").exists():
                return False
            self._began = float(Path("../began").read_text())
        spell = (now - self._began) // self._race["spell_s"]
        return bool(spell % self._race["replicas"] == self._rank)

    def note_pass(self, samples: int) -> None:
        with Path(f"passes-{self._rank}").open("a") as passes:
            print(json.dumps([self._busy_until, samples]), file=passes)


class Sleep(torch.autograd.Function):
    """Takes a batch's time: a third of it in the forward, and the rest in the backward."""

    device: Device

    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        Sleep.device.compute(len(x), 1 / 3)
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        Sleep.device.compute(len(gradient), 2 / 3)
        Sleep.device.note_pass(len(gradient))
        return gradient


class Layer(nn.Linear):
    def forward(self, x: Tensor) -> Any:
        return Sleep.apply(super().forward(x).tanh())


class Points(Dataset[tuple[Tensor, int]]):
    def __init__(self, stretch: float) -> None:
        self._load_s = LOAD_S * stretch

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        time.sleep(self._load_s)
        label = index % CLASSES
        return torch.randn(WIDTH) + label, label


def mark_training() -> None:
    """Create the file `training` after the first updates."""
    updates = 0

    def count(*_: object) -> None:
        nonlocal updates
        updates += 1
        if updates == WARM_UP:
            Path("training").touch()

    register_optimizer_step_post_hook(count)


def train_with_ddp(model: nn.Module, points: Points) -> None:
    dist.init_process_group("gloo")
    ddp = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    loader = DataLoader(points, BATCH_SIZE, sampler=DistributedSampler(points), num_workers=1)
    for number, (inputs, labels) in enumerate(loader, 1):
        ends_update = number % ACCUMULATE == 0
        with nullcontext() if ends_update else ddp.no_sync():
            loss = nn.functional.cross_entropy(ddp(inputs), labels) / ACCUMULATE
            loss.backward()
        if ends_update:
            optimizer.step()
            optimizer.zero_grad()


def loss_without_labels(model: nn.Module, batch: Any) -> Any:
    """The stand-in cannot return the result of heturun's check of the labels."""
    return model(batch[0]).square().mean()


def train_with_heturun(model: nn.Module, points: Points, *, on_stand_in: bool) -> None:
    from heturun import fit

    fit(
        model,
        points,
        loss=loss_without_labels if on_stand_in else None,
        optimizer="sgd",
        learning_rate=LEARNING_RATE,
        batch_size=BATCH_SIZE,
        accumulate=ACCUMULATE,
        workers=1,
    )


def main() -> None:
    race = json.loads(Path("race.json").read_text())
    Sleep.device = Device(race, int(os.environ["RANK"]))
    mark_training()
    torch.manual_seed(0)
    model = nn.Sequential(Layer(WIDTH, WIDTH), nn.Linear(WIDTH, CLASSES))
    if race["kind"] == "stand-in":
        width = STAND_IN_WIDTH
        model = nn.Sequential(Layer(WIDTH, width), nn.Linear(width, width), nn.Linear(width, CLASSES))
    points = Points(race["stretch"])
    if race["kind"] == "ddp":
        train_with_ddp(model, points)
    else:
        train_with_heturun(model, points, on_stand_in=race["kind"] == "stand-in")


if __name__ == "__main__":
    main()
