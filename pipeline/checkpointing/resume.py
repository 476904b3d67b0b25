"""Find the checkpoint that a run resumes, and check that the run may continue from it.

    checkpoint.json     settings, number of training samples     compared with this run's
                        global batch                             may change, with a warning
                        position: epoch, samples done in it      the rest of that epoch is batched again
                        updates                                  counting continues; the learning rate follows the epoch

`MUST_MATCH` and `MAY_CHANGE` generate a table of the manual. Other options may change too, and apply from then on.
Those in `KEPT` have the checkpoint's value unless they are given.
After a change of the batch, `fit` keeps the size of the checkpoint's micro-batches if that divides the new batch, and
`Pipeline` keeps their number. `pipedream` and `2bw` drain at every checkpoint, so a resumed run equals an uninterrupted
one that saves at the same updates.
"""

import dataclasses
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple

from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.core.config.base import FIT
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.loading.epochs import DataPosition
from pipeline.schedules.config import STALE_SCHEDULES, stored_batch_size, stored_microbatches
from pipeline.settings import Settings, default_settings, option
from pipeline.sync.registry import SERVED, chosen
from pipeline.zoo.bert_config import read_shape, shape_of

logger = get_logger(__name__)

WEIGHTS = "its weights"
MUST_MATCH: Mapping[str, str] = MappingProxyType(  # field of Settings -> the part of a checkpoint that depends on it
    {
        "task": WEIGHTS,
        "model": WEIGHTS,
        "norm": WEIGHTS,
        "bert_config": WEIGHTS,
        "untied": WEIGHTS,
        "optimizer": "its optimiser state",
        "dataset": "its position in the data",
        "sequence_length": "its position in the data",
        "seed": "its position in the data",
    }
)
MAY_CHANGE: Mapping[tuple[str, ...], str] = MappingProxyType(  # fields -> the effect of a change
    {
        (
            "placement",
            "partition",
        ): "stages find their weights by name; the rest of the current epoch is divided among the new pipelines",
        (
            "batch_size",
            "accumulate",
        ): "a different [global batch](../guides/checkpoints.md#the-global-batch) gives a warning; "
        "if each pipeline has its own data, `--batch-size` must match within an epoch",
        ("epochs", "max_steps"): "the learning rate follows the new schedule, from the epoch that was reached",
        (
            "pipeline",
            "microbatches",
        ): "they apply from the next batch; unless you set them, a run keeps the checkpoint's micro-batches, and a "
        "script its schedule",
        (
            "learning_rate",
            "lr_schedule",
            "momentum",
            "weight_decay",
        ): "these and the other optimiser options apply from then on; without momentum, the stored one is dropped. "
        "`--learning-rate`, `--momentum` and `--momentum-order` keep the checkpoint's value unless you set them",
        ("norm_rule",): "unless you set it, a run that was started with the exact rule keeps it",
        ("predict_weights",): "unless you pass the flag or its negation, a run keeps the checkpoint's choice",
        ("auto_compile",): "under a preset, a run compiles if the checkpoint's run did, unless you pass this flag, "
        "`--compile` or `--no-compile`",
        ("amp",): "only fp16 has a loss scale: it is dropped otherwise, and reinitialised if none is stored",
        (
            "sync",
            "preduce",
            "adpsgd",
            "local_sgd",
            "outer",
            "fragments",
        ): "the new synchroniser loads the state that it recognises; `--initial-steps` count from the run's start",
        ("compressor",): "it applies from the next update",
        ("data",): "the number of training samples must stay the same; "
        "a bare `--resume` refuses [other samples](../guides/checkpoints.md#other-data)",
        ("image_size", "fast_decode", "vocab"): "the samples are then compared only by their number",
        ("shuffle",): "unless you set it, the checkpoint's order is kept; changing it within an epoch gives a warning",
    }
)


class Kept(NamedTuple):
    """The rule by which a resumed run keeps an option.

    Attributes:
        applies: (this run's settings, the stored ones) -> whether the stored value means something to this run.
        over_preset: the stored value also takes precedence over a preset's.
    """

    applies: Callable[[Settings, Mapping[str, Any]], bool] = lambda settings, stored: True
    over_preset: bool = False


def _is_stale_alike(settings: Settings, stored: Mapping[str, Any]) -> bool:
    synchronisers = {settings.synchroniser, chosen(stored.get)}
    changes_servers = len(synchronisers) > 1 and any(name in SERVED for name in synchronisers)
    return settings.pipeline in STALE_SCHEDULES and stored["pipeline"] in STALE_SCHEDULES and not changes_servers


# Field of Settings -> its rule. The learning rate and the momentum depend on the synchroniser (`sgd_defaults.py`).
KEPT: Mapping[str, Kept] = MappingProxyType(
    {
        "pipeline": Kept(lambda settings, _: settings.task != FIT),
        "stages_per_worker": Kept(),  # only together with the schedule
        "microbatches": Kept(),
        "predict_weights": Kept(_is_stale_alike, over_preset=True),
        "overlap_sync": Kept(lambda _, stored: chosen(stored.get) == "preduce", over_preset=True),
        "auto_compile": Kept(over_preset=True),  # only under a preset that sets it
        "norm_rule": Kept(lambda _, stored: stored["norm_rule"] == "exact"),
        "shuffle": Kept(),
        "every_sample": Kept(),
        "pooling": Kept(),
        "model_ema_decay": Kept(lambda _, stored: stored["model_ema"]),
    }
)


def kept_value(name: str, settings: Settings, stored: Mapping[str, Any]) -> Any:
    """Return what a run keeps of an option in its checkpoint's `stored` settings ({} for a new run), or None."""
    rule = KEPT[name]
    if getattr(Settings, name) is None:  # the default is None, so any other value was given
        is_given = getattr(settings, name) is not None
    else:
        is_given = name in settings.typed or (name in settings.from_preset and not rule.over_preset)
    if is_given or name not in stored or not rule.applies(settings, stored):
        return None
    return stored_microbatches(stored) if name == "microbatches" else stored[name]


@dataclass(frozen=True)
class ResumeState:
    """The checkpoint that a run resumes, with its position in the data and its number of updates.

    Attributes:
        damaged: the damaged checkpoints that were skipped, which the job sets aside.
        init_checksum: stands for the run's initial weights in its further checkpoints; None if they are unknown.
    """

    folder: str
    position: DataPosition
    updates: int
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict, compare=False)  # stored settings, migrated
    damaged: tuple[str, ...] = ()
    init_checksum: str | None = None

    def to_values(self) -> dict[str, Any]:
        return {
            "folder": self.folder,
            "position": list(self.position),
            "updates": self.updates,
            "settings": dict(self.settings),
            "damaged": list(self.damaged),
            "init_checksum": self.init_checksum,
        }

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> ResumeState:
        position = DataPosition.of(*values["position"])
        damaged = tuple(values["damaged"])
        return cls(values["folder"], position, values["updates"], values["settings"], damaged, values["init_checksum"])


class Batching(NamedTuple):
    """How a run's data depend on its batch size.

    Attributes:
        drops_last: an epoch is truncated to whole global batches.
        sets_order: each pipeline reads its own data, which are interleaved batch by batch.
    """

    drops_last: bool = False
    sets_order: bool = False


INDEPENDENT = Batching()


def find_resume_state(
    directory: str,
    settings: Settings,
    *,
    samples: int | None,
    pipelines: int | None = None,
    batching: Batching = INDEPENDENT,
) -> ResumeState:
    """Return the newest checkpoint in `directory`, if this run may resume it.

    Args:
        samples: samples per epoch, before any is dropped; None where only the weights have to fit.
        pipelines: this run's number of pipelines, if it is known.

    Raises:
        UserError: there is no checkpoint, or it is of another model, optimiser or data set.
    """
    from pipeline.checkpointing import dcp  # slow to import

    folder = dcp.latest(directory)
    values = dcp.read_values(folder)
    name = str(folder)
    if local_snapshot(folder):
        name = f"the snapshot of step {values['updates']}"
    check_same(values, settings, samples=samples, folder=name, pipelines=pipelines, batching=batching)
    return ResumeState(str(folder), DataPosition.of(**values["position"]), values["updates"], values["settings"])


def checkpoint_partition(directory: str, pipeline: int | None = None) -> tuple[tuple[int, ...], dict[str, Any]]:
    """Return the blocks per stage of the newest checkpoint in `directory`, if it records them, and its settings.

    The counts are `pipeline`'s if it had a partition of its own, else those of the pipeline that wrote the checkpoint.

    Raises:
        UserError: there is no readable checkpoint.
    """
    from pipeline.checkpointing import dcp

    values = dcp.read_values(dcp.latest(directory))
    partitions = values["partitions"]
    counts = values["partition"]
    if pipeline is not None and pipeline < len(partitions):
        counts = partitions[pipeline] or counts
    return tuple(counts), values["settings"]


def settings_to_resume(settings: Settings) -> Mapping[str, Any]:
    """Return the settings of the newest checkpoint of --resume, before the ranks agree on one; {} if there is none."""
    if settings.resume_directory is not None:
        with suppress(UserError):  # the checkpoint may not exist yet, or be on another host
            return checkpoint_partition(settings.resume_directory)[1]
    return {}


def resume_invariants(settings: Settings) -> dict[str, Any]:
    """Return the values of `MUST_MATCH`, normalised so that an explicit default equals an omitted option."""
    values = {name: getattr(settings, name) for name in MUST_MATCH}
    if settings.task == "bert":
        values["bert_config"] = dataclasses.asdict(shape_of(settings.model, settings.bert_config))
    return values


def check_same(
    values: Mapping[str, Any],
    settings: Settings,
    *,
    samples: int | None,
    folder: str,
    pipelines: int | None = None,
    batching: Batching = INDEPENDENT,
) -> None:
    """Raise `UserError` unless this run may resume a checkpoint with these `values`; warn if its updates differ."""
    was = values["same"]
    now = resume_invariants(settings)
    for name, meaning in MUST_MATCH.items():
        matters = samples is not None or meaning == WEIGHTS
        if matters and name in was and was[name] != now[name]:
            only_weights = "" if meaning == WEIGHTS else ", or --init to load the weights only"
            raise UserError(
                f"{folder} was written with {option(name)} {_shown(was[name])}, but this run has {_shown(now[name])}, "
                f"which would invalidate {meaning}; use the same value{only_weights}"
            )
    if samples is None:
        return
    _check_same_samples(values, settings, samples=samples, batching=batching, folder=folder)
    if pipelines is None:
        return
    global_batch = settings.global_batch_size(pipelines) * settings.accumulate
    warning = global_batch_warning(stored_global_batch(values), global_batch, folder=folder)
    if warning:
        logger.warning(warning)


def _check_same_samples(
    values: Mapping[str, Any], settings: Settings, *, samples: int, batching: Batching, folder: str
) -> None:
    if values["samples"] is None:
        raise UserError(
            f"{folder} was written by heturun.Pipeline or a Trainer; "
            "resume it with that API, or pass --init to load the weights only"
        )
    is_same_size = values["samples"] == samples
    if batching.drops_last:
        is_same_size |= values["samples"] == samples - samples % values["samples_multiple"]
    if batching.sets_order and (values["position"]["samples"] or not is_same_size):
        stored_size = values["settings"]["batch_size"]
        if stored_size != settings.batch_size:
            raise UserError(
                f"{folder} was written with --batch-size {stored_size}, but this run has {settings.batch_size}, which "
                "changes the part of the data that each pipeline reads; use the same value, or --init to load the "
                "weights only"
            )
    if not is_same_size:
        raise UserError(
            f"{folder} was written with {values['samples']} training samples, but this run has {samples}; "
            "use the same data, or --init to load the weights only"
        )


def stored_global_batch(values: Mapping[str, Any]) -> int:
    """Return the samples per update of a checkpoint's run: as recorded, else by its options."""
    stored = values["settings"]
    return int(
        values["global_batch"] or stored_batch_size(stored, pipelines=values["pipelines"]) * stored["accumulate"]
    )


def global_batch_warning(stored: int, global_batch: int, *, folder: str) -> str:
    """Return the warning for a resume that changes the samples per update, else ""."""
    if stored == global_batch:
        return ""
    return (
        f"warning: the global batch changes from {stored} in {folder} to {global_batch}, which changes the size and "
        f"number of updates; to train as before, make batch size x pipelines x accumulation equal {stored}"
    )


def synchroniser_warning(stored: Mapping[str, Any], settings: Settings, *, origin: str) -> str:
    """Return the warning for a resume whose synchroniser differs from the one in the `stored` settings, else ""."""
    before = chosen(stored.get)
    now = settings.synchroniser
    if before == now:
        return ""
    return (
        f"warning: the synchroniser changes from {before} in {origin} to {now}, and training continues from the "
        "saved weights; to compare the two, use a separate --checkpoint for each, or use heturun compare"
    )


def _shown(value: Any) -> str:
    if isinstance(value, dict):
        defaults = default_shape()
        differences = [f"{name} {setting}" for name, setting in value.items() if setting != defaults.get(name)]
        return ", ".join(differences) or "bert-base's"
    return str(value)


def default_shape() -> dict[str, Any]:
    """Return bert-base's configuration; messages show only the differences from it."""
    return dataclasses.asdict(read_shape(default_settings("bert").model))


def table_as_markdown() -> str:
    """Return the manual's table of the options that must match, and that may change, at a resume."""
    rows = ["| option | at a resume |", "|---|---|"]
    flags_by_meaning: dict[str, list[str]] = {}
    for name, meaning in MUST_MATCH.items():
        if name != "task":
            flags_by_meaning.setdefault(meaning, []).append(f"`{option(name)}`")
    for meaning, flags in flags_by_meaning.items():
        rows.append(f"| {', '.join(flags)} | must match the checkpoint, or {meaning} would be invalid |")
    for names, effect in MAY_CHANGE.items():
        flags = [f"`{option(name)}`" for name in names]
        rows.append(f"| {', '.join(flags)} | may change: {effect} |")
    return "\n".join(rows)
