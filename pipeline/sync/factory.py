"""Factory functions that build synchronisers from a `SyncConfig`; other factories are in their algorithms' files."""

from collections.abc import Callable, Mapping
from math import inf
from types import MappingProxyType
from typing import Any

from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.errors import UserError
from pipeline.schedules.pipedream import pipedream_window
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.sparsification import QuantisedTopK
from pipeline.sync.config import (
    SPARSELOCO_DENSITY,
    SPARSELOCO_QUANTISERS,
    AveragingConfig,
    CompressionConfig,
    SyncConfig,
)
from pipeline.sync.gradient.allreduce import AllReduce
from pipeline.sync.gradient.ef_sgd import EfSgd
from pipeline.sync.model_averaging.adpsgd import AdPsgd, MatchedAdPsgd
from pipeline.sync.model_averaging.fragments import FragmentSchedule
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps, WeightedLocalSgd
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo, OuterOptimiser, OuterRule, SlowMo
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.model_averaging.streaming_diloco import RESIDUAL_DECAY, StreamingDiLoCo
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.parameter_server.dist_async import SQUARES, DistAsync
from pipeline.sync.parameter_server.dist_sync import DistSync
from pipeline.sync.parameter_server.hetpipe import HetPipe
from pipeline.sync.protocol import BaseSynchroniser
from pipeline.sync.registry import momentum_order, resolve_local_steps

REFERENCE_WAVE = 10  # SDPipe's number of updates between two pulls
NO_RULES: Mapping[str, Any] = MappingProxyType({})


def allreduce(settings: SyncConfig) -> BaseSynchroniser:
    return AllReduce()


def partial_reduce(settings: AveragingConfig) -> BaseSynchroniser:
    return PartialReduce(timing="background" if settings.overlap_sync else "blocking")


def adpsgd(settings: AveragingConfig) -> BaseSynchroniser:
    return MatchedAdPsgd() if settings.adpsgd_matching == "sync" else AdPsgd(seed=settings.seed)


def local_sgd(settings: SyncConfig) -> BaseSynchroniser:
    if settings.streams:
        return _streaming(settings)
    plan = LocalSteps(
        local_steps=resolve_local_steps("local_sgd", settings.local_steps),
        initial_steps=settings.initial_steps,
        single_process=settings.initial_step_method == "single_process",
        host_steps=settings.host_steps,
    )
    rule = OUTER_RULES[settings.outer](settings.outer_momentum, settings.outer_learning_rate)
    outer = None if rule is None else OuterOptimiser(rule)
    if settings.batch_sizes and settings.unequal_batches:
        return WeightedLocalSgd(plan, outer, settings.batch_sizes)
    return LocalSgd(plan, outer)


def _streaming(settings: SyncConfig) -> BaseSynchroniser:
    """Build Streaming DiLoCo or SparseLoCo, which is always sparse: a quantiser encodes the values that it keeps."""
    schedule = FragmentSchedule(
        local_steps=resolve_local_steps("local_sgd", settings.local_steps),
        fragments=settings.fragments or 1,
        overlap=settings.overlap_steps or 0,
    )
    compressor = make_compressor(settings.compressor or "none", settings)
    if settings.outer == "diloco":
        rule = _diloco(settings.outer_momentum, settings.outer_learning_rate)
        return StreamingDiLoCo(schedule, rule, compressor, seed=settings.seed)
    if (settings.compressor or "none") in SPARSELOCO_QUANTISERS:
        compressor = QuantisedTopK(SPARSELOCO_DENSITY, compressor)
    rule = DiLoCo(momentum=0.0, outer_learning_rate=settings.outer_learning_rate or 1.0)
    return StreamingDiLoCo(schedule, rule, compressor, decay=RESIDUAL_DECAY, seed=settings.seed)


def ef_sgd(settings: SyncConfig) -> BaseSynchroniser:
    compressor = make_compressor(compressor_name(settings) or "sign", settings)
    momentum = settings.momentum if momentum_before_compression(settings) else 0.0
    return EfSgd(
        compressor,
        unit=1 / _gradient_scale(settings),
        seed=settings.seed,
        momentum=momentum,
        nesterov=settings.nesterov,
    )


def momentum_before_compression(settings: SyncConfig) -> bool:
    """Return whether weight decay and momentum are applied before compression, instead of by the optimiser."""
    return momentum_order(lambda field: getattr(settings, field)) == "before"


def staleness_bound(settings: SyncConfig) -> float:
    """Return HetPipe's staleness bound D. `--wave reference` follows SDPipe: D is infinite for ResNets, 0 for BERT."""
    if settings.staleness is not None:
        return settings.staleness
    if settings.wave == "reference":
        return 0.0 if settings.task == "bert" else inf
    return 1.0


def hetpipe(settings: SyncConfig) -> BaseSynchroniser:
    """Build HetPipe."""
    reference = settings.wave == "reference"
    return HetPipe(
        _client(settings, {"async": settings.async_rule}),
        length=REFERENCE_WAVE if reference else settings.wave,  # type: ignore[arg-type]
        push_every=1 if reference else None,
        staleness=staleness_bound(settings),
        accumulate=settings.accumulate,
        in_flight=lambda stages: pipedream_window(0, settings.stage_placement(stages)),
        mean=settings.push_scale == "mean",
        looks_ahead=settings.looks_ahead,
        batch_size=_gradient_scale(settings),
        timing="background" if settings.overlap_sync else "blocking",
        checks=settings.check_staleness,
    )


def dist_sync(settings: SyncConfig) -> BaseSynchroniser:
    return DistSync(_client(settings), batch_size=_gradient_scale(settings))


def dist_async(settings: SyncConfig) -> BaseSynchroniser:
    """Build the asynchronous parameter-server worker; the configured optimiser runs on the servers."""
    state = OPTIMIZERS[settings.optimizer].server_state if settings.optimizer in OPTIMIZERS else None
    if state is None:
        raise UserError(f"--optimizer {settings.optimizer} cannot run on parameter servers; choose --sync dist_sync")
    optimizer = {
        "name": settings.optimizer,
        "learning_rate": settings.learning_rate,
        "momentum": settings.momentum,
        "nesterov": settings.nesterov,
        "weight_decay": settings.weight_decay,
        "betas": settings.adam_betas,
        "eps": settings.adam_eps,
        "warmup_strategy": settings.warmup_strategy,
    }
    layer_wise = settings.optimizer in ("lars", "lamb") or settings.warmup_strategy == "lars"
    keys = (*state, *([SQUARES] if settings.async_rule == "dc-asgd-adaptive" else []))
    rules = {
        "async": settings.async_rule,
        "optimizer": optimizer,
        "keys": sorted(keys),
        "spares_norms": settings.no_decay_norm_bias,
    }
    weights = _client(settings, rules, keys, whole=layer_wise)
    return DistAsync(weights, batch_size=_gradient_scale(settings))


def _client(
    settings: SyncConfig, rules: Mapping[str, Any] = NO_RULES, keys: tuple[str, ...] = (), *, whole: bool = False
) -> ParameterServerClient:
    name = compressor_name(settings)
    return ParameterServerClient(
        compressor=None if name in (None, "none") else make_compressor(name, settings),
        seed=settings.seed,
        slice_bytes=settings.slice_bytes,
        rules={**rules, "compressor": None if name == "none" else name},
        keys=keys,
        whole=whole,
    )


def compressor_name(settings: CompressionConfig) -> str | None:
    """Return `--compressor`, or the equivalent of MXNet's `--gc-type` and `--gc-threshold`."""
    return settings.compressor if settings.gc_type == "none" else f"{settings.gc_type}:{settings.gc_threshold!r}"


def _gradient_scale(settings: CompressionConfig) -> int:
    """Return the factor on a mean gradient before compression: 2bit's threshold refers to sums over a batch."""
    return settings.batch_size if (compressor_name(settings) or "").startswith("2bit") else 1


def _slowmo(momentum: float | None, rate: float | None) -> OuterRule:
    return SlowMo(beta=0.5 if momentum is None else momentum, alpha=1.0 if rate is None else rate)


def _diloco(momentum: float | None, rate: float | None) -> DiLoCo:
    return DiLoCo(momentum=0.9 if momentum is None else momentum, outer_learning_rate=0.7 if rate is None else rate)


OUTER_RULES: Mapping[str, Callable[[float | None, float | None], OuterRule | None]] = MappingProxyType(
    {"none": lambda momentum, rate: None, "slowmo": _slowmo, "diloco": _diloco}
)
