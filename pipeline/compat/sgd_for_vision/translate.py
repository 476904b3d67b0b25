"""Translate the scripts' flags to `Settings`: local SGD or gradient all-reduce over one-stage replicas."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from pipeline.compat.cifar_zoo.translate import DEFAULT_DIRECTORY, FILES, ZooJob, run_directory
from pipeline.compat.flag_table import check_flags, rename_options, settings_fields
from pipeline.compat.sgd_for_vision.flags import FLAGS
from pipeline.errors import UserError
from pipeline.settings import Settings

LOCAL_SGD_FIELDS = ("local_steps", "initial_steps", "initial_step_method")
LR_DECAY_EPOCHS = 30  # epochs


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
        raise UserError("--evaluate needs --resume DIR, or --pretrained to name the weights to test")
    if args["batch_size"] < processes:
        raise UserError(f"--batch-size {args['batch_size']}: {processes} processes share it; give as many or more")
    local = args["local_sgd"] and not args["evaluate"]
    folder = run_directory(resumed) if resumed else PurePath(DEFAULT_DIRECTORY)
    values = settings_fields(FLAGS, args)
    values |= {
        "model": f"{networks}:{'pretrained_' if args['pretrained'] else ''}{args['arch']}",
        "dataset": dataset,
        "data": args["data"],
        "batch_size": args["batch_size"] // processes,
        "workers": min(-(-args["workers"] // processes), max(0, cores - 1)),
        "seed": args["seed"] or 0,
        "lr_milestones": tuple(range(LR_DECAY_EPOCHS, max(args["epochs"], LR_DECAY_EPOCHS + 1), LR_DECAY_EPOCHS)),
        "checkpoint": None if args["evaluate"] else str(folder),
        "resume": None if resumed is None else str(resumed),
        "out": str(folder / "report"),
        "runs": str(folder / "tensorboard"),
        "local_sgd": local,
        "sync_buffers": local,  # evaluate with averaged BatchNorm statistics too
    }
    kept = {name: value for name, value in values.items() if local or name not in LOCAL_SGD_FIELDS}
    try:
        settings = Settings(pipeline="dp", lr_schedule="step", warmup_epochs=0.0, keep=1, **kept)
    except UserError as error:
        raise UserError(translate_error(str(error))) from None
    return ZooJob(settings, folder, tuple(check_flags(FLAGS, args)))


def translate_error(text: str) -> str:
    """Rewrite an error message to use the scripts' flag names."""
    return rename_options(FLAGS, text).replace("MASTER_PORT", "the port of --dist-url")


def resume_directory(given: str) -> PurePath:
    """Return the directory to resume from; the original checkpoint file names map to directories beside them.

    >>> [str(resume_directory(name)) for name in ("checkpoint.pth.tar", "a/model_best.pth.tar", "checkpoint")]
    ['checkpoint', 'a/checkpoint/best', 'checkpoint']
    """
    path = PurePath(given)
    return path.parent / DEFAULT_DIRECTORY / FILES[path.name] if path.name in FILES else path
