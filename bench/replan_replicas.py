"""The program of `bench/replan.py`'s replicas, whose devices and data sleep. The last replica is the slow one."""

import argparse
import os
import time

import torch
from torch import nn

import heturun

BATCH = 64  # of each replica
UPDATES = 6000
SAMPLE_S = 0.003  # to compute

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--replicas", type=int, default=4, help="number of replicas in the layout")
parser.add_argument("--device-factor", type=float, default=1.0, help="slowdown factor of the last replica's device")
parser.add_argument("--loader-factor", type=float, default=1.0, help="slowdown factor of the last replica's loader")
parser.add_argument("--read-s", type=float, default=0.0, help="seconds that the other replicas take to read a sample")
parser.add_argument("--loaders", type=int, default=0, help="loader processes of each replica")
parser.add_argument("--with-trainer", action="store_true", help="use heturun.Trainer in place of heturun.fit")
parser.add_argument("--placement", required=True)
options = parser.parse_args()
rank = int(os.environ["RANK"])
is_slow = rank == options.replicas - 1
pass_starts = [0.0]
overslept_s = 0.0


def occupy_storage(seconds: float) -> None:
    """Sleep for a read. On a busy machine each sleep lasts a millisecond too long, so later ones make up for that."""
    global overslept_s
    started = time.monotonic()
    time.sleep(max(0.0, seconds - overslept_s))
    overslept_s += time.monotonic() - started - seconds


class Rows(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return UPDATES * options.replicas * BATCH

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        if options.read_s:
            occupy_storage(options.read_s * (options.loader_factor if is_slow else 1))
        return {"x": torch.full((4,), index / len(self)), "labels": torch.tensor(index % 2)}


def occupy_device(samples: int) -> None:
    """Sleep for a pass. A replica makes one in each update, so the time between two gives the job's speed."""
    pass_starts.append(time.monotonic())
    if rank == 0:
        print(f"Speed: {options.replicas * BATCH / (pass_starts[-1] - pass_starts[-2]):.1f}", flush=True)
    time.sleep(samples * SAMPLE_S * (options.device_factor if is_slow else 1))


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 2)

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if type(x) is torch.Tensor and x.is_cpu:
            occupy_device(len(x))
        return {"loss": nn.functional.cross_entropy(self.linear(x), labels)}


torch.manual_seed(0)
flags = ["--placement", options.placement, "--pipeline", "dp"]
if options.with_trainer:
    from transformers import TrainingArguments

    os.environ["HETURUN_ARGS"] = " ".join(flags)
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        dataloader_num_workers=options.loaders,
        dataloader_multiprocessing_context="fork" if options.loaders else None,  # as in `fit`
        num_train_epochs=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    heturun.Trainer(Model(), arguments, train_dataset=Rows()).train()
else:
    data: Rows | dict[str, torch.Tensor] = Rows()
    if not options.read_s:  # `Rows` would take time of its own, which the limit leaves out
        data = {"x": torch.rand(len(data), 4), "labels": torch.arange(len(data)) % 2}
    heturun.fit(Model(), data, batch_size=BATCH, epochs=1, workers=options.loaders, no_plots=True, argv=flags)
