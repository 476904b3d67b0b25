"""Momentum, learning rate and momentum order of a run whose user did not set them.

Each value comes from the first of these sources that has it:

    1. the command line, a value passed to `Settings`, or a preset, unless a typed synchroniser has a lower default
    2. the checkpoint that is resumed, unless the run changes to a synchroniser with another default
    3. the synchroniser's defaults, under `--optimizer sgd`
    4. the default of the option; under `--optimizer muon`, torch's momentum for Muon

The consensus step size of MoTEF with the sign compressor is chosen in the same order, under any optimiser.
"""

from collections.abc import Mapping
from typing import Any, cast

from pipeline.core.log import get_logger
from pipeline.core.options.default import Default
from pipeline.core.options.flags import option
from pipeline.core.plugins import is_plugin
from pipeline.settings import Settings
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.config import CompressionConfig
from pipeline.sync.registry import SYNC_FIELDS, SYNCHRONISERS, chosen, momentum_order
from pipeline.train.decisions import Decided

logger = get_logger(__name__, rank_zero_only=True)

FIELDS = ("momentum", "learning_rate")
REDUCED_MOMENTUM = 0.5
MUON_MOMENTUM = 0.95
# Error feedback delivers part of each gradient late, which acts like additional momentum.
DELAYED_BY_COMPRESSION = ("ef_sgd", "dist_sync", "hetpipe")
# At the step size that the sign's contraction factor suggests, 0.46, MoTEF fails to train some small networks.
MOTEF_STEPSIZE = 0.1


def choose_sgd_defaults(
    settings: Settings, *, pipelines: int, synchronised: bool, stored: Mapping[str, Any]
) -> Decided:
    """Return final values for momentum, learning rate and momentum order.

    Args:
        synchronised: whether the synchroniser runs at all; a single pipeline usually trains without it.
        stored: the settings of the checkpoint that is resumed; empty for a new run.
    """
    decided = _order(settings, synchronised=synchronised, stored=stored)
    if synchronised:
        decided |= _consensus_stepsize(settings, stored)
    sync_defaults = synchroniser_defaults({**settings.to_values(), **decided}, pipelines=pipelines)
    stored_sync_defaults = synchroniser_defaults(stored, pipelines=pipelines) if stored else {}
    final: dict[str, Any] = {}
    of_checkpoint = {}
    lowered = {}  # values lowered to the synchroniser's defaults
    too_high = _too_high_in_preset(settings, sync_defaults) if synchronised else {}
    for name, option_default in (_unset(settings) | too_high).items():
        new_run_value = option_default
        if synchronised and name in sync_defaults:
            new_run_value = min(option_default, sync_defaults[name])
        inherits = name in stored and stored_sync_defaults.get(name) == sync_defaults.get(name)
        value = float(stored[name]) if inherits else new_run_value
        needs_momentum = settings.nesterov or settings.sync_momentum == "quasi-global"
        if name == "momentum" and not value and needs_momentum:
            new_run_value = new_run_value or REDUCED_MOMENTUM
            value = new_run_value
        if value == option_default and is_plugin(settings.optimizer):
            continue  # the option stays unset, so that the plugin's default applies
        final[name] = value
        if value != new_run_value:
            of_checkpoint[name] = value
        elif value != option_default:
            lowered[name] = value
    if "learning_rate" in of_checkpoint and stored.get("rate_batch"):  # the rate is scaled as before
        decided["rate_batch"] = stored["rate_batch"]
        if settings.scale_lr == "none" and not settings.is_chosen("scale_lr"):
            decided["scale_lr"] = stored["scale_lr"]
    if of_checkpoint:
        logger.info(
            f"keeping {_as_options(of_checkpoint)} from the checkpoint; set {_names(of_checkpoint)} to override"
        )
    if lowered:
        logger.info(
            f"using {_as_options(lowered)} by default for {_described(settings)}; set {_names(lowered)} to override"
            f"{_rate_advice(settings, lowered)}"
        )
    return decided | cast(Decided, final)


def _too_high_in_preset(settings: Settings, sync_defaults: Mapping[str, float]) -> dict[str, float]:
    """Return a preset's values that exceed the defaults of a synchroniser which the preset has not chosen."""
    if SYNC_FIELDS.intersection(settings.from_preset):
        return {}
    of_preset = {name: getattr(settings, name) for name in sync_defaults if name in settings.from_preset}
    return {name: value for name, value in of_preset.items() if value > sync_defaults[name]}


def synchroniser_defaults(values: Mapping[str, Any], *, pipelines: int) -> dict[str, float]:
    """Return the SGD defaults of the synchroniser that `values`, as from `Settings.to_values`, select.

    >>> synchroniser_defaults({"optimizer": "sgd", "sync": "signum"}, pipelines=4)
    {'momentum': 0.0, 'learning_rate': 0.003}
    """
    name = chosen(values.get)
    entry = SYNCHRONISERS.get(name)
    if entry is None or values["optimizer"] != "sgd":
        return {}
    if name == "dist_async" and pipelines == 1:  # no gradient is stale
        return {"momentum": REDUCED_MOMENTUM} if _is_coarse(name, values) else {}
    defaults = {}
    for field in FIELDS:
        value = getattr(entry, field)
        if value is not None:
            defaults[field] = value
    if name in DELAYED_BY_COMPRESSION and _is_coarse(name, values) and momentum_order(values.get) == "after":
        defaults["momentum"] = REDUCED_MOMENTUM
    return defaults


def _rate_advice(settings: Settings, lowered: Mapping[str, float]) -> str:
    """Return advice if a compressor has lowered the momentum under a given learning rate, which shortens the steps."""
    if settings.synchroniser not in DELAYED_BY_COMPRESSION or "momentum" not in lowered:
        return ""
    if isinstance(settings.learning_rate, Default):
        return ""
    same_steps = settings.learning_rate * (1 - lowered["momentum"]) / (1 - settings.momentum)
    return f". If your learning rate was tuned for momentum {settings.momentum:g}, use --learning-rate {same_steps:g}"


def _is_coarse(name: str, values: Mapping[str, Any]) -> bool:
    """Return whether the synchroniser `name` uses a coarse compressor under these settings."""
    if values.get("gc_type") == "2bit":
        spec = "2bit"
    elif values.get("compressor"):
        spec = values["compressor"]
    elif name == "ef_sgd":
        spec = "sign"
    else:
        spec = "none"
    compressor = COMPRESSORS.get(spec.partition(":")[0])
    return compressor is not None and compressor.coarse


def _order(settings: Settings, *, synchronised: bool, stored: Mapping[str, Any]) -> Decided:
    """Make ef_sgd's momentum order explicit, so that checkpoints record it."""
    if settings.synchroniser != "ef_sgd" or settings.optimizer != "sgd":
        return Decided()
    if not synchronised:  # nothing is compressed, and the optimiser applies the momentum
        return Decided(momentum_order="after")
    order = momentum_order(lambda field: getattr(settings, field))
    if settings.momentum_order is None and chosen(stored.get) == "ef_sgd" and momentum_order(stored.get) != order:
        order = momentum_order(stored.get)
        logger.info(f"keeping --momentum-order {order} from the checkpoint; set --momentum-order to override")
    return Decided(momentum_order=order)


def _consensus_stepsize(settings: Settings, stored: Mapping[str, Any]) -> Decided:
    """Make the step size of MoTEF with the sign compressor explicit, so that checkpoints record it."""

    def is_motef_with_sign(values: Mapping[str, Any]) -> bool:
        return chosen(values.get) == "motef" and values.get("compressor") in (None, "sign")

    if settings.consensus_stepsize is not None or not is_motef_with_sign(settings.to_values()):
        return Decided()
    # A stored None stands for the step size that is derived from the compressor.
    stepsize = stored.get("consensus_stepsize") if is_motef_with_sign(stored) else MOTEF_STEPSIZE
    return Decided(consensus_stepsize=stepsize)


def _unset(settings: Settings) -> dict[str, float]:
    """Return the default of each of `FIELDS` that the user has not set."""
    unset = {}
    for name in FIELDS:
        value = getattr(settings, name)
        if isinstance(value, Default):
            unset[name] = float(value)
    if settings.optimizer == "muon" and "momentum" in unset:
        unset["momentum"] = MUON_MOMENTUM
    return unset


def _as_options(values: Mapping[str, float]) -> str:
    return " ".join(f"{option(name)} {value:g}" for name, value in values.items())


def _names(values: Mapping[str, float]) -> str:
    return " or ".join(map(option, values))


def _described(settings: CompressionConfig) -> str:
    compressor = settings.compressor if settings.gc_type == "none" else settings.gc_type
    if compressor:
        return f"{settings.synchroniser} with the {compressor} compressor"
    return settings.synchroniser
