"""Migrations of the values in a checkpoint. `dcp.read_values` applies them, so its callers know only today's form."""

from collections.abc import Mapping
from typing import Any

from pipeline.checkpointing.migrations import migrate_settings
from pipeline.loading.sampler import TrainSampler
from pipeline.schedules.config import stored_batch_size, stored_microbatches

# Key -> its value in a checkpoint that lacks it. None stands for unknown.
ABSENT_VALUES: Mapping[str, Any] = {
    "partition": (),
    "partitions": (),
    "fingerprint": None,
    "order": None,
    "threads": None,
    "global_batch": None,
    "command": None,  # up to release 0.11.0
    "collates_parts": True,  # up to release 0.13.0
}


def migrate_checkpoint_values(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a checkpoint of any release in today's form, with its settings migrated.

    They gain "samples_multiple": under `drop_last`, "samples" may have been cut to a multiple of it.
    """
    values = _with_current_scheduler(values)
    if "settings" not in values:  # a replica's own checkpoint has only states
        return values
    settings = migrate_settings(values["settings"])
    if "position" not in values:
        values = _from_first_release(values, settings)
    states = {name: state for name, state in values["states"].items() if name != "mixing"}  # follows from the position
    same = {name: value for name, value in settings.items() if name != "bert_config"} | values["same"]
    stream = values.get("stream")
    if not (isinstance(stream, dict) and "start" in stream):  # up to 0.8.0, only a stream's bookmark was stored
        stream = {"start": None, "bookmark": stream}
    multiple = 1
    if "global_batch" not in values:  # up to 0.2.0, the samples were counted after truncation
        multiple = stored_batch_size(settings, pipelines=values["pipelines"])
    converted = {"settings": settings, "states": states, "same": same, "stream": stream, "samples_multiple": multiple}
    return {**ABSENT_VALUES, **values, **converted}


def _with_current_scheduler(values: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the state of a user's scheduler. Its length and its arguments are None if they were not recorded."""
    states = values.get("states", {})
    scheduler = states.get("scheduler") or {}
    if "update" not in scheduler:
        return dict(values)
    absent: dict[str, Any] = {
        "steps": scheduler["update"],
        "pace": [],
        "length": None,
        "functions": None,
        "built": None,
    }
    return {**values, "states": {**states, "scheduler": absent | scheduler}}


def _from_first_release(values: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the values of release caf1492, which counted batches instead of samples and had no named states."""
    data = values["data"]
    microbatches = stored_microbatches(settings) or 1
    sampler = TrainSampler(
        size=data["samples"], batch_size=settings["batch_size"], pipelines=data["pipelines"], microbatches=microbatches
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
        "pipelines": data["pipelines"],
        "same": {},
    }
