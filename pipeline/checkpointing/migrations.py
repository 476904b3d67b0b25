"""Migrations of the settings that earlier releases stored in checkpoints and traces.

Stored settings are a JSON object with one entry per field that `Settings` had at the time. `migrate_settings` turns
them into today's fields:

- a field that did not exist yet gets its value from `ADDED_SETTINGS`: the value that describes what the run did,
  which need not be today's default;
- a field whose stored value has changed its meaning is rewritten.

Every new field of `Settings` needs a line in `ADDED_SETTINGS`; tests/unit/checkpointing/test_migrations.py fails
without it.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from pipeline.core.options.flags import from_values
from pipeline.settings import Settings

StoredSettings = dict[str, Any]

# Field of Settings -> its value in a run from before the field existed, as JSON. Write literals, never today's default.
# Where the value depends on the run, give a function of the stored settings; it also sees the lines above its own.
ADDED_SETTINGS: Mapping[str, Any] = MappingProxyType(
    {
        # Absent from release caf1492.
        "norm": "batch",
        "dropout": 0.0,
        "memory_efficient": False,
        "init": None,
        "init_partial": False,
        "partition_data": "random",
        "top_k": None,
        "measure": None,
        "dry_run": False,
        "evaluate": False,
        "stages_per_worker": None,
        "nan": "off",
        "scale_lr": "none",
        "macrobatch_size": 0,
        "warmup_strategy": "linear",
        "adam_betas": [0.9, 0.999],
        "adam_eps": None,
        "warmup_from": 0.0,
        "lr_patience": None,
        "lr_pieces": None,
        "lr_power": None,
        "sync": None,
        "team": 1,
        "compressor": None,
        "topology": None,
        "overlap_steps": None,
        "consensus_stepsize": None,
        "compress_together": 0,
        "compress_warmup": 0,
        "compress_warmup_parts": None,
        "clip_local_norm": None,
        "unmasked_momentum": False,
        "kvstore": None,
        "gc_type": "none",
        "gc_threshold": 0.5,
        "wave": None,
        "staleness": None,
        "push_scale": "mean",
        "check_staleness": False,
        "async_rule": "plain",
        "server_balance": "even",
        "server_replicas": 1,
        "slice_bytes": None,
        "trace": None,
        "checkpoint_errors": "stop",
        # Absent from release 1cac1df as well.
        "motef_lambda": 0.1,
        "norm_rule": "exact",
        "batch_sizes": None,
        "replica_transport": "tcp",
        "log_level": None,
        "grace": None,
        "device": None,
        "loss": None,
        "tf32": "cudnn",
        "activation_compression": None,
        "cudnn_benchmark": "off",
        "momentum_order": None,  # "after": `sync` was stored as ef_sgd for ef_sign_sgd, too
        "no_shared_memory": True,
        "pooling": lambda stored: "ceil" if stored.get("model") == "mxnet-googlenet" else None,
        # Absent from release 3f12d12 as well.
        "every_sample": False,
        "steps_set_length": False,
        "keep_every": 0,
        "eval_steps": None,
        "metric_for_best_model": None,
        "greater_is_better": None,
        "load_best_model_at_end": False,
        "early_stopping_patience": None,
        "early_stopping_threshold": 0.0,
        "report_to": None,
        "chunked_loss": "off",
        "warmup_ratio": None,
        "self_contained": True,
        "snapshot_every": None,
        "no_memory_check": False,
        "microbatch_counts": None,
        "nominal_batch_sizes": None,
        "nominal_microbatches": None,
        "emulate_blocks": None,
        "fragments": None,
        "attempt": None,
        "no_encryption": True,
        "require_encryption": False,
        # Absent from release 7a7ab9a0 as well.
        "stay_split": True,
        # Absent from release 7ddd3acf as well.
        "no_plots": False,
        "shuffle": "rows",
        "extra_in_flight": 0,
        "dynamic_masking": False,
        "val_labels": None,
        "skip_damaged": 0,
        "fast_decode": False,
        "train_crop_size": None,
        "val_crop_size": None,
        "val_resize_size": None,
        "auto_augment": None,
        "ra_magnitude": 9,
        "random_erase": 0.0,
        "mixup_alpha": 0.0,
        "cutmix_alpha": 0.0,
        "label_smoothing": 0.0,
        "model_ema": False,
        "model_ema_steps": 32,
        "model_ema_decay": 0.99998,
        # Absent from release 4f0b6f8c as well.
        "in_flight": None,
        "predict_weights": False,
        "preset": None,
        "from_preset": [],
        "preset_notes": [],
        "global_batch": None,
        # Absent from release 3738643f as well.
        "nccl_duplex": False,
        "preset_unsuited": [],
        "rate_batch": None,
        "log_style": "sdpipe",
        # Absent from release b7731d82 as well.
        "flushes_each_batch": False,
        # Absent from release da5cbc89 as well.
        "typed": [],
        # Absent from release bf364c9d as well.
        "cuda_graphs": "off",
        # Absent from release 60798493 as well.
        "auto_compile": False,
    }
)


def migrate_settings(stored: Mapping[str, Any]) -> StoredSettings:
    """Return stored settings of any release as JSON values with today's fields.

    Nothing is validated: the files that the settings name need not exist any more. Unknown fields are kept.
    """
    migrated = dict(stored)
    if "sync" not in stored and not stored.get("local_sgd"):  # release caf1492 stored 4 in runs without local SGD
        migrated["local_steps"] = None
    if "fragments" not in stored and stored.get("overlap_steps") == 1:  # that default would now overlap DiLoCo's rounds
        migrated["overlap_steps"] = None
    for name, value in ADDED_SETTINGS.items():
        if name not in migrated:
            migrated[name] = value(migrated) if callable(value) else value
    return migrated


def restore_settings(stored: Mapping[str, Any]) -> Settings:
    """Build the `Settings` of a stored run of any release.

    Raises:
        UserError: the settings are invalid, or have fields of a later release.
    """
    return from_values(Settings, migrate_settings(stored))
