"""A script in which one rank at a time is slow to start. Usage: slow_startup.py slow|stuck|killed STEP... -- FLAGS"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch._dynamo  # optimisers import it, which takes seconds
from torch import nn

import heturun
from pipeline.api import fit
from pipeline.core.startup import report_progress, startup_phase
from pipeline.stepped import rank as loop_rank
from pipeline.train.choices import partitioning
from pipeline.train.loop import worker

TIMEOUT_S = 3
STEPS = {  # name -> the rank that is slow in it, and the functions before which it is
    "cutting": (0, []),
    "tracing": (1, [(fit, "train"), (loop_rank, "prepare_run")]),
    "profiling": (0, [(partitioning, "balanced_partition")]),
    "checking": (0, [(fit, "share_initial_weights"), (loop_rank, "share_initial_weights")]),
    "reading": (1, [(worker, "make_stage")]),
}


def dawdle(how: str, step: str) -> None:
    with startup_phase(f"{step} slowly"):
        for _ in range(10 * TIMEOUT_S if how != "killed" else 5):
            time.sleep(0.16 if how != "stuck" else 0.25)
            if how == "slow":
                report_progress()
        if how == "killed":
            os.kill(os.getpid(), signal.SIGKILL)


def delay(module, name: str, how: str, step: str) -> None:
    function = getattr(module, name)
    setattr(module, name, lambda *args, **kwargs: dawdle(how, step) or function(*args, **kwargs))


def main(how: str, steps: list[str], flags: list[str]) -> None:
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4)))
    data = [(torch.full((4,), index / 8), index % 4) for index in range(8)]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    example = torch.utils.data.default_collate(data[:2])
    heturun.cut(model, example)  # imports what the first trace needs
    Path(f"ready{rank}").touch()
    while len(list(Path().glob("ready*"))) < size:  # on a busy machine, imports differ by more than the timeout
        time.sleep(0.01)
    for step in set(steps) & STEPS.keys():
        for module, name in STEPS[step][1] if STEPS[step][0] == rank else ():
            delay(module, name, how, step)
    if "cutting" in steps and rank == 0:
        dawdle(how, "cutting")
    options = {"batch_size": 4, "timeout": 600 if how == "killed" else TIMEOUT_S, "argv": flags}
    if "loop" in steps:
        with heturun.Pipeline(model, optimizer, **options) as pipe:
            for batch in pipe.batches(data):
                pipe.step(batch)
    else:
        heturun.fit(model, data, optimizer=optimizer, epochs=1, **options)
    print(f"rank {rank} has trained")


if __name__ == "__main__":
    split = sys.argv.index("--")
    main(sys.argv[1], sys.argv[2:split], sys.argv[split + 1 :])
