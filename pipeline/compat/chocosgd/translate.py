"""What ChocoSGD's flags ask for, in the options of train_resnet.py, or train_bert.py for text, and of heturun.

    asked ── check_flags ── words of _model + _length + lr_argv + sync_argv ... ──► ChocoJob

Every function reads the flags that decide something together; those that stand alone have their field in `flags.py`.
"""

from __future__ import annotations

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
from pipeline.data.non_iid import parse_data_partition
from pipeline.data.sampler import TrainSampler
from pipeline.errors import UserError

ALL = 1_000_000  # checkpoints
PIECEWISE_FLAGS = ("lr_fields", "lr_scale_indicators", *ONE_CYCLE, *CONVEX)


class ChocoJob(NamedTuple):
    """A run in our words.

    Attributes:
        folder: of all that it leaves behind. options: of the script. launching: of heturun.
        remarks: lines about flags that change nothing, or do something else than their name says.
        batch_size, iterations: of a worker, and how many of these are an epoch.
    """

    folder: PurePath
    options: tuple[str, ...]
    launching: tuple[str, ...]
    remarks: tuple[str, ...]
    batch_size: int
    iterations: int


def translate(args: ParsedArgs, *, samples: int, started: str, cores: int, gpus: int, far: bool = False) -> ChocoJob:
    """The job that a command line asks for.

    Args:
        samples: to train on.
        started: names the run unless --timestamp does.
        cores, gpus: of this machine. far: whether some worker runs on another one.

    Raises:
        UserError: a value that asks for what is not done here: what was given, what is expected, what to do.
    """
    words, folder = static_argv(args), run_directory(args, started=started)
    readers = min(args["num_workers"], max(0, cores // processes(args)))
    said = check_flags(FLAGS, args.values) + list(_without_effect(args)) + list(neighbourhood_warnings(args))
    batch = min(args["batch_size"], max(1, samples // args["n_mpi_process"]))
    if batch < args["batch_size"]:
        said.append(f"--batch_size {args['batch_size']}: a worker's part of {samples} samples is {batch}")
    if readers < args["num_workers"]:
        said.append(
            f"--num_workers {args['num_workers']}: {readers} for each of {processes(args)} processes, which share "
            f"{cores} cores"
        )
    each = max(1, batch // args["n_sub_process"])
    batch = each * args["n_sub_process"]
    iterations = TrainSampler(size=samples, batch_size=batch, pipelines=args["n_mpi_process"]).batches_per_epoch
    words += ["--batch-size", str(each), "--workers", str(readers), *epoch_based_argv(args, iterations=iterations)]
    return ChocoJob(
        folder,
        (*words, *_left(args, folder)),
        tuple(_launching(args, far=far, crowded=not far and not gpus and processes(args) > cores)),
        tuple(said),
        batch_size=batch,
        iterations=iterations,
    )


def static_argv(args: ParsedArgs) -> list[str]:
    """Those that depend on neither the data nor the machine; raises as `translate`."""
    check_flags(FLAGS, args.values)
    parts = (_alone, _model, _length, lr_argv, adam_argv, _clip, sync_argv, _kept)
    return [word for part in parts for word in part(args)]


def processes(args: ParsedArgs) -> int:
    """All that compute: each worker of theirs has --n_sub_process, who share its batch.

    Raises:
        UserError: there is no whole number of samples for each.
    """
    each, batch = args["n_sub_process"], args["batch_size"]
    if each < 1:
        raise UserError(f"--n_sub_process {each}: expected 1 or more; give 1")
    if batch % each:
        raise UserError(f"--n_sub_process {each}: they share --batch_size {batch}; give it a multiple of {each}")
    return int(args["n_mpi_process"] * each)


def run_directory(args: ParsedArgs, *, started: str) -> PurePath:
    """checkpoint/DATA/ARCH/EXPERIMENT/TIME, as theirs."""
    parts = (args["data"], args["arch"], args["experiment"] or "", args["timestamp"] or started)
    return PurePath(args["checkpoint"], *parts)


def _alone(args: ParsedArgs) -> Iterator[str]:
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
        yield from _reading(args)
        return
    yield from ("--top-k", "5")
    partition = _partition(args["partition_data"] or "random")
    if partition == "random" and args["partition_data"] and not args["reshuffle_per_epoch"]:
        partition = "fixed"
    yield from ("--partition-data", partition)


def _reading(args: ParsedArgs) -> Iterator[str]:
    """Of the language model; each worker has its part of the text anyway."""
    if args["n_sub_process"] != 1:
        raise UserError(f"--n_sub_process {args['n_sub_process']}: a worker reads its text alone; give 1")
    if args["optimizer"] != ADAM:
        yield from ("--optimizer", "sgd")
    yield from ("--sequence-length", str(args["rnn_bptt_len"]))
    if not args["rnn_tie_weights"]:
        yield "--untied"


def _partition(given: str) -> str:
    try:
        parse_data_partition(given)
    except UserError:
        raise UserError(f"--partition_data {given}: expected random, sorted or dirichlet:ALPHA; give random") from None
    return given


def _length(args: ParsedArgs) -> Iterator[str]:
    """Iterations are those of all workers together."""
    if args["stop_criteria"] == "epoch":
        yield from ("--epochs", str(args["num_epochs"]))
    elif args["stop_criteria"] == "iteration":
        steps = str(max(1, args["num_iterations"] // args["n_mpi_process"]))
        yield from ("--epochs", steps, "--max-steps", steps)
    else:
        raise UserError(f"--stop_criteria {args['stop_criteria']}: expected epoch or iteration; give one of them")


def _clip(args: ParsedArgs) -> Iterator[str]:
    """dgc clips what a worker has, before it sends some of it."""
    longest = args["rnn_clip"] if is_text(args) else args["clip_grad_val"] if args["clip_grad"] else 0
    if longest is None:
        raise UserError("--clip_grad True: expected the largest norm, too; give --clip_grad_val 1")
    if longest:
        alone = args["n_mpi_process"] == 1 or synchroniser_of(args) != "dgc"
        yield from ("--clip-grad-norm" if alone else "--clip-local-norm", format_value(longest))


def _kept(args: ParsedArgs) -> Iterator[str]:
    """Whose run it is, and which of its checkpoints stay."""
    owners = [args[name] for name in ("user", "project", "experiment") if name in args.given]
    if owners:
        yield from ("--name", "-".join(owners))
    if args["save_all_models"] or args["save_some_models"]:
        yield from ("--keep", str(ALL))
    if args["resume"] is not None:
        yield from ("--resume", str(PurePath(args["resume"], "checkpoints")))
    if args["evaluate"]:
        yield "--evaluate"


def _left(args: ParsedArgs, folder: PurePath) -> Iterator[str]:
    if not args["train_fast"]:
        yield from ("--checkpoint", str(folder / "checkpoints"))
    yield from ("--out", str(folder / "report"), "--runs", str(folder / "tensorboard"))
    yield from ("--metrics", str(folder / "metrics.jsonl"), "--disp-batches", "1")


def _launching(args: ParsedArgs, *, far: bool, crowded: bool) -> Iterator[str]:
    """Where workers outnumber the cores of this machine they are threads of one process."""
    backends = {"mpi": "auto", "nccl": "auto", "gloo": "ssh" if far else "local"}
    if args["backend"] not in backends:
        raise UserError(f"--backend {args['backend']}: expected {', '.join(backends)}; give one of them")
    yield from ("--launcher", args["launcher"] or ("threads" if crowded else backends[args["backend"]]))
    for name in (args["mpi_env"] or "").replace("-x ", " ").split():
        yield from ("--env", name)


def _falls(args: ParsedArgs) -> bool:
    return bool(args["lr_change_epochs"] or args["lr_milestones"] or args["lr_scheduler"] == "ExponentialLR")


def _without_effect(args: ParsedArgs) -> Iterator[str]:
    """Flags that others make idle, said in one line per reason."""
    reasons: dict[str, list[str]] = {}
    scheme = args["lr_schedule_scheme"]
    whole = scheme not in PIECEWISE_SCHEMES  # else it says every rate
    idle: tuple[tuple[str, bool, str], ...] = (
        *sync_flag_effects(args),
        ("use_lmdb_data", bool(find_dataset(args).in_lmdb), f"--data {args['data']}"),
        ("num_epochs", args["stop_criteria"] == "epoch", "--stop_criteria iteration"),
        ("num_iterations", args["stop_criteria"] == "iteration", "--stop_criteria epoch"),
        ("clip_grad_val", args["clip_grad"], "--clip_grad False"),
        ("clip_grad", not is_text(args), "--arch rnn_lm, which has --rnn_clip"),
        ("partition_data", not is_text(args), "--arch rnn_lm, whose text is always cut into parts"),
        ("reshuffle_per_epoch", bool(args["partition_data"]), "no --partition_data: all see all"),
        ("checkpoint_index", args["resume"] is not None, "no --resume"),
        ("lr_scaleup", whole, f"--lr_schedule_scheme {scheme}"),
        ("lr_warmup", whole, f"--lr_schedule_scheme {scheme}"),
        ("lr_scaleup_type", args["lr_scaleup"], "--lr_scaleup False"),
        ("lr_scaleup_factor", args["lr_scaleup"] and args["lr_scaleup_type"] == "linear", "this --lr_scaleup"),
        ("lr_warmup_epochs", args["lr_warmup"], "--lr_warmup False"),
        ("lr_scaleup_init_lr", args["lr_warmup"], "--lr_warmup False"),
        ("lr_warmup_epochs_upper_bound", args["lr_warmup"], "--lr_warmup False"),
        ("lr_decay", whole and (_falls(args) or on_plateau(args)), "no epochs at which the rate falls"),
        ("lr_patience", whole and on_plateau(args), "a rate that waits for no plateau"),
        *((flag, flag in PIECEWISE_SCHEMES.get(scheme, ()), "this --lr_schedule_scheme") for flag in PIECEWISE_FLAGS),
        ("display_tracked_time", args["track_time"], "--track_time False"),
    )
    of_some = {flag for network in NETWORKS.values() for flag in network.flags}
    theirs = ((flag, flag in find_architecture(args).flags, f"--arch {args['arch']}") for flag in sorted(of_some))
    for flag, works, because in (*idle, *theirs):
        if flag in args.given and (args[flag] or FLAGS[flag].default) and not works:
            reasons.setdefault(f"no effect with {because}", []).append(flag)
    if is_text(args) and args["rnn_use_pretrained_emb"]:
        yield "--rnn_use_pretrained_emb True: cannot be: GloVe's vectors are not here, and words start afresh"
    for reason, flags in reasons.items():
        yield f"{', '.join(f'--{flag}' for flag in flags)}: {reason}"
