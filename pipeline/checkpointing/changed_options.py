"""List the options in which a resumed run differs from the one that wrote its checkpoint."""

from collections.abc import Container, Mapping
from typing import Any

from pipeline.checkpointing.resume import MUST_MATCH
from pipeline.core.config.output import CheckpointConfig, LoggingConfig
from pipeline.core.config.training import PlacementConfig
from pipeline.core.options.flags import as_typed, flags_of, option
from pipeline.schedules.config import stored_microbatches
from pipeline.settings import FLAGS, Settings
from pipeline.sync.registry import SYNC_FIELDS, chosen

# An option in neither of these two tuples is assumed to affect training.
_OF_THE_JOB = (CheckpointConfig, LoggingConfig, PlacementConfig)
_WITHOUT_EFFECT = (
    *("preset", "init", "init_partial", "data", "vocab", "workers", "test_io", "evaluate", "nan"),
    *("hetero", "emulate", "emulate_blocks"),
    *("top_k", "val_labels", "val_crop_size", "val_resize_size"),
    *("recompute", "memory_efficient", "chunked_loss", "compile", "channels_last", "cudnn_benchmark", "cuda_graphs"),
    "auto_compile",
    *("heartbeat_timeout", "min_replicas", "consensus_every", "check_staleness", "replica_transport"),
    *("server_balance", "server_replicas", "slice_bytes"),
)


def changed_options(stored: Mapping[str, Any], settings: Settings, *, among: Container[str] | None = None) -> list[str]:
    """Describe each option that matters to training and differs from the `stored`, migrated settings.

    Args:
        among: the fields to compare; by default all.
    """
    compared = {flag.field for flag in FLAGS if among is None or flag.field in among}
    ignored = {flag.field for config in _OF_THE_JOB for flag in flags_of(config)} - {"activation_compression"}
    ignored |= {*_WITHOUT_EFFECT, *MUST_MATCH, *SYNC_FIELDS}
    if settings.steps_set_length:  # --epochs follows from --max-steps
        ignored.add("epochs")
    if settings.shuffle is None:  # the data are not in shards
        ignored.add("shuffle")
    if stored["microbatches"] is None and stored_microbatches(stored) == settings.microbatches:  # the default is kept
        ignored.add("microbatches")
    before = _as_given(stored)
    now = _as_given(settings.to_values())

    changes = []
    if compared & SYNC_FIELDS and chosen(stored.get) != settings.synchroniser:
        changes.append(f"--sync {settings.synchroniser} (was {chosen(stored.get)})")
    for flag in FLAGS:
        name = flag.field
        if name in compared and name not in ignored and before[name] != now[name]:
            changes.append(_describe(name, before[name], now[name]))
    scales_as_before = settings.scale_lr == stored["scale_lr"] != "none"
    if among is None and scales_as_before and settings.rate_batch != stored["rate_batch"]:
        changes.append(f"--scale-lr relative to {_batch(settings.rate_batch)} (was {_batch(stored['rate_batch'])})")
    return changes


def _as_given(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings with the batch sizes and micro-batches of all pipelines, as they were before any relaunch."""
    given = dict(values)
    sizes = values["nominal_batch_sizes"] or values["batch_sizes"]
    if sizes:
        given["batch_size"] = sizes if len(set(sizes)) > 1 else sizes[0]
    given["microbatches"] = values["microbatch_counts"] or values["microbatches"]
    return given


def _describe(name: str, before: object, now: object) -> str:
    if isinstance(before, bool) and isinstance(now, bool):
        return f"{option(name)} (was off)" if now else f"no {option(name)} (was set)"
    was = "not given" if before is None else _text(name, before)
    if now is None:
        return f"no {option(name)} (was {was})"
    return f"{option(name)} {_text(name, now)} (was {was})"


def _text(name: str, value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return as_typed(name, value).removeprefix(f"{option(name)} ")


def _batch(samples: int | None) -> str:
    return "one batch" if samples is None else f"a global batch of {samples}"
