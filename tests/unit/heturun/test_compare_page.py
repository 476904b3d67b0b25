"""The HTML report of a comparison: it matches the table, and is self-contained."""

import dataclasses
import math
import re
import shlex
from html import unescape
from pathlib import Path

import pytest

from heturun.commands import compare
from heturun.compare.bands import band_of
from heturun.compare.charts import COLOURS, DARK, LIGHT, draw_charts
from heturun.compare.metrics import Validation
from heturun.compare.migrations import migrate_comparison, migrate_figures
from heturun.compare.results import Comparison, Trial, plan_trials
from heturun.compare.storage import read_comparison, save_comparison, write_report
from heturun.compare.table import aggregate_results
from heturun.compare.variants import Variant, parse_variants
from heturun.compare.verdicts import conclusions
from pipeline.core.target import Target
from pipeline.core.version import VERSION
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
    assert "Pipeline 1 is 5 times slower: b trains 5.00x as fast as a" in visible
    for words in ("95 (90 to 100)", "475 (450 to 500)", "status 1: MemoryError", "&lt;b&gt;odd&lt;/b&gt; &amp; $x_1$"):
        assert words in visible, words
    assert "2 rounds of 50 measured steps after 5 warm-up steps" in visible
    assert not re.search(r"<script|<link|@import|https?:", page), "it asks for nothing from elsewhere"
    sources = re.findall(r'(?:src|srcset)="(.{22})', page)
    assert sources == ["data:image/png;base64,"] * 4, "speeds and losses, for light and for dark pages"
    assert (
        visible.index("This report is partial: 1 failed of 5 trials")
        < visible.index("Figure 1.")
        < visible.index("trains")
    )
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
    results = tuple(dataclasses.replace(each, version=VERSION) for each in comparison().results)
    measured = dataclasses.replace(comparison(), results=results)
    save_comparison(tmp_path / "a", measured)
    assert read_comparison(tmp_path / "a") == measured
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


IDLE_LINE = "--compressor int8: nothing is compressed, since all replicas of a stage share one host"


@pytest.fixture
def axes_of(monkeypatch):
    """Return a function that gives the axes of each chart."""
    monkeypatch.setattr("heturun.compare.charts._saved", lambda figure, file_format: figure.axes)
    return lambda results, target="acc=75%": draw_charts(aggregate_results(results, Target.parse(target)), LIGHT)


@pytest.fixture
def page_of(tmp_path, monkeypatch):
    """Return a function that gives the visible text of a comparison's page, which has no charts."""
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    return lambda comparison: unescape(text_of(write_report(tmp_path, {"": comparison}).read_text()))


def seed(variant, number, accuracies, hetero=SLOW, **figures):
    points = [Validation(100 * step, step, step * 1e3, {"acc": acc}) for step, acc in enumerate(accuracies, 1)]
    return result(Trial(variant, hetero, number), 10 * number, validations=tuple(points), **figures)


SEEDS = [seed(A, 1, (0.5, 0.8, 0.9)), seed(A, 2, (0.1, 0.2, 0.8)), seed(A, 3, (0.8, 0.9, 0.9))]


def test_seeds_are_a_median_in_a_band_and_the_first_figure_has_their_ranges(axes_of) -> None:
    missing = [seed(B, number, (0.1, 0.2, last), warnings=(IDLE_LINE,)) for number, last in enumerate((0.3, 0.3, 1), 1)]
    charts = axes_of([*SEEDS, *missing])
    (panel,) = charts["target"]
    of_a, of_b, _ = panel.lines
    assert of_a.get_ydata() == pytest.approx([50, 80, 90])
    corners = panel.collections[0].get_paths()[0].vertices
    assert sorted({y for x, y in corners if x == pytest.approx(200 / 60)}) == pytest.approx([20, 90])
    assert panel.get_title("left") == "Pipeline 1 is 5 times slower"

    speed, final = charts["speed"]
    assert final.get_xlabel() == "final accuracy (%)"
    dot, spread = final.lines[:2]
    assert [*dot.get_xdata(), *spread.get_xdata()] == pytest.approx([90, 80, 90])
    assert [label.xy[0] for label in final.texts] == pytest.approx([90, 30])  # the second whisker ends at 100
    assert 0 < final.get_xlim()[0] < 30 and final.get_xlim()[1] > 100

    (time,) = charts["time-to-target"]
    assert time.get_xlabel() == "time to accuracy ≥ 75 % (min)"
    assert [bar.get_width() for bar in time.patches] == pytest.approx([200 / 60])
    assert time.lines[0].get_xdata() == pytest.approx([100 / 60, 300 / 60])
    assert [text.get_text() for text in time.texts] == ["3.33", "missed in 2 of 3\nnothing was compressed"]
    assert [bool(bar.get_hatch()) for bar in speed.patches] == [False, True]
    assert (of_a.get_linestyle(), of_b.get_linestyle()) == ("-", ":")


def test_a_diverged_round_is_named_in_place_of_a_final_value(axes_of) -> None:
    _, final = axes_of([*SEEDS, seed(B, 1, (0.5, math.nan)), seed(B, 2, (0.5, 0.9))])["speed"]
    assert [text.get_text() for text in final.texts] == ["90", "diverged in 1 of 2"]


def test_close_final_losses_get_different_labels(axes_of) -> None:
    results = [
        result(Trial(variant, SLOW, 1), 10, validations=(Validation(100, 1, 1e3, {"loss": loss}),))
        for variant, loss in ((A, 2.3012), (B, 2.3049))
    ]
    _, final = axes_of(results, "loss=3")["speed"]
    assert [text.get_text() for text in final.texts] == ["2.301", "2.305"]


def test_many_scenarios_go_into_rows(axes_of) -> None:
    results = [seed(A, 1, (0.9,), f"slow:factor={factor}") for factor in range(2, 7)]
    panels = [axes for axes in axes_of(results)["speed"] if axes.get_visible()]
    assert [axes.get_subplotspec().rowspan.start for axes in panels] == [0, 0, 0, 1, 1, 1, 2, 2, 3, 3]


def test_tables_have_the_units_of_the_charts_and_say_what_their_columns_mean(page_of) -> None:
    visible = page_of(Comparison(results=tuple(SEEDS), target=Target.parse("acc=75%")))
    assert "time to target (min)" in visible and "3.33 (1.67 to 5.00)" in visible and "after 3.33 min" in visible
    assert "sent to target (kB)" in visible and "final value (%)" in visible and "90 (80 to 90)" in visible
    assert visible.index("90 (80 to 90)") < visible.index("between the two") < visible.index("Whole runs")


def test_the_notes_leave_out_what_is_equal_or_obvious(page_of) -> None:
    def run(label, synchroniser, seconds=(1, 1), **settings):
        settings = {"synchroniser": synchroniser, "compressor": None, **settings}
        for number, at_s in enumerate(seconds, 1):
            validations = (Validation(at_s, 1, 0, {"loss": 0.0}),)
            figures = {"settings": settings, "global_batch": 8, "gradient_age": 1, "validations": validations}
            stored = result(Trial(Variant(label, ()), "", number), **figures)
            yield dataclasses.replace(stored, figures=migrate_figures(stored.figures))

    results = [*run("all-reduce", "allreduce", (10, 30)), *run("mine", "allreduce", (20, 24), compressor="int8")]
    results += [*run("AD-PSGD", "adpsgd", (30, 12)), *run("partial reduce", "preduce", (9, 35))]
    results += run("local SGD", "local_sgd", (35, 9))
    visible = page_of(Comparison(command=("train",), results=tuple(results), target=Target.parse("loss=1")))
    assert "after a median of 20 to 22 s, but cannot be ranked. More --rounds, or a smaller" in visible
    assert (
        "staleness: replicas that drift apart between averaging rounds for AD-PSGD, partial reduce, local SGD."
        in visible
    )
    assert "synchroniser: allreduce for mine --compressor: int8 for mine; not given for the others" in visible


def test_an_earlier_releases_log_still_marks_a_compressor_that_did_nothing(tmp_path, page_of) -> None:
    trial = dataclasses.replace(result(Trial(B, "", 1)), folder="elsewhere/trials/001")
    save_comparison(tmp_path, Comparison(results=(trial,)))
    assert "compress" not in page_of(read_comparison(tmp_path))
    (tmp_path / "trials/001").mkdir(parents=True)
    (tmp_path / "trials/001/log.txt").write_text(f"[localhost/0/0] {IDLE_LINE}\n")
    visible = page_of(read_comparison(tmp_path))
    assert "b (nothing was compressed)" in visible and "between=replicas" in visible


def test_a_compressor_that_acts_in_another_scenario_is_dismissed_only_where_it_did_nothing() -> None:
    idle = [result(Trial(B, hetero, 1), warnings=(IDLE_LINE,)) for hetero in ("0", SLOW)]
    (everywhere,) = conclusions(aggregate_results(idle))
    assert everywhere.startswith("b: nothing was compressed")
    (once,) = conclusions(aggregate_results([idle[0], result(Trial(B, SLOW, 1))]))
    assert once.startswith("b (No stragglers): nothing was compressed")


def test_a_caption_names_a_baseline_and_a_number_of_rounds_only_if_all_bars_have_them(tmp_path) -> None:
    def visible(*more):
        even = [result(Trial(variant, "0", number)) for variant in (A, B) for number in (1, 2)]
        return text_of(write_report(tmp_path, {"": Comparison(results=(*even, *more))}).read_text())

    assert re.search("median of 2 rounds.* speed-up over a, computed", visible())
    assert re.search("median of up to 2 rounds.* the first run of its scenario", visible(result(Trial(B, SLOW, 1))))


def test_a_band_shows_no_round_before_its_first_point_and_no_survivor_as_the_median() -> None:
    late = band_of([[(1, 0.2), (4, 0.8)], [(1, 0.3), (3, 0.9)], [(5, 0.9)]])
    assert (late.least[0], late.median[0], late.most[0]) == (0.2, 0.25, 0.3)
    assert band_of([[(10, 0.7)], [(10.1, 0.72)], [(10.2, 0.9)]]).most.tolist() == [0.9]
    healthy = [(1, 2.0), (2, 1.0)]
    diverged = [(1, 2.0), (2, math.nan)]
    assert band_of([healthy, healthy, diverged]).median.tolist() == [2, 1]
    assert band_of([healthy, diverged, diverged]).median.tolist() == pytest.approx([2, math.nan], nan_ok=True)


def test_the_page_has_the_commands_that_were_typed_without_secrets_and_the_versions(tmp_path, page_of) -> None:
    first = ["--env", "TOKEN=secret", "--run", "a: --x", "--", "python3", "train.py"]
    measured = dataclasses.replace(result(Trial(A, "", 1)), version="7.1")
    begun = Comparison(command=("python3", "train.py")).typed_as(first, [measured.trial]).with_result(measured)
    save_comparison(tmp_path, begun.typed_as(["--run", "b"], [Trial(B, "", 1)]))
    visible = page_of(read_comparison(tmp_path))
    assert "heturun compare --env TOKEN --run 'a: --x' -- python3 train.py heturun compare --run b " in visible
    assert f"Measured with heturun 7.1. This page was generated by heturun {VERSION}." in visible
    assert "secret" not in (tmp_path / "results.json").read_text()
    assert begun.typed_as(["--rounds", "2"], plan_trials([A], [], 2)).typed == (("--rounds", "2"),)


def test_a_token_of_the_script_is_only_in_results_that_others_cannot_read(tmp_path) -> None:
    command = ("python3", "train.py", "--hub_token", "hf_abc12345", "--password=it's")
    failed = result(Trial(A, "", 1), why="status 1: invalid token hf_abc12345")
    secret = Comparison(command=command).typed_as(["--", *command], [failed.trial]).with_result(failed)
    save_comparison(tmp_path, secret)
    assert read_comparison(tmp_path).command == command
    page = unescape(write_report(tmp_path, {"": secret}).read_text())
    assert "--hub_token '***' '--password=***'" in page and "invalid token ***" in page
    assert [file.name for file in tmp_path.iterdir() if b"hf_abc" in file.read_bytes()] == ["results.json"]
    assert (tmp_path / "results.json").stat().st_mode & 0o077 == 0

    save_comparison(tmp_path, comparison())
    assert (tmp_path / "results.json").stat().st_mode == (tmp_path / "index.html").stat().st_mode


def test_results_without_a_typed_command_get_one_that_asks_for_their_trials(page_of) -> None:
    values = {name: value for name, value in comparison().to_values().items() if name != "typed"}
    stored = migrate_comparison(values, lambda _: "")
    shown = page_of(stored).partition("heturun compare -")[2].partition(" 2 rounds")[0]
    options, _, command = compare._parse(shlex.split(f"-{shown}"))
    assert parse_variants(options.run) == [A, B, ODD] and command == comparison().command
    assert (options.scenarios, options.rounds, options.steps, options.warmup) == ([SLOW], 2, 50, 5)
    added = ("--run", "new: --y")
    extended = stored.typed_as(added, [Trial(Variant("new", ("--y",)), "", 1)])
    assert extended.typed == (*stored.typed, added)
