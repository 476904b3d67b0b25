"""Translate ChocoSGD's flags to options of heturun and of train_resnet.py (train_bert.py for text).

    args ── check_flags ── _model + _length + lr_argv + sync_argv ... ──► ChocoJob

Each function translates one group of related flags. Flags that map directly to a setting are declared in `flags.py`.
"""

from collections.abc import Iterator
from pathlib import PurePath
from typing import NamedTuple

from pipeline.compat.chocosgd.architectures import NETWORKS, find_architecture, find_dataset, is_text, model_argv
from pipeline.compat.chocosgd.flags import FLAGS, format_value
from pipeline.compat.chocosgd.lr_options import (
    CONVEX,
    ONE_CYCLE,
    PIECEWISE_SCHEMES,
    lr_argv,
    neighbourhood_warnings,
    on_plateau,
)
from pipeline.compat.chocosgd.sync_options import (
    ADAM,
    adam_argv,
    epoch_based_argv,
    sync_argv,
    sync_flag_effects,
    synchroniser_of,
    votes,
)
from pipeline.compat.flag_table import ParsedArgs, check_flags
from pipeline.core.options.flags import option
from pipeline.errors import UserError
from pipeline.loading.non_iid import parse_data_partition
from pipeline.loading.sampler import TrainSampler

KEEP_ALL = 1_000_000  # a --keep that retains every checkpoint
PIECEWISE_FLAGS = ("lr_fields", "lr_scale_indicators", *ONE_CYCLE, *CONVEX)


class ChocoJob(NamedTuple):
    """A ChocoSGD run in heturun's terms.

    Attributes:
        folder: the output directory.
        options: arguments for the training script.
        launching: arguments for heturun.
        remarks: warnings about flags that are ignored or adjusted.
        batch_size: batch size per worker.
        iterations: batches per worker and epoch.
    """

    folder: PurePath
    options: tuple[str, ...]
    launching: tuple[str, ...]
    remarks: tuple[str, ...]
    batch_size: int
    iterations: int


def translate(args: ParsedArgs, *, samples: int, started: str, cores: int, gpus: int, far: bool = False) -> ChocoJob:
    """Translate a parsed command line to a job.

    Args:
        samples: size of the training set.
        started: names the run unless --timestamp is given.
        cores: CPU cores of this machine.
        gpus: GPUs of this machine.
        far: whether any worker runs on another host.

    Raises:
        UserError: a flag has an unsupported value.
    """
    argv = static_argv(args)
    directory = run_directory(args, started=started)
    loader_workers = min(args["num_workers"], max(0, cores // processes(args)))
    warnings = check_flags(FLAGS, args.values) + list(_without_effect(args)) + list(neighbourhood_warnings(args))
    batch = min(args["batch_size"], max(1, samples // args["n_mpi_process"]))
    if batch < args["batch_size"]:
        warnings.append(
            f"--batch_size {args['batch_size']}: reduced to {batch}; the data set has only {samples} samples"
        )
    if loader_workers < args["num_workers"]:
        warnings.append(
            f"--num_workers {args['num_workers']}: "
            f"using {loader_workers} for each of {processes(args)} processes, which share {cores} cores"
        )
    device_batch = max(1, batch // args["n_sub_process"])
    batch = device_batch * args["n_sub_process"]
    iterations = TrainSampler(size=samples, batch_size=batch, pipelines=args["n_mpi_process"]).batches_per_epoch
    argv += [
        "--batch-size",
        str(device_batch),
        "--workers",
        str(loader_workers),
        *epoch_based_argv(args, iterations=iterations),
    ]
    return ChocoJob(
        directory,
        (*argv, *_outputs(args, directory)),
        tuple(_launcher_argv(args, far=far, crowded=not far and not gpus and processes(args) > cores)),
        tuple(warnings),
        batch_size=batch,
        iterations=iterations,
    )


def static_argv(args: ParsedArgs) -> list[str]:
    """Return the options that depend on neither the data nor the machine; raise `UserError` as `translate` does."""
    check_flags(FLAGS, args.values)
    parts = (_direct_flags, _model, _length, lr_argv, adam_argv, _clip, sync_argv, _checkpointing)
    return [argument for part in parts for argument in part(args)]


def processes(args: ParsedArgs) -> int:
    """Return the total number of processes: each ChocoSGD worker has --n_sub_process of them, which split its batch.

    Raises:
        UserError: the batch cannot be split evenly.
    """
    sub_processes = args["n_sub_process"]
    batch = args["batch_size"]
    if sub_processes < 1:
        raise UserError(f"--n_sub_process {sub_processes}: expected 1 or more; set it to 1")
    if batch % sub_processes:
        raise UserError(
            f"--n_sub_process {sub_processes}: --batch_size {batch} cannot be split evenly among the sub-processes; "
            f"use a batch size divisible by {sub_processes}"
        )
    return int(args["n_mpi_process"] * sub_processes)


def run_directory(args: ParsedArgs, *, started: str) -> PurePath:
    """Return checkpoint/DATA/ARCH/EXPERIMENT/TIME, as in ChocoSGD."""
    parts = (args["data"], args["arch"], args["experiment"] or "", args["timestamp"] or started)
    return PurePath(args["checkpoint"], *parts)


def _direct_flags(args: ParsedArgs) -> Iterator[str]:
    for name, flag in FLAGS.items():
        value = args[name]
        if flag.field in ("momentum", "nesterov") and (votes(args) or args["optimizer"] == ADAM):
            continue
        if flag.field and value is not False:
            yield option(flag.field)
            if value is not True:
                yield format_value(value)


def _model(args: ParsedArgs) -> Iterator[str]:
    yield from (*model_argv(args), "--pipeline", "dp", "--no-decay-norm-bias")
    if is_text(args):
        yield from _language_model(args)
        return
    yield from ("--top-k", "5")
    partition = _partition(args["partition_data"] or "random")
    if partition == "random" and args["partition_data"] and not args["reshuffle_per_epoch"]:
        partition = "fixed"
    yield from ("--partition-data", partition)


def _language_model(args: ParsedArgs) -> Iterator[str]:
    """Yield the options of the language model, whose text is always partitioned among the workers."""
    if args["n_sub_process"] != 1:
        raise UserError(f"--n_sub_process {args['n_sub_process']}: not supported for language models; set it to 1")
    if args["optimizer"] != ADAM:
        yield from ("--optimizer", "sgd")
    yield from ("--sequence-length", str(args["rnn_bptt_len"]))
    if not args["rnn_tie_weights"]:
        yield "--untied"


def _partition(given: str) -> str:
    try:
        parse_data_partition(given)
    except UserError:
        raise UserError(f"--partition_data {given}: expected random, sorted or dirichlet:ALPHA; use random") from None
    return given


def _length(args: ParsedArgs) -> Iterator[str]:
    """Yield the length of the run. --num_iterations counts the iterations of all workers together."""
    if args["stop_criteria"] == "epoch":
        yield from ("--epochs", str(args["num_epochs"]))
    elif args["stop_criteria"] == "iteration":
        steps = str(max(1, args["num_iterations"] // args["n_mpi_process"]))
        yield from ("--epochs", steps, "--max-steps", steps)
    else:
        raise UserError(f"--stop_criteria {args['stop_criteria']}: unknown criterion; use epoch or iteration")


def _clip(args: ParsedArgs) -> Iterator[str]:
    """Yield the gradient clipping options. DGC clips each worker's local gradient before sparsifying it."""
    if is_text(args):
        max_norm = args["rnn_clip"]
    elif args["clip_grad"]:
        max_norm = args["clip_grad_val"]
    else:
        max_norm = 0
    if max_norm is None:
        raise UserError("--clip_grad True: also needs a maximum norm; pass, for example, --clip_grad_val 1")
    if max_norm:
        global_norm = args["n_mpi_process"] == 1 or synchroniser_of(args) != "dgc"
        yield from ("--clip-grad-norm" if global_norm else "--clip-local-norm", format_value(max_norm))


def _checkpointing(args: ParsedArgs) -> Iterator[str]:
    """Yield the options for the run's name, checkpoint retention, resuming and evaluation."""
    owners = [args[name] for name in ("user", "project", "experiment") if name in args.given]
    if owners:
        yield from ("--name", "-".join(owners))
    if args["save_all_models"] or args["save_some_models"]:
        yield from ("--keep", str(KEEP_ALL))
    if args["resume"] is not None:
        yield from ("--resume", str(PurePath(args["resume"], "checkpoints")))
    if args["evaluate"]:
        yield "--evaluate"


def _outputs(args: ParsedArgs, directory: PurePath) -> Iterator[str]:
    if not args["train_fast"]:
        yield from ("--checkpoint", str(directory / "checkpoints"))
    yield from ("--out", str(directory / "report"), "--runs", str(directory / "tensorboard"))
    yield from ("--metrics", str(directory / "metrics.jsonl"), "--disp-batches", "1")


def _launcher_argv(args: ParsedArgs, *, far: bool, crowded: bool) -> Iterator[str]:
    """Yield heturun's own options. If workers outnumber the cores (`crowded`), they run as threads of one process."""
    backends = {"mpi": "auto", "nccl": "auto", "gloo": "ssh" if far else "local"}
    if args["backend"] not in backends:
        raise UserError(f"--backend {args['backend']}: unknown backend; choose from {', '.join(backends)}")
    yield from ("--launcher", args["launcher"] or ("threads" if crowded else backends[args["backend"]]))
    for name in (args["mpi_env"] or "").replace("-x ", " ").split():
        yield from ("--env", name)


def _decays(args: ParsedArgs) -> bool:
    return bool(args["lr_change_epochs"] or args["lr_milestones"] or args["lr_scheduler"] == "ExponentialLR")


def _without_effect(args: ParsedArgs) -> Iterator[str]:
    """Yield warnings about flags that other flags disable, one line per reason."""
    reasons: dict[str, list[str]] = {}
    scheme = args["lr_schedule_scheme"]
    not_piecewise = scheme not in PIECEWISE_SCHEMES  # a piecewise scheme overrides scaling, warm-up and decay
    effects: tuple[tuple[str, bool, str], ...] = (
        *sync_flag_effects(args),
        ("use_lmdb_data", bool(find_dataset(args).in_lmdb), f"--data {args['data']}"),
        ("num_epochs", args["stop_criteria"] == "epoch", "--stop_criteria iteration"),
        ("num_iterations", args["stop_criteria"] == "iteration", "--stop_criteria epoch"),
        ("clip_grad_val", args["clip_grad"], "--clip_grad False"),
        ("clip_grad", not is_text(args), "--arch rnn_lm, which uses --rnn_clip instead"),
        ("partition_data", not is_text(args), "--arch rnn_lm, whose text is always partitioned contiguously"),
        (
            "reshuffle_per_epoch",
            bool(args["partition_data"]),
            "no --partition_data: every worker samples from all data",
        ),
        ("checkpoint_index", args["resume"] is not None, "no --resume"),
        ("lr_scaleup", not_piecewise, f"--lr_schedule_scheme {scheme}"),
        ("lr_warmup", not_piecewise, f"--lr_schedule_scheme {scheme}"),
        ("lr_scaleup_type", args["lr_scaleup"], "--lr_scaleup False"),
        ("lr_scaleup_factor", args["lr_scaleup"] and args["lr_scaleup_type"] == "linear", "this --lr_scaleup"),
        ("lr_warmup_epochs", args["lr_warmup"], "--lr_warmup False"),
        ("lr_scaleup_init_lr", args["lr_warmup"], "--lr_warmup False"),
        ("lr_warmup_epochs_upper_bound", args["lr_warmup"], "--lr_warmup False"),
        ("lr_decay", not_piecewise and (_decays(args) or on_plateau(args)), "no learning-rate milestones"),
        ("lr_patience", not_piecewise and on_plateau(args), "a schedule other than reduce-on-plateau"),
        *((flag, flag in PIECEWISE_SCHEMES.get(scheme, ()), "this --lr_schedule_scheme") for flag in PIECEWISE_FLAGS),
        ("display_tracked_time", args["track_time"], "--track_time False"),
    )
    architecture_flags = {flag for network in NETWORKS.values() for flag in network.flags}
    architecture_effects = (
        (flag, flag in find_architecture(args).flags, f"--arch {args['arch']}") for flag in sorted(architecture_flags)
    )
    for flag, works, because in (*effects, *architecture_effects):
        if flag in args.given and (args[flag] or FLAGS[flag].default) and not works:
            reasons.setdefault(f"no effect with {because}", []).append(flag)
    if is_text(args) and args["rnn_use_pretrained_emb"]:
        yield "--rnn_use_pretrained_emb True: ignored: GloVe is not supported, so embeddings are initialised randomly"
    for reason, flags in reasons.items():
        yield f"{', '.join(f'--{flag}' for flag in flags)}: {reason}"
