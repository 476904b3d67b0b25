"""The run summary: the rank that gathers the reports writes it, and the next rank takes over if that one is lost."""

import dataclasses
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from pipeline.replicas.collectives import Done
from pipeline.report.summary import RankReport
from pipeline.report.training_log import NullTrainingLog
from pipeline.train.run import write_summary

REPORT = RankReport(
    rank=2, host="w1", device="cpu", pipeline=1, stage=0, samples=640, seconds=10.0, versions=1, peak_bytes=10**6,
    bytes_sent=10**6, stretches=((0.0, 1.0), (2.0, 3.0)),
)  # fmt: skip


class Survivor:
    """Fake collectives of a non-zero rank, with a scripted outcome for each gather."""

    rank = 2

    def __init__(self, *turns: tuple[bool, bool]) -> None:
        self._turns = list(turns)  # (this rank gathers, some rank has written the summary)
        self.claims: list[bool] = []

    def gather_to_zero(self, value: Any) -> list[Any] | None:
        other = {**value, "report": dataclasses.replace(REPORT, rank=3, stage=1).to_values()}
        return json.loads(json.dumps([value, other])) if self._turns[0][0] else None

    def agree(self, mine: Done, *, patient: bool) -> Done:
        self.claims.append(mine.is_done)
        return Done(mine.is_done or self._turns.pop(0)[1])


def finished(world: Survivor, out: Path) -> None:
    trainer: Any = SimpleNamespace(
        collectives=world,
        log=NullTrainingLog(),
        was_already_complete=False,
        report=lambda steps: REPORT,
        transport=SimpleNamespace(close=lambda: None),
        settings=SimpleNamespace(out=str(out), trace_steps=2, draws_plots=False),
    )
    assert not write_summary(trainer)


def test_gathering_rank_prints_and_writes_the_summary(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    finished(Survivor((True, True)), tmp_path / "out")
    assert "Summary" in capsys.readouterr().out
    assert "2 workers" in (tmp_path / "out" / "summary.txt").read_text(encoding="utf-8")


def test_other_ranks_print_and_write_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    finished(world := Survivor((False, True)), tmp_path / "out")
    assert not capsys.readouterr().out and not (tmp_path / "out").exists() and world.claims == [False]


def test_next_rank_writes_the_summary_if_the_gathering_rank_is_lost(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    finished(world := Survivor((False, False), (True, True)), tmp_path / "out")
    assert capsys.readouterr().out.count("Summary") == 1 and world.claims == [False, True]
    assert (tmp_path / "out" / "summary.json").exists()
