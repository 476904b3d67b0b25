"""Trace spans: busy and bubble fractions, the recorder's ring buffer and Chrome trace export."""

import json
import sys
from pathlib import Path

import pytest

from pipeline.core.trace import (
    Recorder,
    Span,
    bubble_fraction,
    busy_fraction,
    chrome_trace,
    kind,
    number,
    shift,
    spans_from_values,
    spans_to_values,
    stage_of,
    write_chrome_trace,
)


def spans_of(timeline: str, *, stage: int = 0, start: float = 0.0) -> list[Span]:
    """Build consecutive spans from text such as `F0:2 RA1:3` (two seconds of F0, then three of RA1)."""
    spans = []
    for word in timeline.split():
        action, seconds = word.split(":")
        spans.append(Span(0, stage, action, start, start + float(seconds)))
        start += float(seconds)
    return spans


def test_action_name_parses_into_stage_kind_and_number() -> None:
    assert (kind("SA12"), number("SA12"), kind("R"), number("R")) == ("SA", "12", "R", "")
    assert (stage_of("5SA12"), kind("5SA12"), number("5SA12"), stage_of("SA12")) == (5, "SA", "12", None)


def test_waiting_and_sending_are_bubble_and_computing_is_busy() -> None:
    spans = spans_of("RA0:1 F0:2 SA0:1 RG0:3 B0:4 R0:1 U0:1 RA1:1")
    assert busy_fraction(spans) == pytest.approx(7 / 14)
    assert bubble_fraction(spans) == pytest.approx(7 / 14)


def test_gaps_between_spans_are_bubble() -> None:
    assert bubble_fraction([*spans_of("F0:1"), *spans_of("B0:1", start=3.0)]) == pytest.approx(0.5)


def test_busy_fraction_uses_one_time_window_for_all_ranks() -> None:
    spans = spans_of("F0:1 F1:1 B0:1 B1:1") + spans_of("F0:1 B0:1", stage=1, start=1.0)
    assert busy_fraction(spans) == pytest.approx((1.0 + 0.5) / 2)


def test_fractions_are_zero_without_spans_or_elapsed_time() -> None:
    assert (busy_fraction([]), bubble_fraction([])) == (0.0, 0.0)
    assert busy_fraction(spans_of("F0:0")) == 0.0


def test_recorder_keeps_only_the_last_steps() -> None:
    recorder = Recorder(pipeline=1, stage=2, steps=2)
    recorder.record("F9", 8.0, 9.0)
    assert [span.action for span in recorder.spans()] == ["F9"]
    for step in range(3):
        recorder.record(f"F{step}", step, step + 0.5)
        recorder.record(f"B{step}", step + 0.5, step + 1)
        recorder.end_step()
        recorder.end_step()
    recorder.record("F3", 3.0, 4.0)
    assert [span.action for span in recorder.spans()] == ["F1", "B1", "F2", "B2"]
    assert recorder.spans()[0] == Span(1, 2, "F1", 1, 1.5)


def test_recording_a_span_calls_no_other_python_function() -> None:
    """Every action is recorded, so building a `Span` has to wait until the spans are read."""
    recorder = Recorder(pipeline=0, stage=0, steps=2)
    called = []
    sys.setprofile(lambda frame, event, _: called.append(frame.f_code.co_name) if event == "call" else None)
    try:
        recorder.record("F0", 0.0, 1.0)
    finally:
        sys.setprofile(None)
    assert called == ["record"]


def test_chrome_trace_has_one_event_per_span_and_names_the_stages(tmp_path: Path) -> None:
    spans = spans_of("F0:0.5 SA0:0.25", start=100.0) + spans_of("RA0:0.5 F0:1", stage=1, start=100.25)
    write_chrome_trace(tmp_path / "trace.json", spans)
    trace = json.loads((tmp_path / "trace.json").read_text())
    assert trace == chrome_trace(spans)
    events = [event for event in trace["traceEvents"] if event["ph"] == "X"]
    assert [(e["name"], e["tid"], e["ts"], e["dur"]) for e in events] == [
        ("F0", 0, 0.0, 5e5),
        ("SA0", 0, 5e5, 2.5e5),
        ("RA0", 1, 2.5e5, 5e5),
        ("F0", 1, 7.5e5, 1e6),
    ]
    names = {event["args"]["name"] for event in trace["traceEvents"] if event["ph"] == "M"}
    assert names == {"pipeline 0", "stage 0", "stage 1"}


def test_spans_round_trip_through_json_and_shift_in_time() -> None:
    spans = spans_of("F0:1 B0:2")
    assert spans_from_values(json.loads(json.dumps(spans_to_values(spans)))) == spans
    assert [(span.start, span.end) for span in shift(spans, 10)] == [(10, 11), (11, 13)]
