"""Reproduce ChocoSGD's log lines from the events that a run writes to --metrics.

    --metrics     settings  start  window  window ... train  validation ...        events in order
    ChocoLog      ─────────────────► runtime: {'time': ..., 'epoch': 0.04, ...} ({'split': 'train'})

In ChocoSGD each worker logs its own figures; here one line aggregates all workers since the previous line.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from operator import gt, lt
from typing import Any

from pipeline.core.io.encoding import nan_if_null
from pipeline.core.options.piecewise_lr import Piece

MIB = 2**20
LABELS: Mapping[str, str] = {  # action letter -> label in ChocoSGD's timer
    "L": "load_data",
    "F": "forward_pass",
    "B": "backward_pass",
    "U": "sync.apply_grad",
    "J": "sync.gossip_model",
}
RULE = "-" * 43
IMAGE_METRICS: Mapping[str, tuple[str, int]] = {
    "loss": ("loss", 1),
    "top1": ("acc", 100),
    "top5": ("acc5", 100),
}  # ChocoSGD's name -> (heturun's name, scale)
TEXT_METRICS: Mapping[str, tuple[str, int]] = {"loss": ("loss", 1), "ppl": ("ppl", 1)}


@dataclass
class ChocoLog:
    """Formatter of metrics events as ChocoSGD log lines.

    Attributes:
        message_bytes: bytes that a worker sends per step.
        batch_size: batch size per worker.
        iterations: training batches per worker and epoch.
        tests: validation batches per worker.
        records: the entries of log-1.json so far.
    """

    message_bytes: int
    batch_size: int
    iterations: int
    tests: int = 0
    records: list[dict[str, Any]] = field(default_factory=list)
    _epochs: int = 0
    _done: dict[int, list[tuple[float, dict[str, float]]]] = field(default_factory=dict)  # epoch -> (samples, metrics)
    _best: tuple[float, int, float] | None = None  # top1 or perplexity, update, epoch

    def lines(self, event: Mapping[str, Any], *, time: str) -> list[str]:
        """Return the lines for one event; `time` has the form 2020-09-01 12:00:00."""
        handlers = {
            "settings": self._settings,
            "start": self._start,
            "window": self._window,
            "validation": self._validation,
            "consensus": self._consensus,
        }
        handler = handlers.get(event["event"])
        return [] if handler is None else list(handler(event, time))

    def _settings(self, event: Mapping[str, Any], time: str) -> Iterator[str]:
        """Record the number of epochs, since a resumed run has no `start` event."""
        self._epochs = event["epochs"]
        yield from ()

    def _start(self, event: Mapping[str, Any], time: str) -> Iterator[str]:
        self._epochs = event["epochs"]
        self.iterations = event["iterations"]
        yield (
            f"\nData Stat: we have {self._epochs} epochs, {self.iterations} mini-batches per device for training. "
            f"{self.tests} mini-batches per device for val. The batch size: {self.batch_size}."
        )
        yield "=>>>> start training and validation.\n"
        yield "=>>>> enter the training.\n"

    def _window(self, event: Mapping[str, Any], time: str) -> Iterator[str]:
        """Yield a training line with the running means of the current epoch."""
        epoch = event["epoch"]
        update = event["update"]
        self._done = {epoch: self._done.get(epoch, [])}  # drop finished epochs
        rows = self._done[epoch]
        rows.append((event["samples"], _measured(event)))
        total = sum(samples for samples, _ in rows) or 1.0
        values = {
            "time": time,
            "rank": 0,
            "epoch": epoch + event["batch"] / self.iterations,
            "local_index": update,
            "n_bits_to_transmit": round(self.message_bytes / MIB, 4),
            **{name: sum(samples * row[name] for samples, row in rows) / total for name in rows[-1][1]},
        }
        yield self._record("runtime", values, {"split": "train"})

    def _validation(self, event: Mapping[str, Any], time: str) -> Iterator[str]:
        epoch = float(event["epoch"] + 1)
        measured = _measured(event)
        values = {"time": time, "rank": 0, "epoch": epoch, **measured}
        what, better = ("ppl", lt) if "ppl" in measured else ("top1", gt)
        yield "Enter validation phase."
        yield self._record("runtime", values, {"split": "test", "type": "averaged_model"})
        if self._best is None or better(measured[what], self._best[0]):
            self._best = (measured[what], event["update"], epoch)
        best, update, when = self._best
        yield (
            f"{time}\tbest performance at local index {update}{' ' * 9}(best epoch {when:.3f}, "
            f"current epoch {epoch:.3f}): {best}."
        )
        yield "Finished validation."
        if epoch < self._epochs:
            yield "\nReshuffle the dataset."

    def _consensus(self, event: Mapping[str, Any], time: str) -> Iterator[str]:
        """Yield the consensus distance, which measures how far the workers are from their average."""
        values = {"time": time, "rank": 0, "local_index": event["update"], "distance": event["distance"]}
        yield self._record("stat", values, {"split": "train", "type": "averaged_model"})

    def _record(self, what: str, values: dict[str, Any], tags: dict[str, str]) -> str:
        self.records.append({"measurement": what, **values, **tags})
        return f"{what}: {values} ({tags})"


def _measured(event: Mapping[str, Any]) -> dict[str, float]:
    """Return an event's metrics under ChocoSGD's names and scales."""
    table = TEXT_METRICS if "ppl" in event else IMAGE_METRICS
    return {name: scale * nan_if_null(event[ours]) for name, (ours, scale) in table.items() if ours in event}


def timer_summary(trace: Mapping[str, Any], *, pipeline: int = 0) -> list[str]:
    """Return ChocoSGD's timer table for one worker: count and mean duration of each action in the trace.

    The last column is the action's share of the time between its first start and its last end.
    """
    rows = {label: list(_spans(trace["traceEvents"], letters, pipeline)) for letters, label in LABELS.items()}
    rows = {label: spans for label, spans in rows.items() if spans}
    if not rows:
        return []
    averages = {label: sum(end - start for start, end in spans) / len(spans) for label, spans in rows.items()}
    lines = ["--- Timer summary ------------------------", "  Event   |  Count | Average time |  Frac."]
    for label, spans in sorted(rows.items()):
        share = 100 * averages[label] * len(spans) / max(1e-12, spans[-1][1] - spans[0][0])
        lines.append(f"- {label:30s} | {len(spans):6d} | {averages[label]:11.5f}s | {share:5.1f}%")
    total = sum(average for label, average in averages.items() if "." not in label)
    return [*lines, RULE, f"- {'total_averaged_time':30s}| {len(spans):6d} | {total:11.5f}s |", RULE]


def _spans(events: Sequence[Mapping[str, Any]], letters: str, pipeline: int) -> Iterator[tuple[float, float]]:
    """Yield (start, end), in seconds, of the trace events of one action and pipeline."""
    for event in events:
        if event["ph"] == "X" and event["pid"] == pipeline and event["cat"] == letters:
            yield event["ts"] / 1e6, (event["ts"] + event["dur"]) / 1e6


def parameter_lines(values: Iterable[tuple[str, Any]]) -> list[str]:
    """Return the lines that list the run's flags."""
    return ["\n\nparameters: ", *(f"\t{name}\t{value}" for name, value in values)]


def platform_lines(host: str, *, gpus: Sequence[int], world: Sequence[int], near: Mapping[int, float]) -> list[str]:
    """Return the lines on rank 0's host, device and mixing weights (`near`); `world` has every worker's device."""
    known = {
        "n_nodes": len(world),
        "world": ",".join(map(str, world)),
        "rank": 0,
        "device": list(gpus),
        "on_cuda": bool(gpus),
        "get_neighborhood": dict(sorted(near.items())),
    }
    where = f"GPU-{list(gpus)}" if gpus else "CPU"
    return [
        f"\n\nexperiment platform: rank 0 on {host} {where}",
        *(f"\t{name}: {value}" for name, value in known.items()),
    ]


def scheduler_line(curve: Sequence[Piece]) -> str:
    begins = [0, *(piece.end for piece in curve)]
    fields = list(pairwise(begins))
    rates = [[piece.first, piece.last] for piece in curve]
    shapes = {number: piece.shape for number, piece in enumerate(curve)}
    return f"\nDefine scheduler: epoch_fields={fields}, lr_fields={rates}, lr_schedulers={shapes}\n"


def data_lines(data: str, samples: int, *, workers: int, batch_size: int, iterations: int) -> list[str]:
    """Return the lines on the data set and a worker's share of it."""
    part = samples // workers
    used = "partitioned data and use subdata" if workers > 1 else "used whole data"
    return [
        f"Create dataset: {data} for rank 0.",
        f"Data partition: {used}.",
        f"Data stat: we have {samples} samples for train, load {part} data for process (rank 0). The batch size is "
        f"{batch_size}, number of batches is {iterations}.",
        "Defined dataset.",
        "consistent model for process (rank 0)",
    ]


def model_line(arch: str, num_parameters: int) -> str:
    return f"=> creating model '{arch}. total params for process 0: {num_parameters / 1e6}M"


def lr_scaling_line(factor: float, rate: float) -> str:
    return f"learning rate will be scaled by the factor of {factor:g}. The scaled lr={rate}"
