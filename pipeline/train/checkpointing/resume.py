"""What a resumed run takes from its checkpoint before it is built: how far the other came, and whether it may go on.

    checkpoint.json     settings, what must stay, samples of the data set    compared with this run's
                        position: epoch, samples of it                       the rest of that epoch is cut anew
                        updates                                              counted on; the rate follows the epoch

`MUST_MATCH` and `MAY_CHANGE` are the table of docs/checkpoints.md: what must stay, and what follows from some of the changes.
Options that stand in neither may change, and act from there on.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from pipeline.data.epochs import DataPosition
from pipeline.data.sampler import TrainSampler
from pipeline.errors import UserError
from pipeline.models.bert_config import read_shape, shape_of
from pipeline.settings import Settings, default_settings, option
from pipeline.train.checkpointing.migrations import migrate_settings

WEIGHTS = "its weights"
MUST_MATCH: Mapping[str, str] = MappingProxyType(  # field of Settings -> what would mean something else
    {
        "task": WEIGHTS,
        "model": WEIGHTS,
        "norm": WEIGHTS,
        "bert_config": WEIGHTS,
        "untied": WEIGHTS,
        "optimizer": "what it has learnt of the gradients",
        "dataset": "its position in the data",
        "sequence_length": "its position in the data",
        "batch_size": "its position in the data",
        "seed": "its position in the data",
    }
)
MAY_CHANGE: Mapping[tuple[str, ...], str] = MappingProxyType(  # fields -> what follows from a change
    {
        (
            "placement",
            "partition",
        ): "any number of stages finds its weights by name, any number of pipelines its samples: the rest of a begun "
        "epoch is cut anew from where it was left",
        ("epochs", "max_steps"): "the rate follows the new curve at the same part of the run; an epoch's number counts",
        ("pipeline", "microbatches", "accumulate"): "the next batch is cut and updated in the new way",
        (
            "learning_rate",
            "lr_schedule",
            "momentum",
            "weight_decay",
        ): "they and all else of the optimiser act from there on; without momentum, the old one is left out. A "
        "`--learning-rate`, `--momentum` or `--momentum-order` that is not given stays the checkpoint's",
        ("amp",): "a loss scale belongs to fp16: it is left out elsewhere, and begun anew where there was none",
        (
            "sync",
            "preduce",
            "adpsgd",
            "local_sgd",
            "outer",
        ): "a synchroniser goes on with what it knows of the old one's state; --initial-steps are the run's first",
        ("data", "image_size", "vocab"): "as long as there are as many samples as before",
    }
)


@dataclass(frozen=True)
class ResumeState:
    """How far the run has come that is gone on with: its checkpoint, position, and updates."""

    folder: str
    position: DataPosition
    updates: int
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict, compare=False)  # the stored ones, migrated

    def to_values(self) -> dict[str, Any]:
        return {
            "folder": self.folder,
            "position": list(self.position),
            "updates": self.updates,
            "settings": dict(self.settings),
        }

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> ResumeState:
        return cls(values["folder"], DataPosition(*values["position"]), values["updates"], values.get("settings", {}))


def find_resume_state(directory: str, settings: Settings, *, samples: int | None) -> ResumeState:
    """The newest checkpoint in `directory`, if this run may go on from it.

    `samples`: to train on; None: nothing is trained, and only its weights have to fit.

    Raises:
        UserError: no checkpoint, or one of another model, optimiser or data.
    """
    from pipeline.train.checkpointing import dcp  # slow to import

    folder = dcp.latest(directory)
    values = migrate_checkpoint_values(dcp.read_values(folder))
    check_same(values, settings, samples=samples, folder=str(folder))
    return ResumeState(str(folder), DataPosition(**values["position"]), values["updates"], values["settings"])


def checkpoint_settings(directory: str) -> dict[str, Any]:
    """Return the settings of the newest checkpoint in `directory`, migrated to today's fields.

    Raises:
        UserError: there is no readable checkpoint.
    """
    from pipeline.train.checkpointing import dcp

    return migrate_settings(dcp.read_values(dcp.latest(directory))["settings"])


def resume_invariants(settings: Settings) -> dict[str, Any]:
    """The values of `MUST_MATCH`, an option that was given like one that was left to its default."""
    values = {name: getattr(settings, name) for name in MUST_MATCH}
    if settings.task == "bert":
        values["bert_config"] = dataclasses.asdict(shape_of(settings.model, settings.bert_config))
    return values


def check_same(values: Mapping[str, Any], settings: Settings, *, samples: int | None, folder: str) -> None:
    """Whether a run with these settings, over so many samples, may go on from a checkpoint with these values."""
    was, now = values["same"], resume_invariants(settings)
    for name, meaning in MUST_MATCH.items():
        matters = samples is not None or meaning == WEIGHTS
        if matters and name in was and was[name] != now[name]:
            raise UserError(
                f"{folder} was written with {option(name)} {_shown(was[name])}, this run has {_shown(now[name])}, so "
                f"that {meaning} would mean something else; give the same, or start afresh"
            )
    if samples is not None and values["samples"] != samples:
        raise UserError(
            f"{folder} was written over {values['samples']} training samples, this run has {samples}; "
            "give the same data, or start afresh"
        )


def _shown(value: Any) -> str:
    if isinstance(value, dict):
        shape = default_shape()
        return ", ".join(f"{name} {each}" for name, each in value.items() if each != shape.get(name)) or "bert-base's"
    return str(value)


def default_shape() -> dict[str, Any]:
    """bert-base's, beside which others are shown."""
    return dataclasses.asdict(read_shape(default_settings("bert").model))


def migrate_checkpoint_values(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a checkpoint of any release in today's form, with its settings migrated."""
    settings = migrate_settings(values["settings"])
    if "position" not in values:
        values = _from_first_form(values, settings)
    states = {name: state for name, state in values["states"].items() if name != "mixing"}  # follows from the position
    same = {name: settings[name] for name in MUST_MATCH if name != "bert_config"} | values["same"]
    return {**values, "settings": settings, "states": states, "same": same}


def _from_first_form(values: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the values of release caf1492, which counted batches instead of samples and had no named states."""
    data, batch_size = values["data"], settings["batch_size"]
    microbatches = settings["microbatches"] or (min(4, batch_size) if settings["pipeline"] in ("gpipe", "1f1b") else 1)
    plan = TrainSampler(
        size=data["samples"], batch_size=batch_size, pipelines=data["pipelines"], microbatches=microbatches
    )
    skipped = values.get("skipped", 0)
    states = {"updates": {"made": values["updates"] - skipped, "skipped": skipped}}
    if settings["amp"] == "fp16" and "scaler" in values:
        states["loss scale"] = dict(zip(("scale", "good_steps"), values["scaler"], strict=True))
    return {
        "states": states,
        **values,
        "position": plan.position(values["batches"])._asdict(),
        "samples": data["samples"],
        "same": {},
    }


def table_as_markdown() -> str:
    """The table of docs/checkpoints.md."""
    rows = ["| at a resume | |", "|---|---|"]
    kept: dict[str, list[str]] = {}
    for name, meaning in MUST_MATCH.items():
        if name != "task":
            kept.setdefault(meaning, []).append(f"`{option(name)}`")
    rows += [
        f"| {', '.join(names)} | must stay: {meaning} would mean something else |" for meaning, names in kept.items()
    ]
    rows += [
        f"| {', '.join(f'`{option(n)}`' for n in names)} | may change: {what} |" for names, what in MAY_CHANGE.items()
    ]
    return "\n".join(rows)
