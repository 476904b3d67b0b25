"""Extract a training run's metrics from its --metrics file, its summary.json or its printed log.

The --metrics file has the loss and the job's totals after each window of steps. Throughput is taken from the windows
that start after the warm-up. If there are many windows, the last is left out too, since in it the pipelines drain and
wait for a straggler.
"""

import dataclasses
import math
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import harmonic_mean, mean
from typing import Any, NamedTuple

import numpy as np

from heturun.compare.records import Gap, History, Record, read_history
from pipeline.core.io.encoding import nan_if_null
from pipeline.core.io.file_format import replica_seconds
from pipeline.core.warnings_file import NOT_COMPRESSED
from pipeline.sync.registry import GOSSIPING, SYNC_FIELDS, chosen

Curve = Sequence[tuple[float, float]]

SPEED = re.compile(r"(?:Batch \[\d+\]\s+Speed:|step [\d,]+/.*, lr .*,) ([\d.,]+) samples/s")
EPOCH = re.compile(r"TRAIN\s+loss (\S+).* time ([\d.]+)")
VALIDATION = re.compile(r"(?:EVAL\s+|step [\d,]+(?:/.*)?: eval_)loss ([^\s,]+)")
IDLE = re.compile(r"--hetero .* has done nothing: .*")
WARNING = re.compile(r"\b(?:warning|[A-Z]\w*Warning): (.*\S)")
GROUPS = "groups_of_"  # prefix of the group-size counters in a summary
OF_UPDATES = ("global_batch", "gradient_age", "weight_lag")  # fields in the record of a run's start
MANY_WINDOWS = 10
SHORT_WINDOW = 0.25  # as a share of the samples of the window before
RECENT = 0.1  # the loss at time t is averaged over this last fraction of t
TOTALS = ("trained_s", "trained_samples", "attempt")  # fields in every record
# Numeric fields of a validation's record that are not metrics.
NOT_METRICS = ("epoch", "trained_epochs", "update", "samples", "format", *TOTALS)
# Fields of the settings record that do not affect training.
NOT_SETTINGS = (
    *("event", "batches", "typed", "from_preset", "preset_unsuited", "preset_notes", "resume", *TOTALS, *SYNC_FIELDS),
    *("out", "runs", "name", "metrics", "checkpoint", "export", "trace", "no_plots", "log_level", "log_style"),
)


class Validation(NamedTuple):
    """A validation's metrics, and what the run had spent until then.

    Attributes:
        seconds: training time, without start-up, validations and checkpoints.
        samples: samples trained by all pipelines.
        sent_bytes: bytes sent between replicas.
        metrics: the values, keyed by their names without `eval_`.
        step, epochs: the updates and the epochs until then; None if the file does not record them.
    """

    seconds: float
    samples: float
    sent_bytes: float
    metrics: Mapping[str, float]
    step: int | None = None
    epochs: float | None = None


@dataclasses.dataclass(frozen=True, kw_only=True)
class RunMetrics:
    """Metrics of one run; a metric is None if the run's output lacks it.

    Attributes:
        samples_per_s, step_s: total throughput and step time, after the warm-up.
        bubble, waited: fractions of the run in which workers were idle, and waited for replicas.
        group: mean size of the averaging group that a replica finds itself in.
        trained_s, trained_samples: the totals of the whole job.
        sent_bytes, peak_bytes: totals over all workers.
        replica_bytes: the part of `sent_bytes` that went to replicas, or to and from parameter servers.
        validation: the last validation loss.
        curve: (training time in seconds, loss).
        curve_samples: the samples behind each of its points; empty if they are unknown.
        global_batch: samples per update.
        gradient_age: the most updates that a pipeline makes between a batch's forward and its own update.
        weight_lag: how far a pipeline's weights may lag behind the others', in words.
        traffic_curve: (bytes sent between replicas, loss).
        settings: the options in effect, and what start-up has decided.
        warnings: the warnings in the run's log, and notes on whatever else limits its figures.
        is_unfinished: the run has not ended, so the figures cover the training so far.
        gaps: where its metrics file lacks records, as after a full disk.
        workers: the number of workers.
        is_simulated: the figures are predicted.
        progress: of a simulated run, the samples/s times the estimate of its sample efficiency.
    """

    samples_per_s: float | None = None
    step_s: float | None = None
    bubble: float | None = None
    waited: float | None = None
    group: float | None = None
    sent_bytes: float | None = None
    peak_bytes: float | None = None
    validation: float | None = None
    curve: Curve = ()
    curve_samples: Sequence[float] = ()
    validations: Sequence[Validation] = ()
    global_batch: int | None = None
    gradient_age: int | None = None
    weight_lag: str | None = None
    trained_s: float | None = None
    trained_samples: float | None = None
    replica_bytes: float | None = None
    traffic_curve: Curve = ()
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    warnings: Sequence[str] = ()
    is_unfinished: bool = False
    gaps: Sequence[Gap] = ()
    workers: float | None = None
    is_simulated: bool = False
    progress: float | None = None

    def has_gap_before(self, position: int) -> bool:
        """Return whether records are missing between the validation at `position`, or the end, and the one before."""
        steps = [0, *(validation.step or 0 for validation in self.validations), math.inf]
        return any(start < steps[position + 1] and end > steps[position] for start, end in self.gaps)

    @property
    def has_gap_at_end(self) -> bool:
        """Whether the last of the `validations` may not be the run's last."""
        return self.has_gap_before(len(self.validations))

    @property
    def uncompressed(self) -> str:
        """The note on a run whose compressor did nothing; "" for any other run."""
        lines = list(filter(NOT_COMPRESSED.match, self.warnings))
        if not lines:
            return ""
        is_of_activations = [line.startswith("--activation-compression") for line in lines]
        if all(is_of_activations):
            return "no activation was compressed"
        if self.settings.get("activation_compression") and not any(is_of_activations):
            return "no gradient or weight was compressed"
        return "nothing was compressed"

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> RunMetrics:
        """Rebuild the fields that results.json stores."""
        curves: dict[str, Any] = {}
        for name in ("curve", "traffic_curve"):
            curves[name] = tuple((at, nan_if_null(loss)) for at, loss in values.get(name, ()))
        curves["curve_samples"] = tuple(values.get("curve_samples", ()))
        validations = tuple(
            Validation(seconds, samples, sent_bytes, {name: nan_if_null(metrics[name]) for name in metrics}, *position)
            for seconds, samples, sent_bytes, metrics, *position in values.get("validations", ())
        )
        warnings = tuple(values.get("warnings", ()))
        gaps = tuple((start, end) for start, end in values.get("gaps", ()))
        return cls(**{**values, **curves, "validations": validations, "warnings": warnings, "gaps": gaps})


def extract_metrics(
    *,
    events: Iterable[Record] = (),
    summary: Mapping[str, Any] | None = None,
    log: str = "",
    warmup: int,
    peaks: Callable[[Iterable[float]], float] = sum,
) -> RunMetrics:
    """Combine a run's outputs into its metrics, preferring `events` to `summary` and `summary` to `log`.

    Args:
        events: the records of its --metrics file.
        summary: its summary.json.
        log: its printed output.
        warmup: steps excluded from the throughput; in `log`, the first speed line is excluded instead.
        peaks: combines the workers' peak memory; `max` for threads, which each report the whole process.
    """
    history = read_history(list(events))
    found: dict[str, Any] = {}
    warnings: list[str] = []
    for source in (_from_log(log), _from_summary(summary or {}, peaks), _from_history(history, warmup)):
        warnings += source.pop("warnings", ())
        found |= {name: value for name, value in source.items() if value is not None}
    if history.attempts > 1:
        found.pop("sent_bytes", None)  # the summary counts only the last attempt's bytes
    return RunMetrics(**found, warnings=tuple(warnings))


def without_numbers(warning: str) -> str:
    """Return what a warning has in common with its repeats on other ranks and in other rounds."""
    return re.sub(r"\d[\d.,]*", "#", warning)


def loss_at(curve: Curve, seconds: float, samples: Sequence[float] = ()) -> float | None:
    """Return the mean loss over the last tenth of `seconds`, or the last earlier loss if that interval has none.

    The points are weighted by their `samples`, if these are given.

    >>> loss_at([(1, 9.0), (9.5, 2.0), (10, 1.0), (20, 0.0)], 10, [4, 3, 1, 4])
    1.75
    """
    weights = samples or [1.0] * len(curve)
    until = [(at, loss, weight) for (at, loss), weight in zip(curve, weights, strict=True) if at <= seconds]
    recent = [point for point in until if point[0] > (1 - RECENT) * seconds] or until[-1:]
    if not recent:
        return None
    _, losses, weights = zip(*recent, strict=True)
    return float(np.average(losses, weights=weights))


def value_at_samples(validations: Sequence[Validation], metric: str, samples: float) -> float | None:
    """Return a metric after `samples` samples, interpolated between two validations; None outside their range."""
    if not validations or not validations[0].samples <= samples <= validations[-1].samples:
        return None
    values = [validation.metrics.get(metric, math.nan) for validation in validations]
    return float(np.interp(samples, [validation.samples for validation in validations], values))


def _from_history(history: History, warmup: int) -> dict[str, Any]:
    """Read the --metrics records. Losses under --emulate are meaningless and omitted."""
    windows = history.of_kind("window")
    settings = history.last("settings")
    if settings.get("snapshot_every"):  # under --replan, later attempts have the launcher's layouts and shares
        settings = history.of_kind("settings")[0]
    start = history.last("start")
    found = {
        **{name: start.get(name) for name in OF_UPDATES},
        **_speed(windows, warmup, is_whole=bool(start) or not settings.get("batches")),
        "settings": _settings(settings) or None,
        "warnings": [*_describe_attempts(history), *_describe_skipped_shares(history)],
    }
    counted = history.of_kind("window", "train", "validation")
    if counted:
        last = max(counted, key=lambda record: record.get("trained_s", 0.0))
        found |= {"trained_s": last.get("trained_s"), "trained_samples": last.get("trained_samples")}
    sent = history.last("sent")
    if sent and windows and sent["update"] >= windows[-1]["update"]:  # else the job has sent more since
        found["replica_bytes"] = sent["bytes"]
    if history.last("validation"):
        found["validation"] = nan_if_null(history.last("validation").get("loss"))
    if settings.get("emulate"):
        found["curve"] = ()  # this also discards the curves from the summary and the log
    else:
        points = _loss_points(windows)
        found["curve"] = tuple((point.seconds, point.loss) for point in points) or None
        found["curve_samples"] = tuple(point.samples for point in points)
        found["validations"] = _validations(history)
        found["traffic_curve"] = _traffic_curve(history, points)
    return found


class _LossPoint(NamedTuple):
    """The mean loss of some samples, and the update and the training time at their end."""

    update: int
    seconds: float
    samples: float
    loss: float


def _loss_points(windows: Sequence[Record]) -> list[_LossPoint]:
    """Return the windows' losses. A window of very few samples, as at an epoch's end, joins the one before it."""
    points: list[_LossPoint] = []
    trained = 0.0
    previous_samples = 0.0
    for window in windows:
        samples = max(1.0, window.get("samples") or window["trained_samples"] - trained)
        trained = window["trained_samples"]
        point = _LossPoint(window["update"], window["trained_s"], samples, nan_if_null(window.get("loss")))
        if samples < SHORT_WINDOW * previous_samples:
            earlier = points.pop()
            total = earlier.samples + samples
            point = point._replace(samples=total, loss=(earlier.samples * earlier.loss + samples * point.loss) / total)
        previous_samples = samples
        points.append(point)
    return points


def _traffic_curve(history: History, points: Sequence[_LossPoint]) -> Curve:
    """Return the losses against the bytes sent, which are recorded at sync points and interpolated in between."""
    updates = [0]
    sent_bytes = [0.0]
    for sent in history.one_per_update("sent"):
        updates.append(sent["update"])
        sent_bytes.append(sent["bytes"])
    curve = []
    for point in points:
        if point.update <= updates[-1]:
            curve.append((float(np.interp(point.update, updates, sent_bytes)), point.loss))
    return tuple(curve)


def _speed(windows: Sequence[Record], warmup: int, *, is_whole: bool) -> dict[str, float | None]:
    """Return the throughput and the step time; `is_whole` if the first window is the job's first."""
    points = list(windows)
    if is_whole:
        points.insert(0, {"update": 0, "trained_s": 0.0, "trained_samples": 0})
    points = [point for point in points if point["update"] >= warmup]
    if len(windows) >= MANY_WINDOWS and len(points) > 2:
        points.pop()
    if len(points) < 2:
        return {}
    first = points[0]
    last = points[-1]
    seconds = last["trained_s"] - first["trained_s"]
    samples = last["trained_samples"] - first["trained_samples"]
    steps = last["update"] - first["update"]
    return {"samples_per_s": samples / seconds if seconds else None, "step_s": seconds / steps if steps else None}


def _settings(record: Record) -> dict[str, Any]:
    """Return a run's settings, with one name for the several options that may choose its synchroniser."""
    settings = {name: value for name, value in record.items() if name not in NOT_SETTINGS}
    if not settings:
        return {}
    return {"synchroniser": chosen(record.get), **settings}


def _describe_attempts(history: History) -> list[str]:
    if history.attempts == 1:
        return []
    warning = f"it was started {history.attempts} times; idle time, sync wait and memory are those of the last attempt"
    if history.repeated_s:
        warning += f", and its times exclude {history.repeated_s:,.1f} s of training that had to be repeated"
    return [warning]


def _describe_skipped_shares(history: History) -> list[str]:
    """Warn if a pipeline was lost in a job where each trains only its own share, since the totals count all shares."""
    settings = history.last("settings")
    has_own_shares = (
        chosen(settings.get) in GOSSIPING
        or settings.get("partition_data", "random") != "random"
        or len(set(settings.get("batch_sizes") or ())) > 1
    )
    if has_own_shares and any(epoch.get("lost") for epoch in history.of_kind("train")):
        return ["its sample count and throughput are overstated: they include the skipped batches of a lost pipeline"]
    return []


def _validations(history: History) -> tuple[Validation, ...]:
    traffic = history.one_per_update("sent")
    sent_at = [sent["update"] for sent in traffic]
    sent_bytes = [0.0, *(sent["bytes"] for sent in traffic)]
    updates_per_epoch = _updates_per_epoch(history)
    validations = []
    for record in history.one_per_update("validation"):
        epochs = record.get("trained_epochs")
        if epochs is None and updates_per_epoch:
            epochs = record["update"] / updates_per_epoch
        metrics = {}
        for name, value in record.items():
            if name not in NOT_METRICS and isinstance(value, int | float | None):
                metrics[name.removeprefix("eval_")] = nan_if_null(value)
        validation = Validation(
            seconds=record["trained_s"],
            samples=record["trained_samples"],
            sent_bytes=sent_bytes[bisect_right(sent_at, record["update"])],
            metrics=metrics,
            step=record["update"],
            epochs=epochs,
        )
        validations.append(validation)
    return tuple(validations)


def _updates_per_epoch(history: History) -> int | None:
    """Return the length of an epoch at the start of the run, for files whose validations do not count epochs."""
    batches = history.last("start").get("iterations")
    settings = history.of_kind("settings")
    if not batches or not settings:
        return None
    updates: int = math.ceil(batches / settings[0].get("accumulate", 1))
    return updates


def _from_summary(summary: Mapping[str, Any], peaks: Callable[[Iterable[float]], float]) -> dict[str, Any]:
    """Read summary.json. Its losses are indexed by step; steps are assumed to be evenly spaced in time."""
    if not summary:
        return {}
    totals = summary["totals"]
    losses = summary["curve"]
    validations = summary["validations"]
    return {
        "samples_per_s": totals["samples_per_s"],
        "bubble": totals["bubble"],
        "workers": len(summary["ranks"]),
        "trained_s": totals["seconds"],
        "trained_samples": totals.get("samples"),
        "sent_bytes": totals["bytes_sent"],
        "peak_bytes": peaks(rank["peak_bytes"] for rank in summary["ranks"]),
        "curve": tuple((at * totals["seconds"] / losses[-1][0], nan_if_null(loss)) for at, loss in losses) or None,
        "validation": nan_if_null(validations[-1][1]) if validations else None,
        **_of_replicas([rank for rank in summary["ranks"] if rank["seconds"]]),
    }


def _of_replicas(ranks: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return what a summary's ranks say about their synchronisation."""
    mixing = [rank for rank in ranks if rank["mixing"]]
    if mixing:
        return _from_mixing(mixing)
    pipelines = {rank["pipeline"] for rank in ranks}
    if len(pipelines) == 1:
        return {"replica_bytes": 0.0}
    waits = [_share(rank["reduce_s"], rank) for rank in ranks if rank.get("reduce_s") is not None]
    return {"waited": mean(waits), "group": len(pipelines)} if waits else {}


def _from_mixing(ranks: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return sync wait and group size over the ranks that average weights or use parameter servers."""
    sizes = Counter[int]()
    for rank in ranks:
        sizes.update({int(name[len(GROUPS) :]): n for name, n in rank["mixing"].items() if name.startswith(GROUPS)})
    count = sum(sizes.values())
    sent = [rank["mixing"].get("mixed_bytes") for rank in ranks]
    lost = sorted({pipeline for rank in ranks for pipeline in rank["mixing"].get("lost", ())})
    return {
        "warnings": [f"pipeline {pipeline} was lost during the run" for pipeline in lost],
        "replica_bytes": None if None in sent else sum(sent),
        "waited": mean(_share(replica_seconds(rank["mixing"]), rank) for rank in ranks),
        "group": sum(size * times for size, times in sizes.items()) / count if count else None,
    }


def _share(seconds: float, rank: Mapping[str, Any]) -> float:
    """Return a share of a rank's time. Up to release 0.10.0 that time lacked the waits at sync points."""
    return min(1.0, seconds / float(rank["seconds"]))


def _from_log(log: str) -> dict[str, Any]:
    """Read the throughput and the losses from printed lines; only SDPipe's lines have the times that a curve needs."""
    speeds = [float(found.replace(",", "")) for found in SPEED.findall(log)]
    elapsed_s = 0.0
    curve = []
    for loss, seconds in EPOCH.findall(log):
        elapsed_s += float(seconds)
        curve.append((elapsed_s, float(loss)))
    validations = VALIDATION.findall(log)
    warnings: dict[str, str] = {}
    for warning in (*WARNING.findall(log), *NOT_COMPRESSED.findall(log)):
        if not IDLE.match(warning):  # the idle warning qualifies a conclusion, and is printed next to it
            warnings.setdefault(without_numbers(warning), warning)
    return {
        "warnings": list(warnings.values()),
        # all windows have the same sample count
        "samples_per_s": harmonic_mean(speeds[1:] or speeds) if speeds else None,
        "curve": tuple(curve) or None,
        "validation": float(validations[-1]) if validations else None,
    }
