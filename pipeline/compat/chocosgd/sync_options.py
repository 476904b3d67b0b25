"""Translate ChocoSGD's --optimizer, --graph_topology, --comm_op and --local_step to a heturun synchroniser.

sgd            all-reduce; local SGD with several local steps; D-PSGD if the graph is not complete
adam           the same, with Adam's updates
any other      the synchroniser of that name in `pipeline.sync.registry`
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from pipeline.compat.chocosgd.flags import format_value
from pipeline.compat.chocosgd.lr_options import neighbourhoods
from pipeline.compat.flag_table import ParsedArgs
from pipeline.core.registry import did_you_mean
from pipeline.core.topologies.registry import canonical_topology_name
from pipeline.errors import UserError
from pipeline.settings import FLAGS as HETURUN_FLAGS
from pipeline.sync.registry import (
    ALLREDUCE,
    CHOCOSGD_NAMES,
    EF_SIGN_SGD,
    LOCAL,
    SYNCHRONISERS,
    canonical_sync_name,
    sync_option,
)

COMPRESSORS: Mapping[str, str] = {
    "sign": "sign",
    "sign+norm": "sign",
    "compress_top_k": "top-k",
    "top-k": "top-k",
    "compress_random_k": "random-k",
    "random-k": "random-k",
    "quantize_qsgd": "qsgd",
}
USED: Mapping[str, tuple[str, ...]] = {  # compressor -> the flags that it reads
    "sign": (),
    "qsgd": ("quantize_level", "is_biased"),
    "top-k": ("compress_ratio", "keep_ratio"),
    "random-k": ("compress_ratio", "keep_ratio", "is_biased"),
}
FIXED_COMPRESSOR: Mapping[str, str] = {"ef_sign_sgd": "sign", "powersgd": "low-rank:4"}
ADAM = "adam"
TREATMENTS = ("keep", "average", "reset")  # what happens to Adam's moments when weights are averaged
VOTING = ("signum", "sign_sgd")  # majority-vote synchronisers, which have their own momentum


def synchroniser_of(args: ParsedArgs) -> str:
    """Return the name of the heturun synchroniser that implements --optimizer.

    Raises:
        UserError: no synchroniser implements it, or it conflicts with the other flags.
    """
    optimizer = args["optimizer"]
    steps = args["local_step"]
    complete = canonical_topology_name(args["graph_topology"]) == "complete"
    if steps < 1:
        raise UserError(f"--local_step {steps}: expected 1 or more; set it to 1")
    if optimizer in ("sgd", ADAM):
        if not complete:
            return "d_psgd"
        return ALLREDUCE if steps == 1 else "local_sgd"
    name = "signum" if optimizer == "sign_sgd" and args["majority_vote"] else canonical_sync_name(optimizer)
    serverless = [sync_name for sync_name, sync in SYNCHRONISERS.items() if not sync.servers]
    only_ours = [sync_name for sync_name in serverless if sync_name not in CHOCOSGD_NAMES.values()]
    known = (*CHOCOSGD_NAMES, *only_ours, ADAM)
    if name not in SYNCHRONISERS or SYNCHRONISERS[name].servers:
        raise UserError(
            f"--optimizer {optimizer}: not supported; choose from {', '.join(known)}{did_you_mean(optimizer, known)}"
        )
    if not SYNCHRONISERS[name].gossips and not complete:
        raise UserError(f"--optimizer {optimizer}: needs all-to-all communication; use --graph_topology complete")
    if steps > 1 and name not in LOCAL:
        raise UserError(f"--local_step {steps}: --optimizer {optimizer} does not support local steps; use 1")
    return name


def sync_argv(args: ParsedArgs) -> Iterator[str]:
    """Yield heturun's options for the synchroniser, its topology and its compressor."""
    name = synchroniser_of(args)
    if args["n_mpi_process"] == 1:
        return
    sync = SYNCHRONISERS[name]
    yield from ("--sync", EF_SIGN_SGD if sync_option(args["optimizer"]) == EF_SIGN_SGD else name)
    if name in LOCAL and (args["local_step"] > 1 or not sync.gossips):
        yield from ("--local-steps", str(args["local_step"]))
    if args["n_sub_process"] > 1 and name != ALLREDUCE:
        yield from ("--team", str(args["n_sub_process"]))
    choco_flags = {"--momentum": {"momentum_factor", "use_nesterov"}, "--topology": {"graph_topology"}}
    recommended = (
        ()
        if sync.recommended_flags and choco_flags[sync.recommended_flags[0]] & args.given and name not in VOTING
        else sync.recommended_flags
    )
    if sync.gossips and "--topology" not in recommended and neighbourhoods(args):  # the call validates the topology
        yield from ("--topology", canonical_topology_name(args["graph_topology"]))
    yield from recommended
    if sync.compresses:
        yield from ("--compressor", compressor_of(args) or "none")
    if name in _synchronisers_using("consensus_stepsize") and (
        "consensus_stepsize" in args.given or name not in ("beer", "motef")
    ):
        yield from ("--consensus-stepsize", format_value(args["consensus_stepsize"]))
    if name == "dgc" and not args["mask_momentum"]:
        yield "--unmasked-momentum"
    if args["evaluate_consensus"] and sync.elastic:
        yield from ("--consensus-every", str(args["summary_freq"]))


def adam_argv(args: ParsedArgs) -> Iterator[str]:
    """Yield heturun's options for --optimizer adam, and nothing for any other optimiser."""
    if args["optimizer"] != ADAM:
        return
    betas = (args["adam_beta_1"], args["adam_beta_2"])
    treatment = args["local_adam_memory_treatment"]
    if treatment not in (None, *TREATMENTS):
        raise UserError(f"--local_adam_memory_treatment {treatment}: invalid; choose from {', '.join(TREATMENTS)}")
    yield from ("--optimizer", "adam", "--adam-betas", ",".join(map(format_value, betas)))
    yield from ("--adam-eps", format_value(args["adam_eps"]))
    if treatment and _mixes(args):
        yield from ("--sync-momentum", treatment)


def _mixes(args: ParsedArgs) -> bool:
    return args["n_mpi_process"] > 1 and SYNCHRONISERS[synchroniser_of(args)].mixes


def votes(args: ParsedArgs) -> bool:
    """Return whether workers aggregate signs by majority vote."""
    return args["n_mpi_process"] > 1 and synchroniser_of(args) in VOTING


def epoch_based_argv(args: ParsedArgs, *, iterations: int) -> Iterator[str]:
    """Yield the options that ChocoSGD counts in epochs and heturun in updates, at `iterations` updates per epoch."""
    name = synchroniser_of(args)
    begin = args["turn_on_local_step_from"]
    if args["n_mpi_process"] == 1:
        return
    if begin and args["local_step"] > 1:
        yield from ("--initial-steps", str(begin * iterations))
        if name == "local_sgd":
            yield from ("--initial-step-method", "multiple_processes")
    if args["compress_warmup_epochs"] and name == "dgc":
        yield from ("--compress-warmup", str(args["compress_warmup_epochs"] * iterations))
        if "compress_warmup_values" in args.given:
            yield from ("--compress-warmup-parts", ",".join(map(format_value, _warmup_keep_ratios(args))))


def _warmup_keep_ratios(args: ParsedArgs) -> list[float]:
    """Return the fraction kept in each warm-up phase; --compress_warmup_values gives the fractions dropped."""
    text = args["compress_warmup_values"]
    with suppress(ValueError):
        parts = [1 - float(dropped) for dropped in text.split(",")]
        if all(0 < part <= 1 for part in parts):
            return parts
    raise UserError(f"--compress_warmup_values {text}: expected a list of sparsities in [0, 1); try 0.75,0.9375")


def compressor_of(args: ParsedArgs) -> str | None:
    """Return heturun's --compressor, or None if the synchroniser takes none."""
    name = synchroniser_of(args)
    comm_op = args["comm_op"]
    if not SYNCHRONISERS[name].compresses:
        return None
    if args["optimizer"] in FIXED_COMPRESSOR:
        return FIXED_COMPRESSOR[args["optimizer"]]
    if comm_op not in COMPRESSORS:
        known = ", ".join(COMPRESSORS)
        raise UserError(f"--comm_op {comm_op}: --optimizer {args['optimizer']} expects one of {known}; try sign")
    kind = COMPRESSORS[comm_op]
    if kind == "qsgd":
        level = args["quantize_level"]
        if level is None or not 1 <= level <= 16:
            raise UserError(f"--quantize_level {level}: expected 1 to 16 bits for {comm_op}; try 8")
        return f"{'qsgd-biased' if args['is_biased'] else 'qsgd'}:{level + 1}"  # one more bit for the sign
    if kind == "sign":
        return kind
    unbiased = kind == "random-k" and "is_biased" in args.given and not args["is_biased"]
    return f"{kind}{'-unbiased' if unbiased else ''}:{format_value(kept(args))}"


def equivalent_compressor(args: ParsedArgs) -> str | None:
    """Return a compressor whose messages are as large as this --optimizer's; None if it does not compress."""
    return compressor_of(args) or ("sign" if "sign" in synchroniser_of(args) else None)


def kept(args: ParsedArgs) -> float:
    """Return the fraction of elements that is sent: --keep_ratio, or 1 minus --compress_ratio."""
    dropped = args["compress_ratio"]
    keep = args["keep_ratio"]
    if (dropped is None) == (keep is None):
        problem = "no ratio is set" if keep is None else f"got --keep_ratio {keep:g} and --compress_ratio {dropped:g}"
        raise UserError(
            f"--comm_op {args['comm_op']}: {problem}; set exactly one ratio, as in --keep_ratio 0.01 (which drops 0.99)"
        )
    part = float(1 - dropped if keep is None else keep)
    if not 0 < part <= 1:
        name, value = ("compress_ratio", dropped) if keep is None else ("keep_ratio", keep)
        raise UserError(f"--{name} {value:g}: the fraction kept must be in (0, 1]; try 0.5")
    return part


def sync_flag_effects(args: ParsedArgs) -> Iterator[tuple[str, bool, str]]:
    """Yield (flag, whether it has an effect, what disables it) for the flags that only some optimisers use."""
    name = synchroniser_of(args)
    optimizer = f"--optimizer {args['optimizer']}"
    reads_comm_op = SYNCHRONISERS[name].compresses and args["optimizer"] not in FIXED_COMPRESSOR
    kind = COMPRESSORS.get(args["comm_op"] or "", "") if reads_comm_op else ""
    why = f"--comm_op {args['comm_op']}" if kind else optimizer
    yield ("comm_op", bool(kind), why)
    for flag in ("compress_ratio", "keep_ratio", "quantize_level", "is_biased"):
        yield (flag, bool(kind) and flag in USED[kind], why)
    yield ("consensus_stepsize", name in _synchronisers_using("consensus_stepsize"), optimizer)
    yield ("majority_vote", args["optimizer"] == "sign_sgd", f"{optimizer} (sign_sgd only)")
    for flag in ("compress_warmup_epochs", "mask_momentum"):
        yield (flag, name == "dgc", f"{optimizer} (dgc only)")
    warms_up = name == "dgc" and args["compress_warmup_epochs"] > 0
    yield ("compress_warmup_values", warms_up, "this --optimizer and --compress_warmup_epochs (dgc with warm-up only)")
    adam = args["optimizer"] == ADAM
    for flag in ("adam_beta_1", "adam_beta_2", "adam_eps", "local_adam_memory_treatment"):
        yield (flag, adam, f"{optimizer} (adam only)")
    yield ("local_adam_memory_treatment", not adam or _mixes(args), "workers whose weights are always identical")
    yield ("turn_on_local_step_from", args["local_step"] > 1, "--local_step 1")
    for flag in ("momentum_factor", "use_nesterov"):
        yield (flag, not votes(args), f"{optimizer}, whose majority vote uses a fixed momentum of 0.9")
        yield (flag, not adam, f"{optimizer}, which uses --adam_beta_1 instead")
    always_in_sync = name in (ALLREDUCE, "d_psgd") and args["graph_topology"] == "complete"
    yield ("evaluate_consensus", not always_in_sync, "workers whose weights are always identical")


def _synchronisers_using(field: str) -> Collection[str]:
    """Return the synchronisers to which a `Settings` field applies."""
    return next(flag.requires_sync for flag in HETURUN_FLAGS if flag.field == field)
