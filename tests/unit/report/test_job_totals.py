"""Every record of metrics has the time, samples and attempt of the whole job, whichever pipeline writes it."""

import json

import pytest

from pipeline.report.job_totals import JobTotals, Totals, last_attempt_in
from tests.unit.report.test_training_log import BATCH, FakeClock, Harness, collect_lines, sums

__all__ = ["collect_lines"]


class Records(list):
    def write(self, event, values):
        self.append({"event": event, **values})

    def close(self): ...

    def totals(self, event):
        return [Totals(*(record[name] for name in Totals._fields)) for record in self if record["event"] == event]


def train(harness, batch_indices):
    """Train these global batches of two pipelines, each in one second."""
    for batch_index in batch_indices:
        harness.watch.now_s += 1.0
        harness.journal.updated(batch_index // 2 + 1, batch_index, sums())


def test_pauses_and_untrained_batches_do_not_count():
    clock = FakeClock()
    totals = JobTotals(lambda batch_index: 3 if batch_index == 4 else 8, clock)
    clock.now_s = 100.0
    totals.resume()
    clock.now_s = 102.0
    totals.reach(5)
    totals.reach(2)  # a slower pipeline's batch
    totals.pause()
    clock.now_s = 150.0
    assert totals.now() == Totals(2.0, 35, 1)
    totals.resume()
    totals.leave_out([1, 4])
    clock.now_s = 151.0
    assert totals.now() == Totals(3.0, 24, 1)


def test_a_resumed_run_continues_the_totals_and_the_epoch_although_it_numbers_its_batches_anew(tmp_path):
    first = Harness(tmp_path, elastic=True)
    first.journal.begin(0, 0)
    train(first, range(8))
    first.journal.pause()
    first.watch.now_s += 60.0
    state = json.loads(json.dumps(first.journal.gather_state()))

    records = Records()
    second = Harness(tmp_path, elastic=True, own_writer=records)
    second.watch.now_s = 5000.0
    second.journal.restore(state)
    second.journal.begin(7, 14)
    train(second, range(14, 20))
    second.journal.stopped(10, 20, {}, pipeline=0, samples=0.0)
    assert records.totals("settings") == [Totals(8.0, 8 * BATCH, 2)]
    assert records.totals("train") == [Totals(14.0, 14 * BATCH, 2)]
    assert records[-1]["seconds"] == 14.0


def test_a_pipeline_that_joins_continues_the_totals_of_the_one_that_it_copies(tmp_path):
    live = Harness(tmp_path, elastic=True)
    live.journal.begin(0, 0)
    train(live, range(10))
    live.journal.sent(5, {"bytes": 700.0, "payload_bytes": 600.0})

    records = Records()
    late = Harness(tmp_path, elastic=True, own_writer=records)
    late.journal.begin(0, None)
    late.journal.pause()
    late.journal.take_over(json.loads(json.dumps(live.journal.running_state())), age_s=4.0)
    late.journal.joined()
    train(late, range(14, 20))
    late.journal.stopped(10, 20, {}, pipeline=0, samples=0.0)
    late.journal.sent(10, {"bytes": 50.0, "payload_bytes": 40.0})
    assert records.totals("train") == [Totals(20.0, 20 * BATCH, 1)]
    assert records[-1]["bytes"] == 750.0


@pytest.mark.parametrize(
    ("text", "attempt"),
    [('{"attempt": 2}\n{"attempt": 3}\n{"attem', 3), ('{"event": "window"}\n{"attempt": null}\n[]\n', 0), (None, 0)],
)
def test_an_attempt_that_saved_nothing_is_found_in_the_metrics(tmp_path, text, attempt):
    path = tmp_path / "metrics.jsonl"
    if text is not None:
        path.write_text(text)
    assert last_attempt_in(path) == attempt
