"""Migrations of the values in a checkpoint. `dcp.read_values` applies them, so its callers know only today's form."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pipeline.checkpointing.migrations import migrate_settings
from pipeline.loading.sampler import TrainSampler


def migrate_checkpoint_values(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a checkpoint of any release in today's form, with its settings migrated."""
    if "settings" not in values:  # a replica's own checkpoint has only states
        return dict(values)
    settings = migrate_settings(values["settings"])
    if "position" not in values:
        values = _from_first_release(values, settings)
    states = {name: state for name, state in values["states"].items() if name != "mixing"}  # follows from the position
    same = {name: value for name, value in settings.items() if name != "bert_config"} | values["same"]
    stream = values.get("stream")
    if not (isinstance(stream, dict) and "start" in stream):  # up to 0.8.0, only a stream's bookmark was stored
        stream = {"start": None, "bookmark": stream}
    optional: dict[str, Any] = {"partition": [], "partitions": [], "fingerprint": None, "order": None}
    return {**optional, **values, "settings": settings, "states": states, "same": same, "stream": stream}


def _from_first_release(values: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the values of release caf1492, which counted batches instead of samples and had no named states."""
    data = values["data"]
    batch_size = settings["batch_size"]
    if settings["microbatches"]:
        microbatches = settings["microbatches"]
    elif settings["pipeline"] in ("gpipe", "1f1b"):
        microbatches = min(4, batch_size)  # release caf1492's default
    else:
        microbatches = 1
    sampler = TrainSampler(
        size=data["samples"], batch_size=batch_size, pipelines=data["pipelines"], microbatches=microbatches
    )
    skipped = values.get("skipped", 0)
    states = {"updates": {"made": values["updates"] - skipped, "skipped": skipped}}
    if settings["amp"] == "fp16" and "scaler" in values:
        states["loss scale"] = dict(zip(("scale", "good_steps"), values["scaler"], strict=True))
    return {
        "states": states,
        **values,
        "position": sampler.position(values["batches"]).to_values(),
        "samples": data["samples"],
        "same": {},
    }
