"""Scenarios, sweeps, `compare --simulate`, and the report's matrix and panels."""

import csv
import json
import random
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from bench.gpu_profiles import shipped_profiles
from heturun.commands import compare, simulate
from heturun.compare.charts import LIGHT, draw_charts, draw_panels
from heturun.compare.differences import partition_lines
from heturun.compare.matrix import Matrix
from heturun.compare.metrics import RunMetrics, Validation
from heturun.compare.results import Comparison, Result, Trial, resume_comparison
from heturun.compare.storage import read_comparison
from heturun.compare.table import aggregate_results, table_cells
from heturun.compare.variants import Variant
from pipeline.analysis.trace_report import read_run
from pipeline.analysis.wait_analysis import STALLED, causes_of_waiting
from pipeline.core.target import Target
from pipeline.errors import UserError
from tests.conftest import ROOT, thorough

SCRIPT = f"{sys.executable} {ROOT}/train_resnet.py"
ODD_LABELS = ("=SUM(1)", "top_k 1% \\x & {y} ~^#$", "[a] <b> --c")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def axes_of(monkeypatch):
    monkeypatch.setattr("heturun.compare.charts._saved", lambda figure, file_format: figure.axes)
    return lambda results, target=None: draw_charts(aggregate_results(results, target), LIGHT)


def main(line):
    return compare.main(shlex.split(line))


def result(label, scenario, speed, number=1, **figures):
    return Result(trial=Trial(Variant(label, ()), scenario, number), figures=RunMetrics(samples_per_s=speed, **figures))


def test_each_run_gets_each_scenarios_flags_in_the_order_typed(capsys):
    scenarios = "--scenario '1: --placement 1x1' --hetero 0.1 --scenario 'as is:'"
    main(f"--dry-run -w 4 --run allreduce {scenarios} -- {SCRIPT} --placement 2x2")
    first, second, third = capsys.readouterr().out.splitlines()
    assert "--placement 1x1" in first and "2x2" not in first
    assert "--hetero 0.1" in second and "2x2" in second
    assert "--hetero" not in third and "2x2" in third


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--scenario 'a: --placement 1x1' --scenario 'b: --placement 4x2'", "8"),
        ("--run 'wide: --placement 1x8'", "8"),
        ("--run 'b: --batch-size=2' --scenario 'a: --batch-size 4'", "--batch-size in --run b: scenario a sets it too"),
        ("--run 'b: --hetero 0.2' --hetero 0", "--hetero in --run b"),
        ("--scenario 'a: --out x'", "--out in --scenario a: heturun compare sets it"),
        ("--scenario 'a: --seed 1' --scenario 'a: --seed 2'", "two scenarios have the label a"),
        ("--scenario 'a: --placement 2x1 --hetero slow:pipeline=1,factor=2'", "pipeline=1"),
        ("--simulate --target acc=9%", "--target cannot be used with --simulate"),
        ("--simulate", "config/profiles/resnet50.json"),
    ],
)
def test_a_mistake_is_refused_before_any_trial(options, said):
    with pytest.raises(UserError, match=re.escape(said)):
        main(f"-w 4 --run allreduce {options} -- {SCRIPT} --placement 2x2")
    assert not Path("out/compare/trials").exists()


@pytest.mark.parametrize("text", ["--placement 1x1", "a: placement", ": --seed 1"])
def test_a_scenario_needs_a_label_and_flags(text, capsys):
    with pytest.raises(SystemExit, match="2"):
        compare.main(["-w", "1", "--run", "allreduce", f"--scenario={text}", "--", "true"])
    assert "expected a label and flags" in capsys.readouterr().err


def test_a_stored_scenario_keeps_its_flags():
    stored = Comparison(results=(result("a", "8: --placement 4x2", 1.0),))
    assert resume_comparison(stored, Comparison(), [], ["8: --placement 4x2", "4: --placement 4x1"], where="") == stored
    with pytest.raises(UserError, match="a scenario of this name with other flags"):
        resume_comparison(stored, Comparison(), [], ["8: --placement 2x4"], where="")


def test_a_stored_comparison_runs_its_other_trials_with_the_schedule_of_the_first():
    stored = read_comparison(ROOT / "tests/releases/e078bc71/compare")
    stored = Comparison.from_values(json.loads(json.dumps(stored.to_values())))
    trial = stored.results[0].trial._replace(round=2)
    assert "--pipeline pipedream --no-predict-weights" in shlex.join(stored.argv(trial, "x"))
    assert "--pipeline" not in replace(stored, has_earlier_defaults=False).argv(trial, "x")


def test_numbered_scenarios_give_a_line_per_run_and_the_ideal_line(axes_of):
    speeds = {"a": {16: 300.0, 4: 100.0, 8: 180.0}, "b": {16: 380.0, 4: 99.0, 8: 195.0}}
    results = [
        result(label, f"{workers}: --placement 4x{workers // 4}", speed, workers=workers)
        for label in speeds
        for workers, speed in speeds[label].items()
    ]
    (axes,) = axes_of(results)["speed"]
    a, b, ideal = axes.lines
    assert a.get_xydata().tolist() == [[4, 100], [8, 180], [16, 300]]
    assert b.get_ydata().tolist() == [99, 195, 380]
    assert ideal.get_xydata().tolist() == [[4, 100], [8, 200], [16, 400]]
    assert axes.get_xlabel() == "devices"
    assert a.get_marker() != b.get_marker() and a.get_linestyle() != b.get_linestyle()

    (axes,) = axes_of([result("a", level, 9.0, workers=4) for level in ("0", "0.1")])["speed"]
    assert len(axes.lines) == 1 and axes.get_xlabel().startswith("stall")


def test_only_a_measurement_has_a_marker(axes_of):
    def validated(number, seconds):
        validations = tuple(Validation(at, at, at, {"acc": at / 10}) for at in seconds)
        return result("a", "", 1.0, number, validations=validations)

    target = Target.parse("acc=50%")
    (one,) = axes_of([validated(1, (1, 2))], target)["target"]
    (two,) = axes_of([validated(1, (1, 2)), validated(2, (1, 3))], target)["target"]
    assert (one.lines[0].get_marker(), two.lines[0].get_marker()) == ("o", "None")


def test_the_matrix_of_make_compare_fits_100_columns_and_more_scenarios_continue_below():
    labels = ["all-reduce", "int8 all-reduce", "partial reduce", "AD-PSGD", "local SGD", "HetPipe"]
    link = "link:between=replicas,bandwidth=10Gbit"
    scenarios = [link, f"turns:factor=3,lasts=2+{link}", link.replace("10G", "30M"), "0", "0.1"]
    validations = (Validation(1, 1, 1, {"acc": 0.9437}),)

    def lines(count):
        results = [
            result(label, scenario, 400.0 + 100 * at, validations=validations)
            for scenario in scenarios[:count]
            for at, label in enumerate(labels)
        ]
        return Matrix(aggregate_results(results, Target.parse("acc=90%"))).for_terminal().splitlines()

    assert lines(3)[-1].split() == ["HetPipe", *["900", "2.25x", "94.37"] * 3]
    assert "Scenario 3: no stragglers; 30 Mbit/s between replicas." in lines(3)
    assert max(map(len, lines(5))) <= 100
    assert sum(line.startswith("HetPipe") for line in lines(5)) == 2


def odd_matrix():
    results = [result(label, "=a_b: --seed 1", 10.0 * (at + 1)) for at, label in enumerate(ODD_LABELS)]
    return Matrix(aggregate_results(results))


def test_labels_stay_text_in_the_csv():
    titles, *rows = csv.reader(odd_matrix().as_csv().splitlines())
    assert titles == ["run", "'=a_b: samples/s", "'=a_b: factor"]
    assert rows == [["'=SUM(1)", "10", "1"], [ODD_LABELS[1], "20", "2"], [ODD_LABELS[2], "30", "3"]]


@thorough
def test_pdflatex_prints_the_labels_as_they_are():
    if not (shutil.which("pdflatex") and shutil.which("pdftotext")):
        pytest.skip("no pdflatex here (apt-get install texlive-latex-recommended lmodern poppler-utils)")
    Path("matrix.tex").write_text(odd_matrix().as_latex())
    preamble = r"\documentclass{article}\usepackage{booktabs,lmodern}\usepackage[T1]{fontenc}"
    Path("paper.tex").write_text(preamble + r"\begin{document}\input{matrix}\end{document}")
    subprocess.run(["pdflatex", "-halt-on-error", "paper.tex"], check=True, capture_output=True, timeout=120)
    text = subprocess.run(["pdftotext", "-layout", "paper.pdf", "-"], check=True, capture_output=True, text=True).stdout
    assert all(label in text for label in (*ODD_LABELS, "=a_b", "3.00x")), text


def test_each_panel_fits_a_papers_column_with_legible_type(monkeypatch):
    from matplotlib.text import Text

    monkeypatch.setattr("heturun.compare.charts._saved", lambda figure, file_format: figure)
    curve = ((1, 2.0), (2, 1.0))
    rows = aggregate_results([result("a", scenario, 5.0, curve=curve) for scenario in ("0", "slow:factor=2")])
    panels = draw_panels(rows, ["speed", "losses"])
    assert list(panels) == ["speed-1", "speed-2", "losses-1", "losses-2"]
    for figure in panels.values():
        assert figure.get_figwidth() == 3.3
        assert min(text.get_fontsize() for text in figure.findobj(Text)) >= 7


def test_a_simulated_comparison_has_the_simulators_figures_and_says_so_everywhere(axes_of, monkeypatch, capsys):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    cluster = f"-c {ROOT}/config/32_gpus.yml"
    command = f"{SCRIPT} --model resnet50 --batch-size 64 --profile {ROOT}/config/profiles/resnet50.json"
    scenarios = "--scenario '4: --placement 4x1' --scenario '12: --placement 4x3'"
    assert main(f"--simulate {cluster} --run allreduce {scenarios} --steps 5 -- {command}") == 0
    printed = capsys.readouterr().out
    simulate.main(shlex.split(f"--json {cluster} -- {command} --placement 4x3 --max-steps 5"))
    alone = json.loads(capsys.readouterr().out)

    results = read_comparison(Path("out/compare")).results
    assert [each.figures.workers for each in results] == [4, 12]
    assert (results[1].figures.samples_per_s, results[1].figures.progress) == (
        alone["samples_per_s"],
        alone["progress"],
    )
    assert "simulated" in printed and "progress" in printed
    for name in ("table.md", "matrix.csv", "matrix.tex", "index.html"):
        assert "simulated" in Path("out/compare", name).read_text(), name
    assert all("simulated" in axes.get_ylabel() for axes in axes_of(results)["speed"])


@thorough
def test_the_shipped_profiles_are_those_of_their_script():
    for name, values in shipped_profiles().items():
        assert json.loads((ROOT / "config/profiles" / name).read_text()) == json.loads(json.dumps(values))


CLUSTER = f"-c {ROOT}/config/32_gpus.yml"
PROFILE = f"--profile {ROOT}/config/profiles/resnet50.json"
RESNET = f"{SCRIPT} --model resnet50 --batch-size 64"


def simulated(flags, capsys, *, before=PROFILE):
    capsys.readouterr()
    simulate.main(shlex.split(f"--json {CLUSTER} {before} -- {RESNET} {flags}"))
    return json.loads(capsys.readouterr().out)


@thorough(except_cases=["0"])
@pytest.mark.parametrize("seed", range(12))
def test_simulate_and_compare_give_one_figure_for_one_command(seed, monkeypatch, capsys):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    draw = random.Random(seed).choice
    run = draw(["--sync allreduce", "--preduce", "--local-sgd"])
    flags = " ".join(
        map(
            draw,
            [
                ["--placement 4x1", "--placement 2x2", "--placement 3x2"],
                ["", "", "--pipeline gpipe", "--pipeline pipedream", "--pipeline zb-h1"],
                ["", "--accumulate 2"],
                ["", "--hetero 0.1", "--hetero link:bandwidth=10Gbit"],
                ["", "--seed 7"],
            ],
        )
    )
    assert main(f"--simulate {CLUSTER} --run 'run: {run}' --steps 4 -- {RESNET} {PROFILE} {flags}") == 0
    (result,) = read_comparison(Path("out/compare")).results
    alone = simulated(f"{flags} {run} --max-steps 4", capsys)
    assert result.figures.samples_per_s == alone["samples_per_s"]
    assert f"{alone['partition']} and " in Path("out/compare/table.md").read_text()
    assert alone["microbatches"] == ("1" if "pipedream" in flags else "4")


@thorough(except_cases=["replicas"])
@pytest.mark.parametrize("link", ["between=replicas,bandwidth=1Gbit", "bandwidth=5Gbit"], ids=["replicas", "stages"])
def test_the_partition_suits_a_lasting_link_and_ignores_stalls(link, capsys):
    flags = "--placement 4x2 --pipeline pipedream --max-steps 12"
    usual = simulated(flags, capsys)["partition"]
    assert simulated(f"{flags} --hetero 0.3", capsys)["partition"] == usual
    own = simulated(f"{flags} --hetero link:{link}", capsys)
    unaware = simulated(f"{flags} --hetero link:{link} --partition {usual}", capsys)
    assert own["samples_per_s"] > 1.3 * unaware["samples_per_s"]


def test_memory_includes_the_activations_or_is_not_given(capsys):
    flags = "--placement 1x1 --max-steps 2"
    profile = json.loads((ROOT / "config/profiles/resnet50.json").read_text())
    (worker,) = simulated(flags, capsys)["workers"]
    assert worker["memory_bytes"] > sum(block["output_bytes"] for block in profile["costs"])
    for block in profile["costs"]:
        del block["activation_bytes"]
    Path("older.json").write_text(json.dumps(profile))
    (worker,) = simulated(flags, capsys, before="--profile older.json")["workers"]
    assert worker["memory_bytes"] is None


def test_the_runs_of_a_round_share_a_seed_that_counts_up_from_the_typed_one(capsys):
    main(f"--dry-run -w 2 --run allreduce --run preduce --rounds 3 -- {SCRIPT} --placement 1x2 --seed 40")
    seeds = [re.findall(r"--seed (\d+)", line)[-1] for line in capsys.readouterr().out.splitlines()]
    assert seeds == ["40", "40", "41", "41", "42", "42"]


def test_the_report_says_where_runs_differ_in_their_partition():
    def cut(label, scenario, blocks, count):
        return result(label, scenario, 1.0, settings={"blocks_per_stage": blocks, "microbatches": count})

    results = (cut("a", "0", "2,2", 4), cut("b", "0", "2,2", 4), cut("a", "x: ", "3,1", 4), cut("b", "x: ", "2,2", 1))
    assert partition_lines(Comparison(results=results)) == [
        "no stragglers: 2,2 and 4 micro-batches for all runs",
        "x: the runs differ: 3,1 and 4 micro-batches for a; 2,2 and whole batches for b",
    ]


def test_a_trace_names_injected_stalls_and_does_not_count_them_as_computing(capsys):
    compute_ms = []
    for stall in ("0", "0.2"):
        simulated(f"--placement 2x2 --pipeline pipedream --max-steps 30 --hetero {stall} --trace t{stall}", capsys)
        run = read_run(Path(f"t{stall}"))
        compute_ms.append(1e3 * sum(entry.compute_s for entry in run.history[0, 0]) / run.microbatches)
    assert compute_ms[1] == pytest.approx(compute_ms[0], rel=0.02)
    assert next(iter(causes_of_waiting(run.history))).what == STALLED


def test_a_sweeps_costs_are_lines_and_its_accuracy_axis_spans_five_points(axes_of):
    def measured(scenario, accuracy):
        return result("a", scenario, 5.0, bubble=0.1, validations=(Validation(1.0, 1.0, 0.0, {"acc": accuracy}),))

    charts = axes_of([measured("0", 0.941), measured("0.1", 0.944)], Target.parse("acc=90%"))
    (idle,) = charts["costs"]
    assert idle.lines[0].get_xydata().tolist() == [[0, 10], [0.1, 10]]
    for axes in (charts["speed"][1], charts["validation-acc"][0]):
        low, high = axes.get_ylim()
        assert high - low > 4.99


def test_a_column_has_one_number_of_decimals():
    rows = aggregate_results([result(label, "", speed) for label, speed in (("a", 98.76), ("b", 7.0), ("c", 100.0))])
    assert [cells[1] for cells in table_cells(rows)[1]] == ["98.8", "7.0", "100.0"]
    assert re.findall(r"^[abc] & ([\d.]+)", Matrix(rows).as_latex(), re.MULTILINE)[:3] == ["98.8", "7.0", "100.0"]


@thorough
@pytest.mark.parametrize("scenarios", [5, 12])
def test_the_latex_matrix_fits_an_articles_text_and_names_its_axis(scenarios):
    if not shutil.which("pdflatex"):
        pytest.skip("no pdflatex here (apt-get install texlive-latex-recommended)")
    labels = ("allreduce", "overlapped partial reduce with a very long name")
    results = [result(label, f"0.{level + 10}", 12345.0) for level in range(scenarios) for label in labels]
    Path("matrix.tex").write_text(text := Matrix(aggregate_results(results)).as_latex())
    page = r"\documentclass{article}\usepackage{booktabs}\begin{document}\noindent\input{matrix}\end{document}"
    Path("paper.tex").write_text(page)
    done = subprocess.run(["pdflatex", "-halt-on-error", "paper.tex"], check=True, capture_output=True, timeout=120)
    assert b"Overfull" not in done.stdout and "stall before a tenth" in text


@thorough
def test_labels_that_the_font_lacks_get_no_python_warning(recwarn):
    assert draw_charts(aggregate_results([result("部分归约", "", 5.0), result("आंशिक", "", 6.0)]), LIGHT)
    assert not recwarn
