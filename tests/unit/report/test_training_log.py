"""`TrainingLog`: progress lines and loss curves mean the same for synchronous and elastic jobs of any size."""

import json
import re
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from pipeline.loading.epochs import StepSchedule
from pipeline.models.criterion import Classification
from pipeline.report.training_log import AsynchronousExchange, SynchronousExchange, TrainingLog, line_due
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import tiny_settings

BATCH = 8


class FakeClock:
    """A fake clock that the test sets."""

    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


LINES: list[list[str]] = []


@pytest.fixture(autouse=True)
def collect_lines() -> Iterator[None]:
    with logged_lines() as lines:
        LINES[:] = [lines]
        yield


class Harness:
    """A `TrainingLog` with its logged lines, a fake clock, and a fake exchange with other pipelines."""

    def __init__(
        self,
        folder: Path,
        *,
        elastic: bool,
        is_logging_rank: bool = True,
        add: Any = dict,
        own_writer: Any = None,
        flops_per_sample: float | None = None,
        **values: Any,
    ) -> None:
        self.said = LINES[-1]
        self.watch = FakeClock()
        self.add = add
        self.told_to_others: list[Any] = []
        self.from_others: list[Any] = []
        settings = tiny_settings(folder, metrics=None, batch_size=BATCH, microbatches=None, pipeline="dp", **values)
        self.step_schedule = StepSchedule(
            batches_per_epoch=10, epochs=2, accumulate=settings.accumulate, validate_every=0
        )
        options: dict[str, Any] = {
            "is_logging_rank": lambda: is_logging_rank, "rate": lambda update: 0.1,
            "progress": lambda *_: None, "busy_s": lambda: 0.0, "device": "cpu", "run_name": "run",
            "clock": self.watch, "own_writer": own_writer, "flops_per_sample": flops_per_sample,
        }  # fmt: skip
        listeners = AsynchronousExchange(self, lambda: is_logging_rank) if elastic else SynchronousExchange(self)
        length = BATCH if elastic else 2 * BATCH  # samples per global batch index: of one pipeline, or of both
        self.journal = TrainingLog(
            settings,
            self.step_schedule,
            Classification(),
            listeners=listeners,
            length=lambda batch_index: length,
            **options,
        )

    def send_to_logger(self, value: Any) -> None:
        self.told_to_others.append(value)

    def received_values(self) -> list[Any]:
        received_values = self.from_others
        self.from_others = []
        return received_values

    def agree(self, record: Any, **options: Any) -> Any:
        return record._replace(by_row={number: self.add(row) for number, row in record.by_row.items()})

    def sum_over_pipelines(self, sums: dict[str, float]) -> dict[str, float]:
        return dict(self.add(sums))

    def sum_to_logging_rank(self, sums: dict[str, float]) -> dict[str, float]:
        return dict(self.add(sums))

    def lines(self) -> list[tuple[int, float, float]]:
        """(batch, speed, accuracy) of every speed line."""
        found = [re.search(r"Batch \[(\d+)\]\tSpeed: (\S+) samples/sec\taccuracy=(\S+)", line) for line in self.said]
        return [(int(m[1]), float(m[2]), float(m[3])) for m in found if m]


def sums(batches: int = 1, *, right: float = 0.5, loss: float = 2.0) -> dict[str, torch.Tensor]:
    samples = float(batches * BATCH)
    values = {"loss": loss * samples, "samples": samples, "correct": right * samples}
    return {name: torch.tensor(value) for name, value in values.items()}


def rows(*updates: float, right: float, loss: float = 2.0) -> list[Any]:
    values = {name: float(value) for name, value in sums(right=right, loss=loss).items()}
    return [[update, values] for update in updates]


@given(st.integers(0, 200), st.integers(1, 30), st.integers(1, 12), st.integers(1, 25))
def test_a_line_is_due_when_a_multiple_within_an_epoch_was_passed(
    before: int, more: int, every: int, per_epoch: int
) -> None:
    passed = [(batch - 1) % per_epoch + 1 for batch in range(before + 1, before + more + 1)]
    expected = any(within % every == 0 for within in passed)
    assert line_due(before, before + more, every=every, per_epoch=per_epoch) == expected


def test_progress_lines_count_batches_and_cover_all_pipelines_under_accumulation(tmp_path: Path) -> None:
    """Of two pipelines, the other has half the accuracy. A batch takes one second."""

    def add(mine: dict[str, float]) -> dict[str, float]:
        return {name: value * (1.5 if "correct" in name else 2.0) for name, value in mine.items()}

    harness = Harness(tmp_path, elastic=False, add=add, accumulate=3, disp_batches=4)
    harness.journal.begin(0, 0)
    for batches, in_it in ((3, 3), (6, 3), (9, 3), (10, 1)):
        harness.watch.now_s = float(batches)
        harness.journal.updated(batches, batches - 1, sums(in_it))
    speed = 2 * BATCH
    assert harness.lines() == [(6, speed, 0.375), (9, speed, 0.375), (10, speed, 0.375)]
    assert harness.journal.log.curve == [(1, 2.0), (2, 2.0), (3, 2.0), (4, 2.0)]
    assert "0 TRAIN loss 2.0000 acc 0.3750" in harness.said[-1]


def test_elastic_throughput_covers_all_replicas(tmp_path: Path) -> None:
    """This replica trains a third of the global batches, two per update. A global batch takes one second."""
    harness = Harness(tmp_path, elastic=True, accumulate=2, disp_batches=4)
    harness.journal.begin(0, 0)
    harness.from_others.append(rows(1.0, 1.0, right=0.0))
    for batch_index in (5, 11, 17):  # with three pipelines: batches 2, 4 and 6 of the step schedule
        harness.watch.now_s = batch_index + 1.0
        harness.journal.updated(batch_index // 3 + 1, batch_index, sums(2))
    assert harness.lines() == [(4, BATCH, pytest.approx(0.5 * 4 / 6, abs=1e-6))]
    assert harness.journal.log.curve == [(1, 2.0), (2, 2.0)], "the last update is read when a line is due"


def test_resumed_elastic_throughput_excludes_earlier_batches(tmp_path: Path) -> None:
    harness = Harness(tmp_path, elastic=True, disp_batches=2)
    harness.journal.begin(4, 8)
    for batch_index in range(8, 16):  # two pipelines
        harness.watch.now_s += 1.0
        harness.journal.updated(batch_index // 2 + 1, batch_index, sums())
    assert {speed for _, speed, _ in harness.lines()} == {BATCH} and len(harness.lines()) == 2


def test_late_joiner_throughput_excludes_batches_before_it_joined(tmp_path: Path) -> None:
    harness = Harness(tmp_path, elastic=True, disp_batches=2)
    harness.journal.begin(0, None)
    harness.journal.joined()
    for batch_index in range(6, 14):
        harness.watch.now_s += 1.0
        harness.journal.updated(batch_index // 2 + 1, batch_index, sums())
    assert {speed for _, speed, _ in harness.lines()} == {BATCH}


def test_last_line_of_an_epoch_includes_all_batches_and_reports(tmp_path: Path) -> None:
    harness: Harness

    def add(mine: dict[str, float]) -> dict[str, float]:
        harness.from_others.append(rows(10.0, right=0.0, loss=4.0))  # a report that arrives before the sum returns
        return mine

    harness = Harness(tmp_path, elastic=True, add=add, disp_batches=100)
    harness.journal.begin(0, 0)
    harness.watch.now_s = 19.0
    harness.journal.updated(10, 18, sums())
    harness.watch.now_s = 20.0
    harness.journal.stopped(10, 20, {"groups_of_2": 4.0}, pipeline=0, samples=8.0)
    assert harness.lines() == [(10, BATCH, 0.25)]
    assert harness.journal.log.curve == [(10, 3.0)], "the mean over both pipelines"


def test_trailing_batches_without_reports_get_no_line(tmp_path: Path) -> None:
    """The loss of such a line would be NaN, which looks like divergence."""
    harness = Harness(tmp_path, elastic=True, disp_batches=10)
    harness.journal.begin(0, 0)
    harness.watch.now_s = 19.0
    harness.journal.updated(10, 18, sums())
    harness.watch.now_s = 20.0
    harness.journal.stopped(10, 20, {}, pipeline=0, samples=8.0)
    assert harness.lines() == [(10, BATCH, 0.5)]


def test_non_logging_rank_sends_its_metrics(tmp_path: Path) -> None:
    harness = Harness(tmp_path, elastic=True, is_logging_rank=False, disp_batches=2)
    harness.journal.begin(0, 0)
    for batch_index in range(3):
        harness.journal.updated(batch_index + 1, batch_index, sums(loss=float("inf") if batch_index else 2.0))
    (received_values,) = harness.told_to_others
    assert [update for update, _ in received_values] == [1.0, 2.0]
    assert received_values[0][1]["loss"] == 16.0 and received_values[1][1]["loss"] is None, "JSON has no word for it"


def test_sync_point_without_work_is_no_error(tmp_path: Path) -> None:
    harness = Harness(tmp_path, elastic=True)
    harness.journal.begin(0, 0)
    harness.journal.stopped(10, 20, {}, pipeline=0, samples=0.0)
    assert harness.said[-1].startswith("0 TRAIN loss nan")


def test_script_writer_gets_its_pipelines_metrics_on_a_non_logging_rank(tmp_path: Path) -> None:
    class Script:
        heard: ClassVar[list[tuple[str, Any]]] = []

        def write(self, event: str, values: Any) -> None:
            self.heard.append((event, values.get("acc")))

        def close(self) -> None: ...

    def add(mine: dict[str, float]) -> dict[str, float]:
        return {name: value * (1.5 if "correct" in name else 2.0) for name, value in mine.items()}

    harness = Harness(tmp_path, elastic=False, is_logging_rank=False, add=add, disp_batches=10, own_writer=Script())
    harness.journal.begin(0, 0)
    for batch in range(10):
        harness.journal.updated(batch + 1, batch, sums())
    assert Script.heard[-2:] == [("pipeline", 0.5), ("train", 0.375)]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # TensorBoard's thread raises
def test_records_wait_while_the_disk_is_full_and_none_is_lost_or_broken(tmp_path: Path, capsys: Any) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    def validate(updates: range) -> None:
        for update in updates:
            log.validated(update, {"loss": 8.0, "samples": 8.0, "correct": 4.0}, {"eval_score": update})

    harness = Harness(tmp_path, elastic=False)
    log = harness.journal
    log.begin(0, 0)
    validate(range(1, 4))
    (metrics,) = tmp_path.rglob("metrics.jsonl")
    before = metrics.read_text()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(before) + 20, limits[1]))  # room for a part of a line
    try:
        validate(range(4, 8))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert metrics.read_text() == before
    validate(range(8, 11))
    log.close()

    records = [json.loads(line) for line in metrics.read_text().splitlines()]
    assert [record["update"] for record in records if record["event"] == "validation"] == list(range(1, 11))
    board = EventAccumulator(str(tmp_path / "runs/run"))
    board.Reload()
    assert {point.step for point in board.Scalars("eval/score")} == set(range(1, 11))
    assert sum("cannot be written at the moment (File too large)" in line for line in harness.said) == 2
