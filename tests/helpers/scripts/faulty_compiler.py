"""train_resnet.py with a compiler whose first compilation is slow, and that is faulty on one rank.

    SLOW_S      the duration of that compilation, on the ranks of SLOW_RANKS
    WRONG_RANK  its compiled code gives wrong results
    DYING_RANK  it dies after four updates, unless it has been restarted
    UPDATE_S    a pause after each update

After its third update, each rank says which code it runs.
"""

import os
import signal
import time
from itertools import count

import torch

import train_resnet
from pipeline.stage.stage import Stage

RANK = os.environ["RANK"]
stock_compile = torch.compile
stock_update = Stage.update
compilations = count()
updates = count(1)
calls = []


def backend(graph, inputs):
    if next(compilations) == 0 and RANK in os.environ.get("SLOW_RANKS", "").split():
        time.sleep(float(os.environ["SLOW_S"]))

    def run(*values):
        calls.append(1)
        first, *others = graph(*values)
        return first * 1.5 if os.environ.get("WRONG_RANK") == RANK else first, *others

    return run


def update(stage, learning_rate):
    stock_update(stage, learning_rate)
    number = next(updates)
    if number == 3:
        print(f"rank {RANK} runs {'compiled' if calls else 'eager'} code", flush=True)
    if number == 4 and os.environ.get("DYING_RANK") == RANK and os.environ.get("HETURUN_INCARNATION", "0") == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(float(os.environ.get("UPDATE_S", 0)))
    calls.clear()


if __name__ == "__main__":
    torch.compile = lambda block, **options: stock_compile(block, **options | {"backend": backend})
    Stage.update = update
    train_resnet.main()
