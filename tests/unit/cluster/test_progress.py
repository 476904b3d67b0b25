"""Deadlines that follow the start-up progress of other ranks."""

import threading

import pytest
import torch.distributed as dist

from pipeline.cluster.progress import StoreValues, naming_stalled_phases
from pipeline.core import progress, startup
from pipeline.core.progress import BOARD, ProgressDeadline, SlowPasses
from pipeline.errors import PeerTimeout


@pytest.fixture
def values(monkeypatch):
    monkeypatch.setattr(BOARD, "values", StoreValues(dist.HashStore()))
    monkeypatch.setattr(BOARD, "size", 4)
    return BOARD.values


@pytest.mark.parametrize(("reports", "expected"), [((), 8), ((5,), 13), ((5, 12, 19), 27), ((5, 14), 13)])
def test_a_deadline_passes_one_timeout_after_the_last_report(values, reports, expected):
    now = 0
    deadline = ProgressDeadline(8, now=lambda: now)
    while not deadline.expired():
        now += 1
        if now in reports:
            values.publish("progress", str(now))
    assert now == expected


def test_a_timeout_names_each_unfinished_phase_once(values):
    for rank, phase in enumerate(["", "tracing", "reading", "tracing"]):
        values.publish(f"phase/{rank}", phase)
    with pytest.raises(PeerTimeout) as raised, naming_stalled_phases(), naming_stalled_phases():
        raise PeerTimeout("waited")
    assert str(raised.value) == (
        "waited; ranks 1, 3 stopped making progress while tracing; rank 2 stopped making progress while reading"
    )


def test_a_phase_that_fails_gives_way_to_the_enclosing_one(monkeypatch, capsys):
    reports = []
    monkeypatch.setattr(startup, "_listeners", [reports.append])
    with startup.startup_phase("tracing"):
        with pytest.raises(KeyError), startup.startup_phase("checking"):
            raise KeyError
        startup.report_progress()
    assert reports == ["tracing", "checking", "tracing", "tracing", ""]
    assert capsys.readouterr().out == "tracing\nchecking\n"


def test_only_the_first_slow_passes_of_each_kind_are_progress(monkeypatch):
    reports = []
    monkeypatch.setattr(startup, "_listeners", [reports.append])
    passes = SlowPasses(300)
    for kind in ["forward", "backward"] * 10:
        passes.finished(kind)
    assert len(reports) == 6


def test_a_board_that_does_not_answer_leaves_the_plain_timeout(values, monkeypatch):
    answers = threading.Event()
    monkeypatch.setattr(values, "peek", lambda keys: answers.wait() and [""])
    monkeypatch.setattr(progress, "ANSWER_S", 0.01)
    now = 0
    deadline = ProgressDeadline(8, now=lambda: now)
    while not deadline.expired():
        now += 1
    answers.set()
    assert now == 8
