"""The HTML report of a comparison: it matches the table, is self-contained, and renders in a browser."""

from __future__ import annotations

import dataclasses
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from heturun.compare.charts import COLOURS, DARK, LIGHT, draw_charts
from heturun.compare.results import Comparison, Trial
from heturun.compare.storage import read_comparison, save_comparison, write_report
from heturun.compare.table import aggregate_results
from heturun.compare.variants import Variant
from tests.conftest import thorough
from tests.unit.heturun.test_compare import SLOW, A, B, line, result
from tests.unit.report.test_summary import colours

BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome", "chrome"))), None)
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
    assert aggregate.costs[0][-1][0] == 4.0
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


@thorough
@pytest.mark.integration
@pytest.mark.skipif(BROWSER is None, reason="no browser here (apt-get install chromium)")
def test_browser_renders_the_page_and_its_charts(tmp_path: Path) -> None:
    """A script added to this copy of the page puts the rendered width of each image into the title."""
    page = write_report(tmp_path, {"": comparison()})
    count = "document.title = [...document.images].map(image => image.naturalWidth).join(' ')"
    page.write_text(page.read_text().replace("</body>", f"<script>onload = () => {{ {count} }}</script></body>"))
    command = [str(BROWSER), "--headless", "--no-sandbox", "--disable-gpu", f"--user-data-dir={tmp_path}/profile"]
    done = subprocess.run(
        [*command, "--virtual-time-budget=5000", "--dump-dom", page.as_uri()],
        capture_output=True,
        text=True,
        timeout=120,
    )
    widths = re.search(r"<title>([\d ]+)</title>", done.stdout)
    assert widths is not None, done.stderr[-2000:]
    assert [int(width) > 500 for width in widths[1].split()] == [True, True]
    assert "475 (450 to 500)" in text_of(done.stdout)
