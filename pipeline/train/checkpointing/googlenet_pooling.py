"""Run mxnet-googlenet with the pooling that its weights were trained with.

MXNet's max pooling rounds the output size down ("floor"); release 1cac1df rounded it up ("ceil"). Names and shapes of
the weights are the same, so the pooling is recorded beside them: in a checkpoint's settings, an export's metadata and
our PREFIX-symbol.json. A file of ours without that record is from release 1cac1df.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pipeline.core.io.safe_parse import parse_json
from pipeline.settings import Settings
from pipeline.train.checkpointing.migrations import migrate_settings
from pipeline.train.checkpointing.pretrained import open_source

if TYPE_CHECKING:
    from pipeline.train.checkpointing.resume import ResumeState
    from pipeline.train.plan import Task

GOOGLENET = "mxnet-googlenet"
METADATA = {"format": "pt"}  # of every export; transformers looks for it


def with_trained_pooling(
    settings: Settings, task: Task, begun: ResumeState | None, say: Callable[[str], None]
) -> tuple[Settings, Task]:
    """Return settings and task with the pooling of --pooling, else of the checkpoint or of --init.

    Raises:
        UserError: --init cannot be read.
    """
    if settings.model != GOOGLENET:
        return settings, task
    pooling = settings.pooling
    if pooling is None and begun is not None:
        pooling = begun.settings.get("pooling")
    elif pooling is None and settings.init is not None:
        pooling = _pooling_of_initial(settings.init)
    if pooling != "ceil":
        return settings, task
    from pipeline.models.mxnet.inception import with_ceil_pooling  # imports torchvision

    if settings.pooling is None:
        say("these weights were trained with max pooling that rounds up, unlike MXNet's: using --pooling ceil")
    return replace(settings, pooling=pooling), replace(task, model=with_ceil_pooling(task.model))


def export_metadata(stored_settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the safetensors metadata for the weights of a run with these settings."""
    if stored_settings.get("model") != GOOGLENET:
        return dict(METADATA)
    return METADATA | {"pooling": migrate_settings(stored_settings)["pooling"] or "floor"}


def _pooling_of_initial(path: str) -> str | None:
    source = open_source(path)
    if source.format == "mxnet":
        return _pooling_of_params(path)
    metadata = export_metadata(source.metadata) if source.format == "checkpoint" else source.metadata
    return "ceil" if metadata == METADATA else metadata.get("pooling")


def _pooling_of_params(path: str) -> str | None:
    """Return what our description beside PREFIX-EPOCH.params says; None beside MXNet's graph, or without either."""
    try:
        found = parse_json(Path(f"{path.rpartition('-')[0]}-symbol.json").read_bytes())
    except (OSError, ValueError):
        return None
    ours = found.get("heturun") if isinstance(found, dict) else None
    return str(ours.get("pooling", "ceil")) if isinstance(ours, dict) else None
