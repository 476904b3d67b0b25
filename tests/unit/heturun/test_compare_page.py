"""The HTML report of a comparison: it matches the table, and is self-contained."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import pytest

from heturun.compare.charts import COLOURS, DARK, LIGHT, draw_charts
from heturun.compare.metrics import Validation
from heturun.compare.results import Comparison, Trial
from heturun.compare.storage import read_comparison, save_comparison, write_report
from heturun.compare.table import aggregate_results
from heturun.compare.variants import Variant
from pipeline.core.target import Target
from tests.unit.heturun.test_compare import SLOW, A, B, line, result
from tests.unit.report.test_summary import colours

ODD = Variant("<b>odd</b> & $x_1$", ("--a", "b c"))


def comparison() -> Comparison:
    runs = [line(A, 1, 100, 50, 0.5), line(B, 1, 500, 10, 1.0), line(A, 2, 90, 55, 0.5), line(B, 2, 450, 11, 1.0)]
    failed = result(Trial(ODD, SLOW, 1), why="status 1: MemoryError")
    return Comparison(command=("python3", "train.py"), warmup=5, steps=50, results=(*runs, failed))


def text_of(html: str) -> str:
    """Return the visible text of a page."""
    return re.sub(r"\s+", " ", re.sub(r"<style>.*?</style>|<[^>]*>", " ", html, flags=re.DOTALL))


def test_page_matches_the_table_and_is_self_contained(tmp_path: Path) -> None:
    page = write_report(tmp_path, {"": comparison()}).read_text()
    visible = text_of(page)
    assert f"{SLOW}: b trains 5.00x as fast as a" in visible
    for words in ("95 (90 to 100)", "475 (450 to 500)", "status 1: MemoryError", "&lt;b&gt;odd&lt;/b&gt; &amp; $x_1$"):
        assert words in visible, words
    assert "2 round(s) of 50 measured steps after 5 warm-up steps" in visible and "--a &#x27;b c&#x27;" in visible
    assert not re.search(r"<script|<link|@import|https?:", page), "it asks for nothing from elsewhere"
    sources = re.findall(r'(?:src|srcset)="(.{22})', page)
    assert sources == ["data:image/png;base64,"] * 4, "speeds and losses, for light and for dark pages"
    assert visible.index("This report is partial: 1 failed of 5 trials") < visible.index(SLOW)
    assert [file.with_suffix(".pdf").read_bytes()[:4] for file in tmp_path.glob("*.png")] == [b"%PDF"] * 2
    assert "b | " in (tmp_path / "table.md").read_text()


def test_charts_show_each_variant_in_its_colour_in_both_themes(tmp_path: Path) -> None:
    aggregates = aggregate_results(comparison().results)
    for theme in (LIGHT, DARK):
        for name, png in draw_charts(aggregates, theme).items():
            (tmp_path / name).write_bytes(png)
            shown = colours(tmp_path / name)
            for colour in (theme.background, *COLOURS[:2]):
                assert tuple(bytes.fromhex(colour[1:])) in shown, (name, colour)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["losses", "speed"], "nobody knows what it cost"


def test_losses_are_drawn_against_megabytes_where_those_were_counted() -> None:
    first = comparison().results[0]
    counted = dataclasses.replace(
        first, figures=dataclasses.replace(first.figures, replica_bytes=4e6, traffic_curve=((1e6, 2.0), (4e6, 1.0)))
    )
    (aggregate,) = aggregate_results([counted])
    assert aggregate.costs[0][-1][0] == 4e6
    assert draw_charts([aggregate], LIGHT).keys() == {"speed", "costs", "losses", "traffic"}


def test_several_comparisons_share_a_page(tmp_path: Path) -> None:
    save_comparison(tmp_path / "a", comparison())
    again = read_comparison(tmp_path / "a")
    assert again == comparison()
    visible = text_of(write_report(tmp_path, {"speeds": comparison(), "losses": comparison()}).read_text())
    assert visible.index(" speeds ") < visible.index(" losses ")
    assert {file.name for file in tmp_path.glob("*.png")} == {
        "speed-1.png",
        "speed-2.png",
        "losses-1.png",
        "losses-2.png",
    }


def test_a_run_of_days_has_labelled_axes_in_its_units_and_one_scale(monkeypatch) -> None:
    def run(hetero: str, days: int):
        points = [Validation(day * 86400, day, day * 2e12, {"acc": day / 10}) for day in range(1, days + 1)]
        return result(Trial(A, hetero, 1), validations=tuple(points))

    monkeypatch.setattr("heturun.compare.charts._saved", lambda figure, file_format: figure.axes)
    charts = draw_charts(aggregate_results([run("0", 2), run(SLOW, 8)], Target.parse("acc=75%")), LIGHT)
    even, slow = charts["target"]
    assert (even.get_xlabel(), even.get_ylabel()) == ("training time (days)", "validation accuracy (%)")
    assert even.get_xlim() == slow.get_xlim() and even.get_ylim() == slow.get_ylim()
    curve, target = slow.lines
    assert [*curve.get_xydata()[-1], target.get_ydata()[0]] == pytest.approx([8, 80, 75])
    assert charts["validation-acc"][-1].get_xlabel() == "data sent between replicas (TB)"
