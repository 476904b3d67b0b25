"""ChocoSGD's learning rates in our options: how they grow with the job, and when they fall.

--lr  ── --base_batch_size, --lr_scaleup ──► learning_rate ── --lr_warmup ──► --lr_schedule_scheme or --lr_scheduler
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from statistics import fmean

from pipeline.compat.chocosgd.flags import written
from pipeline.compat.flag_table import ParsedArgs
from pipeline.core.options.piecewise_lr import Piece
from pipeline.core.topologies.registry import canonical_topology_name
from pipeline.core.topologies.static import Matrices
from pipeline.core.topologies.topology import read_topology
from pipeline.errors import UserError

ONE_CYCLE = ("lr_onecycle_low", "lr_onecycle_high", "lr_onecycle_extra_low", "lr_onecycle_num_epoch")
CONVEX = ("lr_gamma", "lr_mu", "lr_alpha")
PIECEWISE_SCHEMES: Mapping[str, tuple[str, ...]] = {  # schemes that say every rate themselves, and the flags that do
    "strict": ("lr_change_epochs", "lr_fields", "lr_scale_indicators", *CONVEX),
    "custom_one_cycle": ONE_CYCLE,
    "custom_convex_decay": CONVEX,
}
SCHEMES = ("custom_multistep", *PIECEWISE_SCHEMES, "reduce_on_plateau")
SCHEDULERS = ("MultiStepLR", "ExponentialLR", "ReduceLROnPlateau")
INDICATORS = {"0": "linear", "1": "poly", "2": "convex"}


def lr_argv(asked: ParsedArgs) -> Iterator[str]:
    yield from ("--learning-rate", written(learning_rate(asked)))
    if asked["lr_schedule_scheme"] in PIECEWISE_SCHEMES:
        yield from ("--warmup-epochs", "0", *_in_pieces(_pieces(asked)))
        return
    warmup = min(asked["lr_warmup_epochs"], asked["lr_warmup_epochs_upper_bound"]) if asked["lr_warmup"] else 0
    yield from ("--warmup-epochs", str(warmup))
    if warmup:
        begins = asked["lr"] if asked["lr_scaleup_init_lr"] is None else asked["lr_scaleup_init_lr"]
        yield from ("--warmup-from", written(begins))
    yield from _decay(asked)


def learning_rate(asked: ParsedArgs) -> float:
    """The rate after the warm-up: --lr is for --base_batch_size samples, and grows with the batch, and with workers."""
    batch = asked["batch_size"]
    base = asked["base_batch_size"] or batch
    if base < 0:
        raise UserError(f"--base_batch_size {base}: expected 1 or more; give the batch that --lr suits")
    rate: float = asked["lr"] * batch / base
    if not asked["lr_scaleup"]:
        return rate
    if asked["lr_scaleup_type"] == "sqrt":
        return float(asked["lr"] * math.sqrt(asked["n_mpi_process"] * batch / base))
    if asked["lr_scaleup_type"] != "linear":
        raise UserError(f"--lr_scaleup_type {asked['lr_scaleup_type']}: expected linear or sqrt; give one of them")
    return rate * scale(asked)


def scale(asked: ParsedArgs) -> float:
    """What --lr_scaleup_factor comes to: whom a worker hears with itself, all of them, or a number."""
    factor, workers = asked["lr_scaleup_factor"], asked["n_mpi_process"]
    if factor == "world":
        return float(workers)
    if factor == "graph":
        return fmean(neighbourhoods(asked))
    try:
        return float(factor)
    except ValueError:
        raise UserError(f"--lr_scaleup_factor {factor}: expected graph, world or a number; give one of them") from None


def neighbourhoods(asked: ParsedArgs) -> list[int]:
    """How many each worker hears, itself among them."""
    return [len({place, *row}) for matrix in graph(asked) for place, row in enumerate(matrix)]


def graph(asked: ParsedArgs) -> Matrices:
    """How much of whom each worker takes, in every step of a period."""
    if asked["n_mpi_process"] == 1:
        return (({0: 1.0},),)
    try:
        return read_topology(canonical_topology_name(asked["graph_topology"])).of(asked["n_mpi_process"])
    except UserError as error:
        raise UserError(str(error).replace("--topology", "--graph_topology")) from None


def uneven(asked: ParsedArgs) -> Iterator[str]:
    """In some graphs every worker of theirs has a rate of its own."""
    if asked["lr_scaleup"] and asked["lr_scaleup_type"] == "linear" and asked["lr_scaleup_factor"] == "graph":
        sizes = neighbourhoods(asked)
        if min(sizes) < max(sizes):
            yield (
                f"--lr_scaleup_factor graph: workers have neighbourhoods of {min(sizes)} to {max(sizes)}, and all the "
                f"rate of their mean, {fmean(sizes):.3g}"
            )


def _decay(asked: ParsedArgs) -> Iterator[str]:
    """Two families of flags: --lr_schedule_scheme divides by --lr_decay, --lr_scheduler multiplies with it."""
    scheme, scheduler, decay = asked["lr_schedule_scheme"], asked["lr_scheduler"], asked["lr_decay"]
    changes, milestones = asked["lr_change_epochs"], asked["lr_milestones"]
    divides, multiplies = scheme or changes, scheduler or milestones
    if divides and multiplies:
        raise UserError("--lr_schedule_scheme and --lr_scheduler both say when the rate falls; give one of them")
    for name, given, known in (("schedule_scheme", scheme, SCHEMES), ("scheduler", scheduler, SCHEDULERS)):
        if given not in (None, *known):
            raise UserError(f"--lr_{name} {given}: expected {', '.join(known)}; give one of them")
    if decay is not None and decay <= 0:
        raise UserError(f"--lr_decay {decay:g}: expected a number above 0; give 10, or 0.1 with --lr_scheduler")
    if decay is not None and decay < 1 and divides:
        raise UserError(f"--lr_decay {decay:g}: --lr_schedule_scheme divides by it, so the rate would rise; give 10")
    factor = 1 / (decay or 10) if divides else (decay or 0.1)
    if scheduler == "ExponentialLR":
        rate, epochs = learning_rate(asked), asked["num_epochs"]
        yield from _in_pieces([Piece(epochs, rate, rate * factor**epochs, "exponential")])
    elif on_plateau(asked):
        yield from _plateau(asked, factor)
    elif changes or milestones:
        yield from ("--lr-schedule", "step", "--lr-milestones", ",".join(map(str, changes or milestones)))
        yield from ("--lr-factor", written(factor))
    else:
        yield from ("--lr-schedule", "constant")


def on_plateau(asked: ParsedArgs) -> bool:
    """Whether the rate falls when the validation loss does not, as either family says it."""
    return bool(asked["lr_schedule_scheme"] == "reduce_on_plateau" or asked["lr_scheduler"] == "ReduceLROnPlateau")


def _plateau(asked: ParsedArgs, factor: float) -> tuple[str, ...]:
    for name in ("lr_change_epochs", "lr_milestones"):
        if asked[name]:
            raise UserError(f"--{name}: on a plateau the validation loss says when the rate falls; leave it out")
    if factor >= 1:
        raise UserError(
            f"--lr_decay {asked['lr_decay']:g}: the rate would not fall; give 10, or 0.1 with --lr_scheduler"
        )
    for name, least in (("lr_patience", 0), ("eval_freq", 1)):
        if asked[name] < least:
            raise UserError(f"--{name} {asked[name]}: a plateau is counted in validations; give {least} or more")
    return ("--lr-schedule", "plateau", "--lr-factor", written(factor), "--lr-patience", str(asked["lr_patience"]))


def curve(asked: ParsedArgs) -> list[Piece]:
    """All of a schedule in pieces, as ChocoSGD speaks of it."""
    if asked["lr_schedule_scheme"] in PIECEWISE_SCHEMES:
        return _pieces(asked)
    rate, epochs, ends = learning_rate(asked), asked["num_epochs"], asked["lr_change_epochs"] or asked["lr_milestones"]
    decay = asked["lr_decay"]
    factor = 1 / (decay or 10) if asked["lr_change_epochs"] else (decay or 0.1)
    warmup = [Piece(asked["lr_warmup_epochs"], asked["lr"], rate)] if asked["lr_warmup"] else []
    if asked["lr_scheduler"] == "ExponentialLR":
        return [*warmup, Piece(epochs, rate, rate * factor**epochs, "exponential")]
    return [*warmup, *(Piece(end, rate * factor**n, rate * factor**n) for n, end in enumerate((*(ends or ()), epochs)))]


def _in_pieces(pieces: list[Piece]) -> tuple[str, ...]:
    words = (":".join((written(end), written(a), written(b), shape)) for end, a, b, shape in pieces)
    return ("--lr-schedule", "pieces", "--lr-pieces", "/".join(words))


def _pieces(asked: ParsedArgs) -> list[Piece]:
    """Of one of `PIECEWISE_SCHEMES`."""
    scheme, epochs = asked["lr_schedule_scheme"], asked["num_epochs"]
    if scheme == "custom_one_cycle":
        low, high, lowest, cycle = (asked[name] for name in ONE_CYCLE)
        pieces = [Piece(cycle // 2, low, high), Piece(cycle, high, low), Piece(epochs, low, lowest)]
        return pieces if epochs > cycle else pieces[:2]
    if scheme == "custom_convex_decay":
        return [_convex(asked, 0, epochs)]
    ends = (*(asked["lr_change_epochs"] or ()), epochs)
    fields, kinds = ((asked[name] or "").split(by) for name, by in (("lr_fields", "/"), ("lr_scale_indicators", ",")))
    try:
        rates = [tuple(map(float, field.split(","))) for field in fields]
        shapes = [INDICATORS[kind] for kind in kinds]
        parts = list(zip((0, *ends[:-1]), ends, rates, shapes, strict=True))
        return [
            _convex(asked, begin, end)
            if shape == "convex"
            else Piece(end, first, 0 if shape == "poly" else last, shape)
            for begin, end, (first, last), shape in parts
        ]
    except (KeyError, ValueError):
        raise UserError(
            f"--lr_schedule_scheme strict: expected two rates and 0, 1 or 2 for each of the {len(ends)} parts that "
            f"--lr_change_epochs makes; give --lr_fields {'/'.join(['0.1,0.1'] * len(ends))} "
            f"--lr_scale_indicators {','.join('0' * len(ends))}"
        ) from None


def _convex(asked: ParsedArgs, begin: float, end: float) -> Piece:
    """gamma / (mu (alpha + epoch))."""
    gamma, mu, alpha = (asked[name] for name in CONVEX)
    if not all(each is not None and each > 0 for each in (gamma, mu, alpha)):
        raise UserError(
            "a convex decay is gamma / (mu (alpha + epoch)): give --lr_gamma, --lr_mu and --lr_alpha above 0"
        )
    return Piece(end, gamma / (mu * (alpha + begin)), gamma / (mu * (alpha + end)), "convex")
