"""Translate the CIFAR zoo's flags to `Settings`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import PurePath
from typing import Any, NamedTuple

from pipeline.compat.cifar_zoo.flags import FLAGS
from pipeline.compat.flag_table import ParsedArgs, check_flags, rename_options, settings_fields
from pipeline.errors import UserError
from pipeline.models.registry import find_model
from pipeline.settings import Settings

DEFAULT_DATA, DEFAULT_DIRECTORY = "cifar", "checkpoint"
BEST = "best"
RESNEXT_WIDTH = 64  # channels of each group, at the default --widen-factor
DEPTHS: Mapping[str, str] = {
    "resnet": "6n + 2, or 9n + 2 with --block-name bottleneck; give e.g. 20, 56, 110, 1202",
    "preresnet": "6n + 2, or 9n + 2 with --block-name bottleneck; give e.g. 20, 56, 110",
    "resnext": "9n + 2; give e.g. 29",
    "wrn": "6n + 4; give e.g. 16, 28, 40",
    "densenet": "6n + 4; give e.g. 100, 190",
}
FILES: Mapping[str, str] = {"checkpoint.pth.tar": "", "model_best.pth.tar": BEST}  # bearpaw's file -> our subdirectory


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
        raise UserError("--evaluate needs --resume DIR to name the weights to test")
    remarks = check_flags(FLAGS, args.values)
    folder = PurePath(args["checkpoint"] or (run_directory(resumed) if resumed else DEFAULT_DIRECTORY))
    values: dict[str, Any] = settings_fields(FLAGS, args.values) | {
        "model": model_of(args),
        "data": args["dataset_dir"] or data or DEFAULT_DATA,
        "lr_milestones": tuple(sorted(set(args["schedule"]))),
        "workers": min(args["workers"], max(0, cores - 1)),
        "checkpoint": None if args["evaluate"] else str(folder),
        "resume": None if resumed is None else str(resumed),
        "out": str(folder / "report"),
        "runs": str(folder / "tensorboard"),
    }
    try:
        settings = Settings(pipeline="dp", lr_schedule="step", warmup_epochs=0.0, keep=1, **values)
    except UserError as error:
        raise UserError(translate_error(str(error))) from None
    return ZooJob(settings, folder, tuple(remarks))


def fit_batch_size(job: ZooJob, *, samples: int, processes: int, called: str = "--train-batch") -> ZooJob:
    """Reduce the batch size to a process's share of the data, if that share is less than one batch.

    Args:
        called: how the warning refers to the per-process batch size.
    """
    part, batch = max(1, samples // processes), job.settings.batch_size
    if part >= batch:
        return job
    remark = f"{called} {batch}: reduced to {part}, a process's share of {samples} samples"
    return job._replace(settings=replace(job.settings, batch_size=part), remarks=(*job.remarks, remark))


def model_of(args: ParsedArgs) -> str:
    """Return heturun's name for the requested network.

    >>> from pipeline.compat.cifar_zoo.flags import parse
    >>> [model_of(parse(["-a", name])) for name in ("vgg16", "preresnet", "wrn", "resnext")]
    ['vgg16', 'preresnet110', 'wrn-28-10', 'resnext-29-8x64']
    """
    arch: str = args["arch"]
    depth, widening = args["depth"], args["widen_factor"]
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
        raise UserError(f"--widen-factor {widening}: only resnext widths of 256, 512 and 1024 are supported; give 4")
    found = find_model(name)
    # heturun's resnet50 is the ImageNet architecture; so is resnet34, whose depth is not 6n + 2 anyway.
    is_imagenet = arch == "resnet" and found is not None and not found.depths
    if found is None or (is_imagenet and depth % 6 != 2):
        raise UserError(f"--depth {depth}: expected a valid {arch} depth, {DEPTHS[arch]}")
    if is_imagenet:
        raise UserError(
            f"--depth {depth}: {name} names the ImageNet architecture in heturun; give {depth - 6} or {depth + 6}"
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
