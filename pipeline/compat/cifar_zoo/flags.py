"""Table of the flags of the zoo's cifar.py, and the recipe that its README gives for each model.

A flag's value comes from the command line, else from the README's network shape, else from the default. With --recipe,
the rest of the README's command, such as epochs and weight decay, also overrides the defaults.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pipeline.cli import OneLineParser
from pipeline.compat.flag_table import FlagTable, ParsedArgs, add_flags, compat_flag, default_values

VGG = tuple(f"vgg{depth}{norm}" for depth in (11, 13, 16, 19) for norm in ("", "_bn"))
ARCHITECTURES = ("alexnet", "densenet", "preresnet", "resnet", "resnext", *VGG, "wrn")
DATA = ("cifar10", "cifar100")


_BACKEND = "ignored: nccl is used on GPUs and gloo on CPUs"
_LAUNCHER = "accepted for torch.distributed.launch; the rank is read from the environment"

FLAGS: FlagTable = {
    "arch": compat_flag("-a --arch", choices=ARCHITECTURES, help="the network"),
    "depth": compat_flag("--depth", kind=int, help="number of layers (default: as in the zoo's README)"),
    "block_name": compat_flag("--block-name", "BasicBlock", choices=("basicblock", "bottleneck"), kind=str.lower),
    "cardinality": compat_flag("--cardinality", 8, help="groups of a resnext"),
    "widen_factor": compat_flag("--widen-factor", 4, help="width of a resnext or wrn; a wrn defaults to 10"),
    "growth_rate": compat_flag("--growthRate", 12, help="channels that a layer of a densenet adds"),
    "compression_rate": compat_flag(
        "--compressionRate", 2, unsupported="only a compression rate of 2 is supported; give 2"
    ),
    "drop": compat_flag("--drop --dropout", 0.0, field="dropout", help="dropout rate of a wrn or densenet"),
    "memory_efficient": compat_flag(
        "--memory-efficient", False, field="memory_efficient", help="recompute a densenet's activations to save memory"
    ),
    "recipe": compat_flag("--recipe", False, help="default to the README's epochs, learning rates and batch size"),
    "dataset": compat_flag("-d --dataset", "cifar10", choices=DATA, field="dataset"),
    "dataset_dir": compat_flag(
        "--dataset_dir --dataset-dir", field="data", help="data directory (default: $DATASET_DIR, else ./cifar)"
    ),
    "workers": compat_flag("-j --workers", 4, help="data loader processes, limited by the available cores"),
    "epochs": compat_flag("--epochs", 300, field="epochs"),
    "start_epoch": compat_flag("--start-epoch", 0, unsupported="--resume restores the epoch; leave it out"),
    "train_batch": compat_flag("--train-batch", 256, field="batch_size", help="batch size per process"),
    "test_batch": compat_flag("--test-batch", 100, ignored="ignored: testing uses --train-batch, with the same result"),
    "lr": compat_flag("--lr --learning-rate", 0.1, field="learning_rate"),
    "schedule": compat_flag(
        "--schedule",
        (150, 225),
        kind=int,
        multiple=True,
        field="lr_milestones",
        help="epochs at which the learning rate decays",
    ),
    "gamma": compat_flag("--gamma", 0.1, field="lr_factor", help="learning-rate decay factor"),
    "momentum": compat_flag("--momentum", 0.9, field="momentum"),
    "weight_decay": compat_flag("--weight-decay --wd", 5e-4, field="weight_decay"),
    "manual_seed": compat_flag("--manualSeed", 0, field="seed", help="seed shared by all processes"),
    "checkpoint": compat_flag("-c --checkpoint", field="checkpoint", help="output directory (default: checkpoint)"),
    "resume": compat_flag("--resume", field="resume", help="resume from the newest checkpoint in this directory"),
    "evaluate": compat_flag("-e --evaluate", False, help="only test the checkpoint that --resume names"),
    "dist_backend": compat_flag("--dist-backend", "nccl", choices=("nccl", "gloo", "mpi"), ignored=_BACKEND),
    "local_rank": compat_flag("--local_rank --local-rank", 0, help=_LAUNCHER),
}

_EARLY: Mapping[str, Any] = {"epochs": 164, "schedule": (81, 122)}
_DEEP: Mapping[str, Any] = {"depth": 110, "weight_decay": 1e-4, **_EARLY}
_LATE: Mapping[str, Any] = {"epochs": 300, "schedule": (150, 225)}
SHAPE = ("depth", "cardinality", "widen_factor", "growth_rate")
RECIPES: Mapping[str, Mapping[str, Any]] = {  # from the README; flags that it omits keep their defaults
    "alexnet": _EARLY,
    **dict.fromkeys(VGG, _EARLY),
    "resnet": _DEEP,
    "preresnet": _DEEP,
    "resnext": {"depth": 29, "cardinality": 8, "widen_factor": 4, **_LATE},
    "wrn": {"depth": 28, "widen_factor": 10, "drop": 0.3, "epochs": 200, "schedule": (60, 120, 160), "gamma": 0.2},
    "densenet": {"depth": 100, "growth_rate": 12, "train_batch": 64, "weight_decay": 1e-4, **_LATE},
}


def parse(argv: Sequence[str], *, script: str = "cifar.py") -> ParsedArgs:
    """Parse a command line. A usage error prints one line and exits with status 2."""
    parser = make_parser(script)
    given = vars(parser.parse_args(list(argv)))
    if "arch" not in given:
        parser.error(f"no network given; give -a with one of {', '.join(ARCHITECTURES)}")
    recipe = RECIPES[given["arch"]]
    known = {name: value for name, value in recipe.items() if name in SHAPE or given.get("recipe")}
    return ParsedArgs({**default_values(FLAGS), **known, **given}, frozenset(given))


def make_parser(script: str) -> OneLineParser:
    """Build the argument parser from the flag table."""
    parser = OneLineParser(prog=script, description="The CIFAR zoo, on heturun.", allow_abbrev=False)
    add_flags(parser, FLAGS)
    return parser
