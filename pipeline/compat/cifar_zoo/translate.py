"""Translate the CIFAR zoo's flags to `Settings`."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import PurePath
from typing import Any, NamedTuple

from pipeline.cli import OneLineParser
from pipeline.compat.flag_table import (
    FlagTable,
    ParsedArgs,
    add_flags,
    check_flags,
    compat_flag,
    default_values,
    rename_options,
    settings_fields,
)
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.zoo.registry import find_model

VGG = tuple(f"vgg{depth}{norm}" for depth in (11, 13, 16, 19) for norm in ("", "_bn"))
ARCHITECTURES = ("alexnet", "densenet", "preresnet", "resnet", "resnext", *VGG, "wrn")
DATA = ("cifar10", "cifar100")


_BACKEND = "ignored: nccl is used on GPUs and gloo on CPUs"
_LAUNCHER = "accepted for torch.distributed.launch; the rank is read from the environment"

FLAGS: FlagTable = {
    "arch": compat_flag("-a --arch", choices=ARCHITECTURES, help="the network"),
    "depth": compat_flag("--depth", kind=int, help="number of layers (default: depends on --arch)"),
    "block_name": compat_flag("--block-name", "BasicBlock", choices=("basicblock", "bottleneck"), kind=str.lower),
    "cardinality": compat_flag("--cardinality", 8, help="number of groups in a resnext"),
    "widen_factor": compat_flag("--widen-factor", 4, help="width of a resnext or wrn; a wrn defaults to 10"),
    "growth_rate": compat_flag("--growthRate", 12, help="channels added by each densenet layer"),
    "compression_rate": compat_flag(
        "--compressionRate", 2, unsupported="only a compression rate of 2 is supported; use 2"
    ),
    "drop": compat_flag("--drop --dropout", 0.0, field="dropout", help="dropout rate of a wrn or densenet"),
    "memory_efficient": compat_flag(
        "--memory-efficient", False, field="memory_efficient", help="recompute a densenet's activations to save memory"
    ),
    "recipe": compat_flag("--recipe", False, help="use the published hyperparameters for --arch as defaults"),
    "dataset": compat_flag("-d --dataset", "cifar10", choices=DATA, field="dataset"),
    "dataset_dir": compat_flag(
        "--dataset_dir --dataset-dir", field="data", help="data directory (default: $DATASET_DIR, else ./cifar)"
    ),
    "workers": compat_flag("-j --workers", 4, help="data loader processes, limited by the available cores"),
    "epochs": compat_flag("--epochs", 300, field="epochs"),
    "start_epoch": compat_flag("--start-epoch", 0, unsupported="not supported; use --resume, which restores the epoch"),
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
    "evaluate": compat_flag("-e --evaluate", False, help="only evaluate the checkpoint given by --resume"),
    "dist_backend": compat_flag("--dist-backend", "nccl", choices=("nccl", "gloo", "mpi"), ignored=_BACKEND),
    "local_rank": compat_flag("--local_rank --local-rank", 0, help=_LAUNCHER),
}

_EARLY: Mapping[str, Any] = {"epochs": 164, "schedule": (81, 122)}
_DEEP: Mapping[str, Any] = {"depth": 110, "weight_decay": 1e-4, **_EARLY}
_LATE: Mapping[str, Any] = {"epochs": 300, "schedule": (150, 225)}
SHAPE = ("depth", "cardinality", "widen_factor", "growth_rate")
RECIPES: Mapping[str, Mapping[str, Any]] = {  # recipes of the README; omitted flags keep their defaults
    "alexnet": _EARLY,
    **dict.fromkeys(VGG, _EARLY),
    "resnet": _DEEP,
    "preresnet": _DEEP,
    "resnext": {"depth": 29, "cardinality": 8, "widen_factor": 4, **_LATE},
    "wrn": {"depth": 28, "widen_factor": 10, "drop": 0.3, "epochs": 200, "schedule": (60, 120, 160), "gamma": 0.2},
    "densenet": {"depth": 100, "growth_rate": 12, "train_batch": 64, "weight_decay": 1e-4, **_LATE},
}


DEFAULT_DATA = "cifar"
DEFAULT_DIRECTORY = "checkpoint"
BEST = "best"
RESNEXT_WIDTH = 64  # channels of each group, at the default --widen-factor
DEPTHS: Mapping[str, str] = {
    "resnet": "6n + 2, or 9n + 2 with --block-name bottleneck; try 20, 56, 110, 1202",
    "preresnet": "6n + 2, or 9n + 2 with --block-name bottleneck; try 20, 56, 110",
    "resnext": "9n + 2; try 29",
    "wrn": "6n + 4; try 16, 28, 40",
    "densenet": "6n + 4; try 100, 190",
}
FILES: Mapping[str, str] = {"checkpoint.pth.tar": "", "model_best.pth.tar": BEST}  # bearpaw's file -> our subdirectory


# Table of the flags of the zoo's cifar.py, and the recipe that its README gives for each model.
#
# A flag's value comes from the command line, else from the README's network shape, else from the default. With
# --recipe, the rest of the README's command, such as epochs and weight decay, also overrides the defaults.


def parse(argv: Sequence[str], *, script: str = "cifar.py") -> ParsedArgs:
    """Parse a command line. A usage error prints one line and exits with status 2."""
    parser = make_parser(script)
    explicit = vars(parser.parse_args(list(argv)))
    if "arch" not in explicit:
        parser.error(f"no network given; pass -a with one of {', '.join(ARCHITECTURES)}")
    recipe = RECIPES[explicit["arch"]]
    known = {name: value for name, value in recipe.items() if name in SHAPE or explicit.get("recipe")}
    return ParsedArgs({**default_values(FLAGS), **known, **explicit}, frozenset(explicit))


def make_parser(script: str) -> OneLineParser:
    """Build the argument parser from the flag table."""
    parser = OneLineParser(prog=script, description="Train a CIFAR classifier with heturun.", allow_abbrev=False)
    add_flags(parser, FLAGS)
    return parser


class ZooJob(NamedTuple):
    """A run in heturun's terms: its settings, its output directory, and warnings about ignored or adjusted flags."""

    settings: Settings
    folder: PurePath
    remarks: tuple[str, ...]


def translate(args: ParsedArgs, *, cores: int, data: str | None = None) -> ZooJob:
    """Translate a parsed command line to a job.

    Args:
        cores: CPU cores per process.
        data: the data directory to use if --dataset_dir is not given.

    Raises:
        UserError: a flag has an unsupported value; the message uses the zoo's flag names.
    """
    resumed = None if not args["resume"] else resume_directory(args["resume"])
    if args["evaluate"] and resumed is None:
        raise UserError("--evaluate needs --resume DIR to specify the weights to evaluate")
    remarks = check_flags(FLAGS, args.values)
    directory = PurePath(args["checkpoint"] or (run_directory(resumed) if resumed else DEFAULT_DIRECTORY))
    values: dict[str, Any] = settings_fields(FLAGS, args.values) | {
        "model": model_of(args),
        "data": args["dataset_dir"] or data or DEFAULT_DATA,
        "lr_milestones": tuple(sorted(set(args["schedule"]))),
        "workers": min(args["workers"], max(0, cores - 1)),
        "checkpoint": None if args["evaluate"] else str(directory),
        "resume": None if resumed is None else str(resumed),
        "out": str(directory / "report"),
        "runs": str(directory / "tensorboard"),
    }
    try:
        settings = Settings(pipeline="dp", lr_schedule="step", warmup_epochs=0.0, keep=1, **values)
    except UserError as error:
        raise UserError(translate_error(str(error))) from None
    return ZooJob(settings, directory, tuple(remarks))


def fit_batch_size(job: ZooJob, *, samples: int, processes: int, called: str = "--train-batch") -> ZooJob:
    """Reduce the batch size to a process's share of the data, if that share is less than one batch.

    Args:
        called: how the warning refers to the per-process batch size.
    """
    part = max(1, samples // processes)
    batch = job.settings.batch_size
    if part >= batch:
        return job
    remark = f"{called} {batch}: reduced to {part}, a process's share of {samples} samples"
    return job._replace(settings=replace(job.settings, batch_size=part), remarks=(*job.remarks, remark))


def model_of(args: ParsedArgs) -> str:
    """Return heturun's name for the requested network.

    >>> from pipeline.compat.cifar_zoo.translate import parse
    >>> [model_of(parse(["-a", name])) for name in ("vgg16", "preresnet", "wrn", "resnext")]
    ['vgg16', 'preresnet110', 'wrn-28-10', 'resnext-29-8x64']
    """
    arch: str = args["arch"]
    depth = args["depth"]
    widening = args["widen_factor"]
    block = "-bottleneck" if args["block_name"].lower() == "bottleneck" else ""
    names = {
        "resnet": f"resnet{depth}{block}",
        "preresnet": f"preresnet{depth}{block}",
        "resnext": f"resnext-{depth}-{args['cardinality']}x{RESNEXT_WIDTH}",
        "wrn": f"wrn-{depth}-{widening}",
        "densenet": f"densenet-bc-{depth}-{args['growth_rate']}",
    }
    name = names.get(arch, arch)
    if arch == "resnext" and widening != FLAGS["widen_factor"].default:
        raise UserError(f"--widen-factor {widening}: not supported for resnext; use 4")
    registered = find_model(name)
    # heturun's resnet50 is the ImageNet architecture; so is resnet34, whose depth is not 6n + 2 anyway.
    is_imagenet = arch == "resnet" and registered is not None and not registered.depths
    if registered is None or (is_imagenet and depth % 6 != 2):
        raise UserError(f"--depth {depth}: the depth of a {arch} must be {DEPTHS[arch]}")
    if is_imagenet:
        raise UserError(
            f"--depth {depth}: heturun's {name} is the ImageNet model, not a CIFAR one; use {depth - 6} or {depth + 6}"
        )
    return name


def translate_error(text: str) -> str:
    """Rewrite an error message to use the zoo's flag names.

    >>> translate_error("--batch-size 0: expected 1 or more")
    '--train-batch 0: expected 1 or more'
    """
    return rename_options(FLAGS, text)


def resume_directory(given: str) -> PurePath:
    """Return the directory to resume from; bearpaw's checkpoint file names map to the corresponding directories.

    >>> [str(resume_directory(f"checkpoint{name}")) for name in ("", "/checkpoint.pth.tar", "/model_best.pth.tar")]
    ['checkpoint', 'checkpoint', 'checkpoint/best']
    """
    path = PurePath(given)
    return path.parent / FILES[path.name] if path.name in FILES else path


def run_directory(resumed: PurePath) -> PurePath:
    """Return the run directory that contains a checkpoint or a checkpoint directory.

    >>> str(run_directory(PurePath("mine/best/step-00000100")))
    'mine'
    """
    inside = resumed.name == BEST or resumed.name.startswith("step-")
    return run_directory(resumed.parent) if inside else resumed
