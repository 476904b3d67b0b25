"""The timeline of a job shows steady steps, injected stalls, and rounds with their groups."""

from unittest import mock

import pytest

from pipeline.core.trace import STALL, Span, steady_part
from pipeline.report.summary import write_reports
from tests.helpers.threaded_jobs import train_here


def in_turn(pipeline, text, *, start=0):
    return [Span(pipeline, 0, action, time, time + 1) for time, action in enumerate(text.split(), start)]


def test_the_steady_part_ends_when_a_pipeline_drains_and_begins_when_all_have_recorded():
    early = in_turn(0, "F1 B0 U0 F2 B1 U1 F3 B2 U2 B3 U3")
    late = in_turn(1, "F1 B0 U0 F2 B1 U1 F3 B2 U2", start=2)
    *shown, stall = steady_part([*early, *late], [Span(0, 0, STALL, 0.0, 1.0), Span(1, 0, STALL, 6.5, 9.0)])
    assert (min(span.start for span in shown), max(span.end for span in shown)) == (2, 7)
    assert stall == Span(1, 0, STALL, 6.5, 7)


def test_a_single_step_is_shown_whole():
    spans = in_turn(0, "F0 F1 B0 B1 U1")
    assert steady_part(spans) == spans


@pytest.mark.parametrize("sync", ["preduce", "adpsgd"])
def test_a_job_records_its_stalls_and_rounds(tmp_path, monkeypatch, sync):
    monkeypatch.delenv("HETURUN_NO_PLOTS")
    job = {"sync": sync, "hetero": "random:probability=1,seconds=0.005", "heartbeat_timeout": 60}
    with mock.patch("pipeline.train.run.write_reports", wraps=write_reports) as writing:
        train_here(tmp_path, pipelines=2, task={"train_size": 160}, trace_steps=20, **job)
    _, reports = writing.call_args.args
    marks = [mark for report in reports for mark in report.marks]
    assert {mark.action for mark in marks} == {STALL, "round 0,1"}
    for report in reports:
        for stall in (mark for mark in report.marks if mark.action == STALL):
            assert stall.end - stall.start == pytest.approx(0.005, abs=1e-5)
            assert any(span.start <= stall.start < span.end for span in report.spans)
    assert (tmp_path / "out/timeline.pdf").read_bytes().startswith(b"%PDF")
    assert (tmp_path / "out/validation.png").exists()
