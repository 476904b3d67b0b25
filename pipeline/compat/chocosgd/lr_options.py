"""Translate ChocoSGD's learning-rate flags (scaling, warm-up and decay) to heturun's options.

--lr  ── --base_batch_size, --lr_scaleup ──► learning_rate ── --lr_warmup ──► --lr_schedule_scheme or --lr_scheduler
"""

import math
from collections.abc import Iterator, Mapping
from statistics import fmean

from pipeline.compat.chocosgd.flags import format_value
from pipeline.compat.flag_table import ParsedArgs
from pipeline.core.options.piecewise_lr import Piece
from pipeline.core.topologies.registry import canonical_topology_name
from pipeline.core.topologies.static import Matrices
from pipeline.core.topologies.topology import read_topology
from pipeline.errors import UserError

ONE_CYCLE = ("lr_onecycle_low", "lr_onecycle_high", "lr_onecycle_extra_low", "lr_onecycle_num_epoch")
CONVEX = ("lr_gamma", "lr_mu", "lr_alpha")
PIECEWISE_SCHEMES: Mapping[str, tuple[str, ...]] = {  # schemes that define the whole schedule -> their flags
    "strict": ("lr_change_epochs", "lr_fields", "lr_scale_indicators", *CONVEX),
    "custom_one_cycle": ONE_CYCLE,
    "custom_convex_decay": CONVEX,
}
SCHEMES = ("custom_multistep", *PIECEWISE_SCHEMES, "reduce_on_plateau")
SCHEDULERS = ("MultiStepLR", "ExponentialLR", "ReduceLROnPlateau")
INDICATORS = {"0": "linear", "1": "poly", "2": "convex"}


def lr_argv(args: ParsedArgs) -> Iterator[str]:
    """Yield heturun's options for the learning rate and its schedule."""
    yield from ("--learning-rate", format_value(learning_rate(args)))
    if args["lr_schedule_scheme"] in PIECEWISE_SCHEMES:
        yield from ("--warmup-epochs", "0", *_pieces_argv(_pieces(args)))
        return
    warmup = min(args["lr_warmup_epochs"], args["lr_warmup_epochs_upper_bound"]) if args["lr_warmup"] else 0
    yield from ("--warmup-epochs", str(warmup))
    if warmup:
        start_lr = args["lr"] if args["lr_scaleup_init_lr"] is None else args["lr_scaleup_init_lr"]
        yield from ("--warmup-from", format_value(start_lr))
    yield from _decay(args)


def learning_rate(args: ParsedArgs) -> float:
    """Return the learning rate after warm-up: --lr scaled from --base_batch_size and, optionally, by the workers."""
    batch = args["batch_size"]
    base = args["base_batch_size"] or batch
    if base < 0:
        raise UserError(f"--base_batch_size {base}: expected 1 or more; pass the batch size that --lr is tuned for")
    rate: float = args["lr"] * batch / base
    if not args["lr_scaleup"]:
        return rate
    if args["lr_scaleup_type"] == "sqrt":
        return float(args["lr"] * math.sqrt(args["n_mpi_process"] * batch / base))
    if args["lr_scaleup_type"] != "linear":
        raise UserError(f"--lr_scaleup_type {args['lr_scaleup_type']}: unknown scaling rule; use linear or sqrt")
    return rate * scale(args)


def scale(args: ParsedArgs) -> float:
    """Return the value of --lr_scaleup_factor: the mean neighbourhood size, the number of workers, or a number."""
    factor = args["lr_scaleup_factor"]
    workers = args["n_mpi_process"]
    if factor == "world":
        return float(workers)
    if factor == "graph":
        return fmean(neighbourhoods(args))
    try:
        return float(factor)
    except ValueError:
        raise UserError(f"--lr_scaleup_factor {factor}: invalid factor; use graph, world or a number") from None


def neighbourhoods(args: ParsedArgs) -> list[int]:
    """Return the size of each worker's neighbourhood, including the worker itself."""
    return [len({place, *row}) for matrix in graph(args) for place, row in enumerate(matrix)]


def graph(args: ParsedArgs) -> Matrices:
    """Return the mixing matrices of --graph_topology, one per step of its period."""
    if args["n_mpi_process"] == 1:
        return (({0: 1.0},),)
    try:
        return read_topology(canonical_topology_name(args["graph_topology"])).of(args["n_mpi_process"])
    except UserError as error:
        raise UserError(str(error).replace("--topology", "--graph_topology")) from None


def neighbourhood_warnings(args: ParsedArgs) -> Iterator[str]:
    """Yield a warning if ChocoSGD would give workers different learning rates, as it does on irregular graphs."""
    if args["lr_scaleup"] and args["lr_scaleup_type"] == "linear" and args["lr_scaleup_factor"] == "graph":
        sizes = neighbourhoods(args)
        if min(sizes) < max(sizes):
            yield (
                f"--lr_scaleup_factor graph: neighbourhood sizes range from {min(sizes)} to {max(sizes)}, but all "
                f"workers use the learning rate for the mean size, {fmean(sizes):.3g}"
            )


def _decay(args: ParsedArgs) -> Iterator[str]:
    """Yield the decay options. --lr_schedule_scheme divides by --lr_decay, whereas --lr_scheduler multiplies by it."""
    scheme = args["lr_schedule_scheme"]
    scheduler = args["lr_scheduler"]
    decay = args["lr_decay"]
    changes = args["lr_change_epochs"]
    milestones = args["lr_milestones"]
    divides = scheme or changes
    multiplies = scheduler or milestones
    if divides and multiplies:
        raise UserError(
            "--lr_schedule_scheme and --lr_scheduler both set the learning-rate decay; use only one of them"
        )
    for name, choice, known in (("schedule_scheme", scheme, SCHEMES), ("scheduler", scheduler, SCHEDULERS)):
        if choice not in (None, *known):
            raise UserError(f"--lr_{name} {choice}: unknown schedule; choose from {', '.join(known)}")
    if decay is not None and decay <= 0:
        raise UserError(
            f"--lr_decay {decay:g}: must be positive; use 0.1 with --lr_scheduler or --lr_milestones, else 10"
        )
    if decay is not None and decay < 1 and divides:
        raise UserError(
            f"--lr_decay {decay:g}: --lr_schedule_scheme divides by it, so the learning rate would rise; use 10"
        )
    factor = 1 / (decay or 10) if divides else (decay or 0.1)
    if scheduler == "ExponentialLR":
        rate = learning_rate(args)
        epochs = args["num_epochs"]
        yield from _pieces_argv([Piece(epochs, rate, rate * factor**epochs, "exponential")])
    elif on_plateau(args):
        yield from _plateau(args, factor)
    elif changes or milestones:
        yield from ("--lr-schedule", "step", "--lr-milestones", ",".join(map(str, changes or milestones)))
        yield from ("--lr-factor", format_value(factor))
    else:
        yield from ("--lr-schedule", "constant")


def on_plateau(args: ParsedArgs) -> bool:
    """Return whether either family of flags asks for reduce-on-plateau."""
    return bool(args["lr_schedule_scheme"] == "reduce_on_plateau" or args["lr_scheduler"] == "ReduceLROnPlateau")


def _plateau(args: ParsedArgs, factor: float) -> tuple[str, ...]:
    for name in ("lr_change_epochs", "lr_milestones"):
        if args[name]:
            raise UserError(
                f"--{name}: a plateau schedule decays when the validation loss stalls, not at fixed epochs; omit it"
            )
    if factor >= 1:
        raise UserError(
            f"--lr_decay {args['lr_decay']:g}: the learning rate would not decay; "
            "use 0.1 with --lr_scheduler, and 10 otherwise"
        )
    for name, minimum in (("lr_patience", 0), ("eval_freq", 1)):
        if args[name] < minimum:
            raise UserError(f"--{name} {args[name]}: too small for a plateau schedule; use {minimum} or more")
    return ("--lr-schedule", "plateau", "--lr-factor", format_value(factor), "--lr-patience", str(args["lr_patience"]))


def curve(args: ParsedArgs) -> list[Piece]:
    """Return the whole schedule as pieces, for ChocoSGD's scheduler log line."""
    if args["lr_schedule_scheme"] in PIECEWISE_SCHEMES:
        return _pieces(args)
    rate = learning_rate(args)
    epochs = args["num_epochs"]
    ends = args["lr_change_epochs"] or args["lr_milestones"]
    decay = args["lr_decay"]
    factor = 1 / (decay or 10) if args["lr_change_epochs"] else (decay or 0.1)
    warmup = [Piece(args["lr_warmup_epochs"], args["lr"], rate)] if args["lr_warmup"] else []
    if args["lr_scheduler"] == "ExponentialLR":
        return [*warmup, Piece(epochs, rate, rate * factor**epochs, "exponential")]
    return [*warmup, *(Piece(end, rate * factor**n, rate * factor**n) for n, end in enumerate((*(ends or ()), epochs)))]


def _pieces_argv(pieces: list[Piece]) -> tuple[str, ...]:
    pieces_text = (
        ":".join((format_value(end), format_value(a), format_value(b), shape)) for end, a, b, shape in pieces
    )
    return ("--lr-schedule", "pieces", "--lr-pieces", "/".join(pieces_text))


def _pieces(args: ParsedArgs) -> list[Piece]:
    """Return the pieces of one of the `PIECEWISE_SCHEMES`."""
    scheme = args["lr_schedule_scheme"]
    epochs = args["num_epochs"]
    if scheme == "custom_one_cycle":
        low, high, lowest, cycle = (args[name] for name in ONE_CYCLE)
        pieces = [Piece(cycle // 2, low, high), Piece(cycle, high, low), Piece(epochs, low, lowest)]
        return pieces if epochs > cycle else pieces[:2]
    if scheme == "custom_convex_decay":
        return [_convex(args, 0, epochs)]
    ends = (*(args["lr_change_epochs"] or ()), epochs)
    fields, kinds = ((args[name] or "").split(by) for name, by in (("lr_fields", "/"), ("lr_scale_indicators", ",")))
    try:
        rates = [tuple(map(float, field.split(","))) for field in fields]
        shapes = [INDICATORS[kind] for kind in kinds]
        parts = list(zip((0, *ends[:-1]), ends, rates, shapes, strict=True))
        pieces = []
        for begin, end, (first, last), shape in parts:
            if shape == "convex":
                pieces.append(_convex(args, begin, end))
            else:
                pieces.append(Piece(end, first, 0 if shape == "poly" else last, shape))
        return pieces
    except KeyError, ValueError:
        raise UserError(
            "--lr_schedule_scheme strict: expected two learning rates and an indicator (0, 1 or 2) for each of the "
            f"{len(ends)} intervals that --lr_change_epochs defines; use --lr_fields "
            f"{'/'.join(['0.1,0.1'] * len(ends))} --lr_scale_indicators {','.join('0' * len(ends))}"
        ) from None


def _convex(args: ParsedArgs, begin: float, end: float) -> Piece:
    """Return a piece that decays as gamma / (mu (alpha + epoch))."""
    gamma, mu, alpha = (args[name] for name in CONVEX)
    if not all(number is not None and number > 0 for number in (gamma, mu, alpha)):
        raise UserError("a convex decay needs --lr_gamma, --lr_mu and --lr_alpha; set all three to values above 0")
    return Piece(end, gamma / (mu * (alpha + begin)), gamma / (mu * (alpha + end)), "convex")
