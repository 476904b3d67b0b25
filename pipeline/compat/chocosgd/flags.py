"""Table of the flags of ChocoSGD's run.py, with their defaults.

A flag with a `field` maps directly to a setting; the others are combined in `translate.py`. Some flags come from the
sibling project LocalSGD-Code, because ChocoSGD's README uses them.
"""

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from pipeline.cli import OneLineParser
from pipeline.compat.flag_table import CompatFlag, FlagTable, ParsedArgs, add_flags, default_values, with_both_spellings
from pipeline.core.options.value_parsers import parse_milestones

BOOLEANS: Mapping[str, bool] = {
    **dict.fromkeys(("yes", "true", "t", "y", "1"), True),
    **dict.fromkeys(("no", "false", "f", "n", "0"), False),
}


def parse_bool(text: str) -> bool:
    """Parse yes, true, t, y, 1 or no, false, f, n, 0, ignoring case."""
    if text.lower() not in BOOLEANS:
        raise argparse.ArgumentTypeError("Boolean value expected.")
    return BOOLEANS[text.lower()]


def epochs(text: str) -> tuple[int, ...]:
    """Parse a comma-separated list of epochs, such as 150,225."""
    try:
        return parse_milestones(text)
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r}: expected a comma-separated list of epochs, such as 150,225"
        ) from None


def _text(default: str | None = None, short: str = "", **attributes: Any) -> CompatFlag:
    """Build a table entry, by default of a string flag. Its long name is added from its key in `_ROWS`."""
    return CompatFlag(names=(f"-{short}",) if short else (), default=default, **attributes)


def _number(default: float | None = None, **attributes: Any) -> CompatFlag:
    return replace(_text(**attributes), default=default, kind=float)


def _count(default: int | None = None, **attributes: Any) -> CompatFlag:
    return replace(_text(**attributes), default=default, kind=int)


def _switch(default: bool = False, **attributes: Any) -> CompatFlag:
    return replace(_text(**attributes), default=default, kind=parse_bool)


_ROWS: FlagTable = {
    "arch": _text("resnet20", short="a"),
    "norm": _text("batch"),
    "drop_rate": _number(0.0),
    "densenet_growth_rate": _count(12),
    "densenet_bc_mode": _switch(),
    "densenet_compression": _number(0.5),
    "wideresnet_widen_factor": _count(4),
    "rnn_n_hidden": _count(200),
    "rnn_n_layers": _count(2),
    "rnn_bptt_len": _count(35),
    "rnn_clip": _number(0.25),
    "rnn_use_pretrained_emb": _switch(True),
    "rnn_tie_weights": _switch(True),
    "rnn_weight_norm": _switch(ignored="ignored, as in ChocoSGD"),
    # data
    "data": _text("cifar10"),
    "data_dir": _text("./data/"),
    "use_lmdb_data": _switch(),
    "partition_data": _text(),
    "reshuffle_per_epoch": _switch(),
    "pin_memory": _switch(True, ignored="ignored: memory is pinned whenever a GPU is used"),
    "num_workers": _count(4, short="j"),
    # length
    "stop_criteria": _text("epoch"),
    "num_epochs": _count(90),
    "num_iterations": _count(32000),
    "batch_size": _count(256, short="b"),
    "base_batch_size": _count(),
    "manual_seed": _count(6, field="seed"),
    # learning rate
    "lr": _number(0.01),
    "lr_scaleup": _switch(),
    "lr_scaleup_type": _text("linear"),
    "lr_scaleup_factor": _text("graph"),
    "lr_scaleup_init_lr": _number(),
    "lr_warmup": _switch(),
    "lr_warmup_epochs": _count(5),
    "lr_warmup_epochs_upper_bound": _count(150),
    "lr_schedule_scheme": _text(),
    "lr_change_epochs": _text(kind=epochs),
    "lr_scheduler": _text(),
    "lr_milestones": _text(kind=epochs),
    "lr_decay": _number(),  # default: --lr_schedule_scheme divides by 10, --lr_scheduler multiplies by 0.1
    "lr_patience": _count(10),
    "lr_fields": _text(),
    "lr_scale_indicators": _text(),
    "lr_onecycle_low": _number(0.15),
    "lr_onecycle_high": _number(3.0),
    "lr_onecycle_extra_low": _number(0.0015),
    "lr_onecycle_num_epoch": _count(46),
    "lr_gamma": _number(),
    "lr_mu": _number(),
    "lr_alpha": _number(),
    # update rule
    "momentum_factor": _number(0.9, field="momentum"),
    "use_nesterov": _switch(field="nesterov"),
    "weight_decay": _number(5e-4, field="weight_decay"),
    "clip_grad": _switch(),
    "clip_grad_val": _number(),
    "adam_beta_1": _number(0.9),
    "adam_beta_2": _number(0.999),
    "adam_eps": _number(1e-8),
    "local_adam_memory_treatment": _text(),
    # synchronisation
    "optimizer": _text("sgd"),
    "graph_topology": _text("complete"),
    "comm_algo": _text(ignored="ignored, as in ChocoSGD; --optimizer chooses the algorithm"),
    "comm_op": _text(),
    "compress_ratio": _number(),
    "keep_ratio": _number(),
    "quantize_level": _count(),
    "is_biased": _switch(),
    "compress_warmup_epochs": _count(0),
    "compress_warmup_values": _text("0.75,0.9375,0.984375,0.996,0.999"),
    "consensus_stepsize": _number(0.9),
    "evaluate_consensus": _switch(),
    "majority_vote": _switch(),
    "mask_momentum": _switch(),
    "local_step": _count(1),
    "turn_on_local_step_from": _count(0),
    # evaluation, logging and checkpoints
    "avg_model": _switch(True, ignored="ignored: the average model is always validated and saved"),
    "evaluate_avg": _switch(True, ignored="ignored: the average model is always validated and saved"),
    "evaluate": _switch(short="e"),
    "eval_freq": _count(1, field="validate_every"),
    "summary_freq": _count(100, field="trace_steps"),
    "train_fast": _switch(),
    "track_time": _switch(),
    "track_detailed_time": _switch(ignored="ignored: timing is always detailed"),
    "display_tracked_time": _switch(),
    "checkpoint": _text("./data/checkpoint", short="c"),
    "resume": _text(),
    "checkpoint_index": _count(),
    "save_all_models": _switch(),
    "save_some_models": _text(kind=epochs),
    "timestamp": _text(),
    "user": _text("lin"),
    "project": _text("distributed_adam_type_algorithm"),
    "experiment": _text(),
    # processes
    "work_dir": _text(),
    "n_mpi_process": _count(1),
    "n_sub_process": _count(1),
    "world": _text(),
    "hostfile": _text(),
    "on_cuda": _switch(True),
    "backend": _text("mpi"),
    "launcher": _text(),
    "mpi_env": _text(),
    "mpi_path": _text(ignored="ignored: the mpirun on PATH is used"),
    "use_ipc": _switch(ignored="ignored: the backend chooses how a host's GPUs communicate"),
    "comm_device": _text("cuda", ignored="ignored: the backend chooses the device for messages"),
    "local_rank": _text(ignored="ignored: this command starts all workers and assigns ranks"),
    "remote_exec": _switch(ignored="ignored: hosts are reached directly over ssh, without tmux"),
    "python_path": _text(ignored="ignored: workers use the same Python as this command"),
    "clean_python": _switch(ignored="ignored: unrelated processes are never killed"),
}


FLAGS: FlagTable = {
    name: with_both_spellings(replace(flag, names=(*flag.names, f"--{name}"))) for name, flag in _ROWS.items()
}


def parse(argv: Sequence[str]) -> ParsedArgs:
    """Parse a command line, accepting `-` for `_` in flags. A usage error prints one line and exits with status 2."""
    parser = OneLineParser(prog="run.py", description="ChocoSGD's run.py, on heturun.", allow_abbrev=False)
    add_flags(parser, FLAGS)
    explicit = vars(parser.parse_args(list(argv)))
    one_process = {"n_mpi_process": 1, "n_sub_process": 1}
    overrides = one_process if explicit.get("evaluate") else {}
    return ParsedArgs({**default_values(FLAGS), **explicit, **overrides}, frozenset(explicit))


def format_value(value: float | str) -> str:
    """Format a value for a command line."""
    return value if isinstance(value, str) else f"{value:.12g}"
