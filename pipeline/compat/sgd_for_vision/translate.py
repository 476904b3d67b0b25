"""Translate the scripts' flags to `Settings`: local SGD or gradient all-reduce over one-stage replicas."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import PurePath
from typing import Any

from pipeline.cli import OneLineParser
from pipeline.compat.cifar_zoo.translate import DEFAULT_DIRECTORY, FILES, ZooJob, run_directory
from pipeline.compat.flag_table import (
    FlagTable,
    add_flags,
    check_flags,
    compat_flag,
    default_values,
    rename_options,
    settings_fields,
    with_both_spellings,
)
from pipeline.errors import UserError
from pipeline.settings import Settings

METHODS = ("single_process", "multiple_processes")
_BACKEND = "ignored: nccl is used on GPUs and gloo on CPUs"


_BASE_FLAGS: FlagTable = {
    "arch": compat_flag("-a --arch", "resnet18", help="any of torchvision's models"),
    "pretrained": compat_flag("--pretrained", False, help="start from torchvision's pretrained weights"),
    "workers": compat_flag("-j --workers", 4, help="data loader processes, limited by the available cores"),
    "epochs": compat_flag("--epochs", 90, field="epochs"),
    "start_epoch": compat_flag("--start-epoch", 0, unsupported="not supported; use --resume, which restores the epoch"),
    "batch_size": compat_flag("-b --batch-size", 256, field="batch_size", help="global batch size"),
    "lr": compat_flag("--lr --learning-rate", 0.1, field="learning_rate", help="LR, divided by 10 every 30 epochs"),
    "momentum": compat_flag("--momentum", 0.9, field="momentum"),
    "weight_decay": compat_flag("--wd --weight-decay", 1e-4, field="weight_decay"),
    "print_freq": compat_flag("-p --print-freq", 10, field="disp_batches", help="batches between log lines"),
    "resume": compat_flag(
        "--resume", help="resume from the newest checkpoint in this directory, or from checkpoint.pth.tar"
    ),
    "evaluate": compat_flag("-e --evaluate", False, help="only evaluate the --resume or --pretrained weights"),
    "seed": compat_flag("--seed", kind=int, help="seed shared by all processes (default: 0)"),
    "local_sgd": compat_flag("--local-sgd", False, help="average the models periodically, not the gradients"),
    "local_steps": compat_flag("--local-steps", 8, field="local_steps", help="steps between model averaging rounds"),
    "initial_steps": compat_flag("--initial-steps", 0, field="initial_steps", help="steps before local SGD starts"),
    "initial_step_method": compat_flag(
        "--initial-step-method",
        METHODS[0],
        choices=METHODS,
        field="initial_step_method",
        help="synchronisation during --initial-steps: copy one process's model at the end, or average after every step",
    ),
    "multiprocessing_distributed": compat_flag(
        "--multiprocessing-distributed", False, help="start one process per GPU on every node"
    ),
    "nprocs": compat_flag("--nprocs", kind=int, help="processes per node (default: one per GPU, or 2 on CPUs)"),
    "world_size": compat_flag(
        "--world-size", -1, help="number of nodes with --multiprocessing-distributed, otherwise number of processes"
    ),
    "rank": compat_flag("--rank", -1, help="index of this node or process, from 0"),
    "gpu": compat_flag("--gpu", kind=int, help="use only the GPU with this index"),
    "dist_url": compat_flag("--dist-url", help="tcp://HOST:PORT of the rendezvous on the first node, or env://"),
    "dist_backend": compat_flag("--dist-backend", "nccl", choices=("nccl", "gloo", "mpi"), ignored=_BACKEND),
}
FLAGS: FlagTable = {name: with_both_spellings(flag) for name, flag in _BASE_FLAGS.items()}
CIFAR = "cifar.py"
CIFAR_FIXED_VALUES: Mapping[str, Any] = {  # values for which cifar.py has no flags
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


LOCAL_SGD_FIELDS = ("local_steps", "initial_steps", "initial_step_method")
LR_DECAY_EPOCHS = 30


# Table of the flags of imagenet.py (also called imtest.py) and of cifar.py, which has fewer flags and other defaults.
#
# --initial-steps and --initial_steps are the same flag, because the original README uses both spellings.


def parse(argv: Sequence[str], *, script: str) -> dict[str, Any]:
    """Return the value of every flag, plus the data directory as "data". A usage error exits with status 2."""
    table, fixed = (CIFAR_FLAGS, CIFAR_FIXED_VALUES) if script == CIFAR else (FLAGS, {})
    parser = OneLineParser(prog=script, description="Local SGD for vision, on heturun.", allow_abbrev=False)
    data_help = "cifar-10-batches-py, or its parent directory" if script == CIFAR else "directory with train/ and val/"
    parser.add_argument("data", metavar="DIR", help=data_help)
    add_flags(parser, table)
    return {**fixed, **default_values(table), **vars(parser.parse_args(list(argv)))}


def translate(
    args: Mapping[str, Any], *, processes: int, cores: int, networks: str, dataset: str = "imagenet"
) -> ZooJob:
    """Translate a parsed command line to a job.

    Args:
        processes: world size.
        cores: CPU cores per process.
        networks: path of the Python file that defines the networks.

    Raises:
        UserError: a flag has an unsupported value.
    """
    resumed = resume_directory(args["resume"]) if args["resume"] else None
    if args["evaluate"] and resumed is None and not args["pretrained"]:
        raise UserError("--evaluate needs --resume DIR or --pretrained to specify the weights to evaluate")
    if args["batch_size"] < processes:
        raise UserError(
            f"--batch-size {args['batch_size']}: too small for {processes} processes; use at least {processes}"
        )
    local = args["local_sgd"] and not args["evaluate"]
    directory = run_directory(resumed) if resumed else PurePath(DEFAULT_DIRECTORY)
    values = settings_fields(FLAGS, args)
    values |= {
        "model": f"{networks}:{'pretrained_' if args['pretrained'] else ''}{args['arch']}",
        "dataset": dataset,
        "data": args["data"],
        "batch_size": args["batch_size"] // processes,
        "workers": min(math.ceil(args["workers"] / processes), max(0, cores - 1)),
        "seed": args["seed"] or 0,
        "lr_milestones": tuple(range(LR_DECAY_EPOCHS, max(args["epochs"], LR_DECAY_EPOCHS + 1), LR_DECAY_EPOCHS)),
        "checkpoint": None if args["evaluate"] else str(directory),
        "resume": None if resumed is None else str(resumed),
        "out": str(directory / "report"),
        "runs": str(directory / "tensorboard"),
        "local_sgd": local,
        "sync_buffers": local,  # evaluate with averaged BatchNorm statistics too
    }
    applicable = {name: value for name, value in values.items() if local or name not in LOCAL_SGD_FIELDS}
    try:
        settings = Settings(pipeline="dp", lr_schedule="step", warmup_epochs=0.0, keep=1, **applicable)
    except UserError as error:
        raise UserError(translate_error(str(error))) from None
    return ZooJob(settings, directory, tuple(check_flags(FLAGS, args)))


def translate_error(text: str) -> str:
    """Rewrite an error message to use the scripts' flag names."""
    return rename_options(FLAGS, text).replace("MASTER_PORT", "the port of --dist-url")


def resume_directory(given: str) -> PurePath:
    """Return the directory to resume from; the original checkpoint file names map to directories next to them.

    >>> [str(resume_directory(name)) for name in ("checkpoint.pth.tar", "a/model_best.pth.tar", "checkpoint")]
    ['checkpoint', 'a/checkpoint/best', 'checkpoint']
    """
    path = PurePath(given)
    return path.parent / DEFAULT_DIRECTORY / FILES[path.name] if path.name in FILES else path
