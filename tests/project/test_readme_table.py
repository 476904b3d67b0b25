"""Every row of recommended flags in the benchmarks gives its figures and trains, and the README repeats them truly."""

import json
import math
import re
import shlex
import sys

import pytest

from bench import comparison, gpu_profiles
from bench.comparison import SITUATIONS, recommended_rows
from heturun.__main__ import main
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.models.profile_file import read_profile_file
from pipeline.planning.problem import MIN_GAIN
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import heturun

README = (ROOT / "README.md").read_text()
BENCHMARKS = (ROOT / "docs/benchmarks.md").read_text()
ROWS = recommended_rows()
SMALL_LAYOUTS = {"1x16": (1, 2), "across_hosts": (2, 2)}  # stages, pipelines
TINY_MODELS = {
    "train_resnet.py": "--dataset digits --model resnet8 --image-size 8 --learning-rate 0.01 --epochs 1",
    "train_bert.py": "--dataset synthetic --sequence-length 16 --bert-config "
    '{"hidden_size":16,"num_hidden_layers":2,"num_attention_heads":2,"intermediate_size":16}',
}


def table_rows(page):
    return page[page.index("| situation | flags to add |") :].partition("\n\n")[0].splitlines()[2:]


def test_the_benchmark_reads_every_row_and_the_page_has_their_base_commands():
    assert len(ROWS) == len(table_rows(BENCHMARKS)) > 0
    assert all(SITUATIONS[row.situation].job in BENCHMARKS for row in ROWS)


def test_the_readmes_factors_are_those_of_the_benchmarks():
    moving = BENCHMARKS.partition("\n## A moving straggler, beside DDP\n")[2]
    expected = {"--preduce": float(re.search(r"Partial reduce is thus ([\d.]+)", moving)[1])}
    simulated = {"--replan": "ResNet-50, one host at half speed", "--compressor int8": "BERT-base, equal GPUs"}
    layout = re.search(r"The factors are for .* also have\s`(.*)`", README)[1]
    for flags, situation in simulated.items():
        (row,) = (row for row in ROWS if row.situation == situation and row.flags == f"{layout} {flags}")
        expected[flags] = row.progress / row.stock
    shown = dict(re.findall(r"\| `(.*)` \| ([\d.]+)x \|", README))
    assert shown == {flags: f"{factor:.1f}" for flags, factor in expected.items()}


def test_stock_pytorch_may_leave_out_what_stays_slow_in_every_situation():
    for situation in SITUATIONS.values():
        if "slow" in situation.cluster:
            assert any(f"--placement {situation.without_slow} " in flags for flags in situation.stock.values())


@pytest.mark.parametrize(("name", "profile"), gpu_profiles.situation_profiles().items())
def test_a_shipped_profile_is_the_one_that_its_script_writes(name, profile):
    shipped = read_profile_file(ROOT / comparison.FILES / name)
    assert (shipped.conditions, shipped.links, shipped.data) == (profile.conditions, profile.links, profile.data)
    assert [vars(cost) for cost in shipped.costs] == [pytest.approx(vars(cost)) for cost in profile.costs]


@thorough
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.situation)
def test_a_rows_flags_give_its_figures(row, monkeypatch):
    monkeypatch.chdir(ROOT)
    situation = SITUATIONS[row.situation]
    results = {job: comparison.simulated(*job) for job in comparison.jobs_of(row)}
    ours = results[situation, row.flags]
    partial_reduce = results[situation, situation.on_pipelines(comparison.PARTIAL_REDUCE)]
    _, stock = comparison.best_stock(situation, results)
    assert ours.fits and partial_reduce.fits
    assert (round(ours.progress), round(stock)) == (row.progress, row.stock)
    assert partial_reduce.progress_text == row.partial_reduce


@thorough
@pytest.mark.parametrize(
    "row", [row for row in ROWS if not SITUATIONS[row.situation].hetero], ids=lambda row: row.situation
)
def test_plans_first_choice_is_as_good_as_the_row(row, tmp_path, monkeypatch, capsys):
    """Its printed command is simulated. It has no time to spare, as on a very busy machine."""
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("pipeline.analysis.plan.SIMULATE_S", 0.0)
    situation = SITUATIONS[row.situation]
    assert main(["plan", "--out", str(tmp_path / "plan.py"), *situation.arguments("")]) == 0
    report = capsys.readouterr().out
    first = comparison.simulated(situation, report.splitlines()[-1].partition(situation.job)[2])
    assert first.fits and MIN_GAIN * first.progress >= row.progress, report
    assert "rounds it" not in report


@thorough
@pytest.mark.integration
@pytest.mark.forkable(transformers=True)
@pytest.mark.parametrize(
    ("job", "flags"), list(dict.fromkeys((SITUATIONS[row.situation].job, row.flags) for row in ROWS))
)
def test_a_rows_flags_train_a_tiny_model(tmp_path, job, flags):
    words = shlex.split(f"{job} {flags}")
    layout_at = words.index("--placement") + 1
    stages, pipelines = SMALL_LAYOUTS[words[layout_at]]
    words[layout_at] = f"{stages}x{pipelines}"
    short = "--global-batch 8 --max-steps 4 --workers 0 --disp-batches 1 --no-plots"
    outputs = [f"--{name}={tmp_path / name}" for name in ("out", "runs", "metrics")]
    command = [sys.executable, *words, *TINY_MODELS[words[0]].split(), *short.split(), *outputs]
    done = heturun("-w", str(stages * pipelines), *command, cwd=ROOT, **{PRETEND_HOSTS: "2"})
    printed = done.stdout + done.stderr
    assert done.returncode == 0, printed
    assert ("all-reduce sends int8" in printed) == ("int8" in flags), printed
    events = {event["event"]: event for event in map(json.loads, (tmp_path / "metrics").read_text().splitlines())}
    assert events["settings"]["pipeline"] == words[words.index("--pipeline") + 1]
    assert events["validation"]["update"] == 4
    assert 0 < events["validation"]["loss"] < math.inf
