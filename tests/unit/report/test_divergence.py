"""The divergence check (--nan): when non-finite losses end a run."""

import json
import math
from pathlib import Path

import pytest

from pipeline.errors import UserError
from pipeline.report.divergence import MAX_NON_FINITE, DivergenceCheck
from tests.helpers.scripts.tiny_task import run_here

NAN = math.nan
INF = math.inf


def warnings(policy: str, *losses: float) -> list[str]:
    check = DivergenceCheck(policy)
    return [message for update, loss in enumerate(losses, 1) if (message := check.see(update, loss)) is not None]


def test_a_few_losses_in_a_row_end_the_run_and_the_first_of_them_is_named() -> None:
    assert MAX_NON_FINITE == 3
    with pytest.raises(UserError, match=r"since update 4 \(3 in a row\).*--learning-rate.*--nan warn"):
        warnings("stop", 1.0, NAN, 2.0, INF, NAN, NAN)


def test_isolated_non_finite_losses_are_tolerated() -> None:
    assert warnings("stop", 1.0, NAN, NAN, 2.0, INF, -INF, 3.0) == []


def test_warn_logs_once_per_streak() -> None:
    message = warnings("warn", *[NAN] * 50, 1.0, *[NAN] * 50)
    assert len(message) == 2 and "since update 1 " in message[0] and "since update 52 " in message[1]


def test_off_is_silent() -> None:
    assert warnings("off", *[NAN] * 50) == []


def test_diverging_run_stops_before_the_first_progress_line(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="the training has diverged"):
        run_here(tmp_path, learning_rate=1e30, warmup_epochs=0.0, epochs=50, disp_batches=10_000)
    rows = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert rows[0]["nan"] == "stop" and not any(row["event"] == "window" for row in rows)


def test_run_continues_under_warn_and_its_summary_is_valid_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_here(tmp_path, learning_rate=1e30, warmup_epochs=0.0, epochs=2, nan="warn")
    assert capsys.readouterr().out.count("warning: the loss is not finite any more") == 1

    def refuse(word: str) -> float:
        raise AssertionError(f"{word} is no JSON")

    json.loads((tmp_path / "out" / "summary.json").read_text(), parse_constant=refuse)


def test_run_does_not_stop_while_its_pipeline_can_copy_a_healthy_one() -> None:
    check = DivergenceCheck("stop", iter([True, False]).__next__)
    assert [check.see(update, float("nan")) for update in range(5)] == [None] * 5
    with pytest.raises(UserError, match="since update 3"):
        check.see(5, float("nan"))
