"""Which options about replicas go together: those of a synchroniser that was not chosen would silently do nothing."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pipeline.core.options.flags import Flag, option
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import is_plugin
from pipeline.core.registry import did_you_mean
from pipeline.core.topologies.registry import parse_topology_name
from pipeline.errors import UserError
from pipeline.sync.compression.registry import COMPRESSORS, read_compressor
from pipeline.sync.registry import (
    ALLREDUCE,
    ELASTIC,
    LOCAL,
    SERVED,
    STORES,
    SWITCHES,
    SYNCHRONISERS,
    canonical_sync_name,
    chosen,
    resolve_local_steps,
)


def check_replicas(settings: Any, flags: Iterable[Flag], *, splits_batches: bool) -> None:
    """Raises `UserError`; `flags` are all there are, `splits_batches` is the schedule's."""
    sync = settings.synchroniser
    _check_one_way(settings)
    ignored = ignored_options(settings)
    for each in flags:
        if each.field in ignored:
            continue
        if each.of and sync not in each.of and not is_plugin(sync) and getattr(settings, each.field) != each.default:
            raise UserError(f"{option(each.field)} needs {_any_of(each.of)}")
    _check_local_sgd(settings)
    _check_compression(settings)
    if settings.compress_warmup_parts is not None:
        _check_warmup_parts(settings)
    if settings.topology is not None and not is_plugin(settings.topology) and not is_path(settings.topology):
        parse_topology_name(settings.topology)
    if settings.sync_momentum != "keep" and sync == "adpsgd" and settings.adpsgd_matching == "async":
        raise UserError("--sync-momentum with --adpsgd: averaging happens at any time; add --adpsgd-matching sync")
    if settings.sync_momentum in ("reset", "quasi-global") and "sync_momentum" not in ignored:
        _check_led_momentum(settings)
    if sync == "hetpipe":
        _check_hetpipe(settings, splits_batches=splits_batches)
    if (is_plugin(sync) or sync in ELASTIC) and settings.amp == "fp16":
        raise UserError(f"--amp fp16 with {_as_given(sync)}: replicas would scale their losses differently; use bf16")


def ignored_options(settings: Any) -> dict[str, tuple[Any, str]]:
    """Return the options that have no effect and are accepted all the same, because release caf1492 accepted them.

    Returns:
        Field of the settings -> (its default, when it has no effect).
    """
    sync, ignored = settings.synchroniser, dict[str, tuple[Any, str]]()
    if settings.local_steps == 4 and sync not in LOCAL and not is_plugin(sync):  # 4 was the default in that release
        ignored["local_steps"] = None, f"with {_as_given(sync)}; add --local-sgd, or leave it out"
    if settings.sync_momentum == "reset" and settings.overlap_sync and sync == "preduce":
        ignored["sync_momentum"] = "keep", "with --overlap-sync, which keeps the momentum; leave one of them out"
    return ignored


def _check_led_momentum(settings: Any) -> None:
    """It changes with every average; quasi-global follows the way from before an update to after it."""
    policy, sync = settings.sync_momentum, settings.synchroniser
    if settings.overlap_sync:
        raise UserError(
            f"--sync-momentum {policy} with --overlap-sync: averages come at any time; leave one of them out"
        )
    if policy == "reset":
        return
    if settings.optimizer != "sgd" or not settings.momentum:
        raise UserError("--sync-momentum quasi-global needs --optimizer sgd and a --momentum")
    local = resolve_local_steps(sync, settings.local_steps)
    for name, steps in (("local_steps", local), ("overlap_steps", settings.overlap_steps)):
        if steps > 1:
            raise UserError(
                f"--sync-momentum quasi-global with {option(name)} {steps}: it needs an average right after every "
                "update; give 1"
            )


def _check_one_way(settings: Any) -> None:
    """There are several ways to choose a synchroniser, and they must agree."""
    switches = [name for name in SWITCHES if getattr(settings, name, False)]
    if "local_sgd" in switches and len(switches) > 1:
        other = next(name for name in ("adpsgd", *switches) if name in switches and name != "local_sgd")
        raise UserError(f"--local-sgd and {option(other)} were both given; give one")
    ways: dict[str, str] = {}  # how it was chosen -> what
    if settings.sync is not None:
        ways[f"--sync {settings.sync}"] = canonical_sync_name(settings.sync)
    if switches:
        switched = "adpsgd" if "adpsgd" in switches else switches[0]
        ways[option(switched)] = switched
    if settings.kvstore is not None:
        if not any(part in settings.kvstore.lower() for part in STORES):
            raise UserError(f"--kvstore {settings.kvstore}: choose from {', '.join(STORES[:3])}, dist_sync, dist_async"
                            f"{did_you_mean(settings.kvstore, ('dist_sync', 'dist_async', *STORES))}")  # fmt: skip
        ways[f"--kvstore {settings.kvstore}"] = chosen(
            lambda field: getattr(settings, field) if field in ("kvstore", "gc_type") else None
        )
    ways |= {
        f"--pipeline {settings.pipeline}": name
        for name, each in SYNCHRONISERS.items()
        if each.schedule == settings.pipeline
    }
    if len(set(ways.values())) > 1:
        raise UserError(f"{' and '.join(ways)} were both given; give one")


def _check_local_sgd(settings: Any) -> None:
    if settings.outer == "none":
        for name in ("outer_momentum", "outer_learning_rate"):
            if getattr(settings, name) is not None:
                raise UserError(f"{option(name)} needs --outer slowmo or --outer diloco")
    if (settings.outer_momentum or 0) >= 1:
        raise UserError(f"--outer-momentum {settings.outer_momentum:g}: expected 0 or more and below 1, or steps grow")
    steps = resolve_local_steps("local_sgd", settings.local_steps)
    if settings.host_steps is not None and steps % settings.host_steps:
        raise UserError(
            f"--host-steps {settings.host_steps} with --local-steps {steps}: "
            "averages across hosts come after a whole number of averages inside them; give a divisor"
        )


def _check_compression(settings: Any) -> None:
    if settings.compressor is not None and not is_plugin(settings.compressor):
        name, _ = read_compressor(settings.compressor)
        if COMPRESSORS[name].needs_shapes and settings.synchroniser in SERVED:
            raise UserError(
                f"--compressor {settings.compressor} with {_as_given(settings.synchroniser)}: servers keep slices of a "
                "vector, which have no rows and columns; choose another, or --sync ef_sgd"
            )
        if COMPRESSORS[name].needs_shapes and settings.compress_together:
            raise UserError(
                f"--compressor {settings.compressor} with --compress-together: several parameters as one have no rows "
                "and columns; leave one of them out"
            )
    if settings.gc_type == "none":
        if settings.gc_threshold != 0.5:
            raise UserError("--gc-threshold needs --gc-type 2bit")
        return
    if settings.compressor is not None:
        raise UserError(f"--gc-type {settings.gc_type} and --compressor {settings.compressor}: give one")
    if settings.synchroniser not in (*SERVED, "ef_sgd"):
        raise UserError(f"--gc-type {settings.gc_type} needs --kvstore or --pipeline hetpipe")


def _check_warmup_parts(settings: Any) -> None:
    if not all(0 < part <= 1 for part in settings.compress_warmup_parts):
        text = ",".join(f"{part:g}" for part in settings.compress_warmup_parts)
        raise UserError(f"--compress-warmup-parts {text}: expected numbers above 0 and up to 1, as in 0.25,0.0625")
    if not settings.compress_warmup:
        raise UserError("--compress-warmup-parts needs --compress-warmup: for how many updates?")


def _check_hetpipe(settings: Any, *, splits_batches: bool) -> None:
    if splits_batches or settings.accumulate > 1 or settings.macrobatch_size:
        several = "accumulate" if settings.accumulate > 1 else "macrobatch_size"
        wrong = (
            f"--pipeline {settings.pipeline}" if splits_batches else f"{option(several)} {getattr(settings, several)}"
        )
        raise UserError(f"{wrong} with hetpipe: it makes an update after every batch, and adds up --wave of them")
    if settings.async_rule.startswith("dc-asgd"):
        raise UserError(
            f"--async-rule {settings.async_rule} with hetpipe: its servers see updates and no gradients; choose "
            "staleness-lr, or --kvstore dist_async"
        )


def _any_of(synchronisers: Iterable[str]) -> str:
    """How one asks for any of them: those that only have `--sync` share one."""
    words = list(map(_as_given, synchronisers))
    plain = "--sync " + "|".join(word.removeprefix("--sync ") for word in words if word.startswith("--sync "))
    return " or ".join(dict.fromkeys(plain if word.startswith("--sync ") else word for word in words))


def _as_given(synchroniser: str) -> str:
    """How one asks for it: "--preduce", "--pipeline hetpipe", "--kvstore dist_sync" or "--sync NAME"."""
    known = SYNCHRONISERS.get(synchroniser)
    if known is None or synchroniser == ALLREDUCE:
        return f"--sync {synchroniser}"
    if known.short:
        return option(synchroniser)
    if known.schedule:
        return f"--pipeline {known.schedule}"
    return f"--kvstore {synchroniser}" if known.servers else f"--sync {synchroniser}"
