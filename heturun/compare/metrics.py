"""The figures of one training run, from whatever it has left behind: its metrics, its summary, its printed lines.

metrics     window 1   window 2   window 3 ...       a loss and a speed each; those that begin after the warm-up
update     0         20         40         60        are what the speed is taken from
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import harmonic_mean, mean
from typing import Any

from pipeline.core.io.file_format import replica_seconds

Curve = Sequence[tuple[float, float]]

SPEED = re.compile(r"Batch \[\d+\]\s+Speed: ([\d.]+) samples/sec")
EPOCH = re.compile(r"TRAIN\s+loss (\S+).* time ([\d.]+)")
VALIDATION = re.compile(r"EVAL\s+loss (\S+)")
IDLE = re.compile(r"--hetero .* has done nothing: .*")
GROUPS = "groups_of_"  # what counts of groups begin with in a summary
RECENT = 0.1  # the share of the time whose losses count as the loss at its end


@dataclasses.dataclass(frozen=True, kw_only=True)
class RunMetrics:
    """What a run has come to; None for what its logs do not tell.

    Attributes:
        samples_per_s, step_s: of all pipelines together, after the warm-up; the seconds of an update.
        bubble, waited: shares of the whole time in which workers did not compute, and waited for replicas.
        group: replicas that average together, as one of them meets them.
        sent_bytes, peak_bytes: of all workers.
        curve: (seconds of training, loss). validation: the last one's loss.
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

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> RunMetrics:
        """From what JSON has made of `dataclasses.asdict`."""
        return cls(**{**values, "curve": tuple((at, _number(loss)) for at, loss in values["curve"])})


def extract_metrics(
    *,
    events: Iterable[Mapping[str, Any]] = (),
    summary: Mapping[str, Any] | None = None,
    log: str = "",
    warmup: int,
    peaks: Callable[[Iterable[float]], float] = sum,
) -> RunMetrics:
    """The figures of a run.

    Args:
        events: the objects of its --metrics. summary: its summary.json. log: what it printed.
        warmup: updates that do not count in its speed; of printed lines the first one does not.
        peaks: of the workers' memory, the whole; `max` where they are threads, each of which tells that of all.
    """
    found: dict[str, Any] = {}
    for told in (
        _of_log(log),
        _of_summary(summary or {}, peaks),
        _of_events(list(events), warmup),
    ):  # the best comes last
        found |= {name: value for name, value in told.items() if value is not None}
    return RunMetrics(**found)


def loss_at(curve: Curve, seconds: float) -> float | None:
    """The loss after so many seconds: the mean over their last tenth, or the last one before, if none was said in it.

    >>> loss_at([(1, 9.0), (9.5, 2.0), (10, 1.0), (20, 0.0)], 10)
    1.5
    """
    until = [point for point in curve if point[0] <= seconds]
    recent = [loss for at, loss in until if at > (1 - RECENT) * seconds]
    return mean(recent) if recent else next((loss for _, loss in reversed(until)), None)


def _of_events(events: Sequence[Mapping[str, Any]], warmup: int) -> dict[str, Any]:
    """The windows one after the other; a loss of emulated computing says nothing and is left out."""
    windows: list[Mapping[str, Any]] = []
    for event in events:
        if event.get("event") == "window":
            while (
                windows and windows[-1]["update"] >= event["update"]
            ):  # lost in a crash, and done again by a resumed run
                windows.pop()
            windows.append(event)
    update, elapsed_s, curve = 0, 0.0, []
    samples = counted_s = steps = 0.0  # of the windows after the warm-up
    for window in windows:
        seconds = window["step_s"] * max(1, window["update"] - update)
        if update >= warmup:
            samples += window["samples_per_s"] * seconds
            counted_s, steps = counted_s + seconds, steps + window["update"] - update
        update, elapsed_s = window["update"], elapsed_s + seconds
        curve.append((elapsed_s, _number(window.get("loss"))))
    emulated = any(event.get("emulate") for event in events if event.get("event") == "settings")
    losses = [event.get("loss") for event in events if event.get("event") == "validation"]
    return {
        "samples_per_s": samples / counted_s if counted_s else None,
        "step_s": counted_s / steps if steps else None,
        "curve": () if emulated else tuple(curve) or None,
        "validation": _number(losses[-1]) if losses else None,
    }


def _of_summary(summary: Mapping[str, Any], peaks: Callable[[Iterable[float]], float]) -> dict[str, Any]:
    """Of all ranks; its losses are by update, and are taken for evenly spread over the time."""
    if not summary:
        return {}
    whole, losses, validations = summary["totals"], summary["curve"], summary["validations"]
    return {
        "samples_per_s": whole["samples_per_s"],
        "bubble": whole["bubble"],
        "sent_bytes": whole["bytes_sent"],
        "peak_bytes": peaks(rank["peak_bytes"] for rank in summary["ranks"]),
        "curve": tuple((at * whole["seconds"] / losses[-1][0], _number(loss)) for at, loss in losses) or None,
        "validation": _number(validations[-1][1]) if validations else None,
        **_of_mixing([rank for rank in summary["ranks"] if rank["mixing"] and rank["seconds"]]),
    }


def _of_mixing(ranks: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Of those ranks that mix weights with others, or have servers."""
    sizes = Counter[int]()
    for rank in ranks:
        sizes.update({int(name[len(GROUPS) :]): n for name, n in rank["mixing"].items() if name.startswith(GROUPS)})
    met = sum(sizes.values())
    return {
        "waited": mean(replica_seconds(rank["mixing"]) / rank["seconds"] for rank in ranks) if ranks else None,
        "group": sum(size * times for size, times in sizes.items()) / met if met else None,
    }


def _of_log(log: str) -> dict[str, Any]:
    """Lines as the SDPipe reference prints them, too: speeds, and a loss per epoch."""
    speeds = [float(found) for found in SPEED.findall(log)]
    elapsed_s, curve = 0.0, []
    for loss, seconds in EPOCH.findall(log):
        elapsed_s += float(seconds)
        curve.append((elapsed_s, float(loss)))
    validations = VALIDATION.findall(log)
    return {
        "samples_per_s": harmonic_mean(speeds[1:] or speeds) if speeds else None,  # windows have as many samples each
        "curve": tuple(curve) or None,
        "validation": float(validations[-1]) if validations else None,
    }


def _number(value: float | None) -> float:
    """What JSON had no word for is no number."""
    return math.nan if value is None else value
