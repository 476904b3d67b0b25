"""The safetensors metadata of exported weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pipeline.train.checkpointing.migrations import migrate_settings

GOOGLENET = "mxnet-googlenet"  # its exports record the pooling, see `googlenet_pooling.py`
METADATA = {"format": "pt"}  # of every export; transformers looks for it


def export_metadata(stored_settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the safetensors metadata for the weights of a run with these settings."""
    if stored_settings.get("model") != GOOGLENET:
        return dict(METADATA)
    return METADATA | {"pooling": migrate_settings(stored_settings)["pooling"] or "floor"}
