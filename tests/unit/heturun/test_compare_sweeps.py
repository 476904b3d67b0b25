"""Scenarios, sweeps, `compare --simulate`, and the report's matrix and panels."""

import csv
import json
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
from heturun.compare.matrix import Matrix
from heturun.compare.metrics import RunMetrics, Validation
from heturun.compare.results import Comparison, Result, Trial, resume_comparison
from heturun.compare.storage import read_comparison
from heturun.compare.table import aggregate_results
from heturun.compare.variants import Variant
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


@pytest.mark.parametrize(("name", "values"), shipped_profiles().items())
def test_the_shipped_profiles_are_those_of_their_script(name, values):
    assert json.loads((ROOT / "config/profiles" / name).read_text()) == json.loads(json.dumps(values))
