"""The flags of cifar.py and of imagenet.py (or imtest.py) in one table; the first has fewer, and other defaults.

--initial-steps 100 and --initial_steps 100 are the same: its README writes both.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from pipeline.cli import OneLineParser
from pipeline.compat.flag_table import FlagTable, add_flags, compat_flag, default_values, with_both_spellings

METHODS = ("single_process", "multiple_processes")
_BACKEND = "no choice: nccl between GPUs, gloo between CPUs"


_SPELT_ONCE: FlagTable = {
    "arch": compat_flag("-a --arch", "resnet18", help="any of torchvision's models"),
    "pretrained": compat_flag("--pretrained", False, help="begin with torchvision's weights"),
    "workers": compat_flag("-j --workers", 4, help="processes that read, as far as there are cores for them"),
    "epochs": compat_flag("--epochs", 90, field="epochs"),
    "start_epoch": compat_flag("--start-epoch", 0, refused="--resume knows where to go on; leave it out"),
    "batch_size": compat_flag("-b --batch-size", 256, field="batch_size", help="samples of all processes together"),
    "lr": compat_flag("--lr --learning-rate", 0.1, field="learning_rate", help="divided by 10 every 30 epochs"),
    "momentum": compat_flag("--momentum", 0.9, field="momentum"),
    "weight_decay": compat_flag("--wd --weight-decay", 1e-4, field="weight_decay"),
    "print_freq": compat_flag("-p --print-freq", 10, field="disp_batches", help="batches between two lines"),
    "resume": compat_flag(
        "--resume", help="go on from the newest checkpoint in this folder, or from checkpoint.pth.tar"
    ),
    "evaluate": compat_flag("-e --evaluate", False, help="only test what --resume or --pretrained names"),
    "seed": compat_flag("--seed", kind=int, help="of all processes; 0 if not given"),
    "local_sgd": compat_flag("--local-sgd", False, help="average models now and then, and not all gradients"),
    "local_steps": compat_flag("--local-steps", 8, field="local_steps", help="steps between two averages"),
    "initial_steps": compat_flag("--initial-steps", 0, field="initial_steps", help="steps before that"),
    "initial_step_method": compat_flag(
        "--initial-step-method",
        METHODS[0],
        choices=METHODS,
        field="initial_step_method",
        help="these: take one process's model then, or average after each",
    ),
    "multiprocessing_distributed": compat_flag(
        "--multiprocessing-distributed", False, help="a process for every GPU of every node"
    ),
    "nprocs": compat_flag("--nprocs", kind=int, help="processes on each node: as many as GPUs, or 2 on CPUs"),
    "world_size": compat_flag("--world-size", -1, help="nodes; without --multiprocessing-distributed processes"),
    "rank": compat_flag("--rank", -1, help="which of them this is, from 0"),
    "gpu": compat_flag("--gpu", kind=int, help="the only GPU to use"),
    "dist_url": compat_flag("--dist-url", help="tcp://HOST:PORT of the first node, where all meet, or env://"),
    "dist_backend": compat_flag("--dist-backend", "nccl", choices=("nccl", "gloo", "mpi"), said=_BACKEND),
}
FLAGS: FlagTable = {name: with_both_spellings(flag) for name, flag in _SPELT_ONCE.items()}
CIFAR = "cifar.py"
CIFAR_FIXED_VALUES: Mapping[str, Any] = {  # in cifar.py, which has no such flags
    "arch": "small",
    "pretrained": False,
    "start_epoch": 0,
    "local_sgd": True,
    "multiprocessing_distributed": True,
    "gpu": None,
}
CIFAR_FLAGS: FlagTable = {
    name: replace(flag, default=16) if name == "local_steps" else flag
    for name, flag in FLAGS.items()
    if name not in CIFAR_FIXED_VALUES
}


def parse(argv: Sequence[str], *, script: str) -> dict[str, Any]:
    """The value of every flag, and of "data", the folder; a mistake prints one line and exits with status 2."""
    table, settled = (CIFAR_FLAGS, CIFAR_FIXED_VALUES) if script == CIFAR else (FLAGS, {})
    parser = OneLineParser(prog=script, description="Local SGD for vision, on heturun.", allow_abbrev=False)
    holds = "cifar-10-batches-py, or the folder that it is in" if script == CIFAR else "with train/ and val/ in it"
    parser.add_argument("data", metavar="DIR", help=holds)
    add_flags(parser, table)
    return {**settled, **default_values(table), **vars(parser.parse_args(list(argv)))}
