"""The commands of docs/guides/main-experiment.md run, and its options for SDPipe select SDPipe's algorithms."""

import math
import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from bench.comparison import recommended_rows
from examples.paced import Paced
from heturun.commands import compare, init, run
from heturun.compare.results import Comparison, Trial, plan_trials
from heturun.compare.storage import read_comparison
from heturun.compare.variants import check_variants, parse_variants
from pipeline.analysis.simulate import on_pipelines
from pipeline.cli import parse_bert, parse_resnet
from pipeline.core.target import Target
from pipeline.hetero.parse import parse_profile
from pipeline.sync.factory import staleness_bound
from pipeline.train.choices.prediction import decide_prediction
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import HETURUN, JOB_LIMIT_S, clean_environment
from tests.project.test_docs import code_lines

PAGE = (ROOT / "docs/guides/main-experiment.md").read_text()
COMMANDS = [shlex.split(line)[1:] for line in code_lines(PAGE).splitlines()]
JOBS = [words for words in COMMANDS if words[0] not in ("doctor", "compare")]
ON_ONE_MACHINE, OF_DIRECTORIES, OF_PRESET, OF_SDPIPE = (words[1:] for words in COMMANDS if words[0] == "compare")


@pytest.fixture(autouse=True)
def in_the_checkout(monkeypatch):
    monkeypatch.chdir(ROOT)


def settings_of(arguments):
    """Parse the arguments of `heturun run`, and return the script's settings for four pipelines."""
    options = run.parser().parse_args(arguments)
    assert str(options.config) == "config/w0_w1.yml" or options.workers == 6
    flags = arguments[arguments.index("train_resnet.py") + 1 :]
    return on_pipelines(parse_resnet(flags), 4)


def trials_of(arguments):
    """Return the settings of each trial of a `heturun compare` command."""
    options, launcher, command = compare._parse(arguments)
    variants = parse_variants(options.run, command)
    check_variants(variants, options.scenarios, has_target=True)
    target = Target.parse(options.target)
    comparison = Comparison(command=command, launcher=launcher, target=target, stops_at_target=options.stop_at_target)
    trials = plan_trials(variants, options.scenarios, options.rounds)
    return [settings_of(comparison.argv(trial, "trial")[1:]) for trial in trials]


def test_make_compare_runs_the_pages_command_with_six_runs_that_are_tuned_alike():
    recipe = (ROOT / "Makefile").read_text().partition("\ncompare:")[2].partition("\n\n")[0].replace("\\\n", " ")
    assert shlex.split(recipe.replace("$(COMPARE_ARGS)", "").partition("heturun compare")[2]) == ON_ONE_MACHINE

    trials = trials_of(ON_ONE_MACHINE)
    assert len({(trial.synchroniser, trial.compressor, trial.hetero) for trial in trials}) == len(trials) == 18
    assert {trial.synchroniser for trial in trials} == {"allreduce", "preduce", "adpsgd", "hetpipe", "local_sgd"}
    assert all(parse_profile(trial.hetero).replica_links for trial in trials), "or int8 would do nothing"
    ((_, _, batch_size),) = {(trial.learning_rate, trial.momentum, trial.batch_size) for trial in trials}
    assert 3 * Paced.forward_s_per_sample * batch_size == pytest.approx(0.096)


def test_init_writes_the_files_that_this_command_names(tmp_path):
    init.main([str(tmp_path)])
    named = {word.partition(":")[0] for word in ON_ONE_MACHINE if ".py" in word}
    assert len(named) == 2 and all((tmp_path / name).is_file() for name in named)


def test_the_trial_and_the_run_use_partial_reduce_and_the_run_is_the_one_that_is_compared():
    trial, whole = map(settings_of, JOBS)
    assert (trial.synchroniser, trial.max_steps) == ("preduce", 50)
    assert (whole.synchroniser, whole.max_steps) == ("preduce", None)

    options, directories = compare.parser().parse_known_args(OF_DIRECTORIES)
    assert directories == ["out/allreduce", str(whole.out)]
    assert Target.parse(options.target) == ("acc", 0.75, True)


def test_the_comparison_has_42_different_trials_of_the_preset():
    trials = trials_of(OF_PRESET)
    kinds = {(trial.pipeline, trial.synchroniser, trial.compressor, trial.hetero, trial.seed) for trial in trials}
    assert len(kinds) == len(trials) == 42
    assert {trial.synchroniser for trial in trials} == {"allreduce", "preduce", "adpsgd", "hetpipe", "local_sgd"}
    assert {(trial.epochs, trial.accumulate) for trial in trials} == {(90, 8)}


def test_the_comparison_restarts_and_has_the_best_setting_for_its_one_slow_gpu():
    options, launcher, command = compare._parse(OF_PRESET)
    assert "--max-restarts" in launcher
    (best,) = (row.flags for row in recommended_rows() if row.situation == "ResNet-50, one slow GPU")
    variants = parse_variants(options.run, command)
    assert best in [shlex.join(variant.options) for variant in variants]

    slow_devices = set()
    for variant in variants:
        trial = Trial(variant, options.scenarios[-1], 1)
        planned, plan = run.planned(Comparison(command=command, launcher=launcher).argv(trial, "trial")[1:])
        assert planned.replan == ("--replan" in variant.options)
        first = plan.placement.pipelines[0][0]
        slow_devices.add((first.host, first.index))
    assert options.scenarios[-1] == "slow:pipeline=0,stage=0,factor=3" and slow_devices == {("w0", 0)}


def test_sdpipes_comparison_updates_after_every_batch_with_sdpipes_rules():
    trials = {trial.synchroniser: trial for trial in trials_of(OF_SDPIPE)}
    assert set(trials) == {"allreduce", "preduce", "adpsgd", "hetpipe"}
    for trial in trials.values():
        assert (trial.accumulate, trial.extra_in_flight, trial.amp) == (1, 0, "off")
        assert not decide_prediction(trial, {}).predicts and not trial.overlap_sync
        assert (trial.lr_schedule, trial.momentum, trial.learning_rate) == ("reference", 0.9, 0.01)
    assert trials["preduce"].wait == "reference"
    assert trials["adpsgd"].adpsgd_matching == "sync"
    assert (trials["hetpipe"].wave, trials["hetpipe"].push_scale) == ("reference", "mean")


def test_the_options_in_the_table_parse_and_give_hetpipe_the_stated_staleness():
    rows = dict(re.findall(r"^\| ([^|]+) \| `(--[^`]+)` \|", PAGE, re.MULTILINE))
    assert len(rows) == 7
    resnet = {name: parse_resnet(flags.split()) for name, flags in rows.items()}
    bert = {name: parse_bert(flags.split()) for name, flags in rows.items()}
    assert not decide_prediction(resnet["PipeDream"], {}).predicts
    names = ("all-reduce", "partial reduce", "AD-PSGD", "HetPipe")
    assert [resnet[name].synchroniser for name in names] == ["allreduce", "preduce", "adpsgd", "hetpipe"]
    assert (staleness_bound(resnet["HetPipe"]), staleness_bound(bert["HetPipe"])) == (math.inf, 0)


def test_the_flags_for_bert_parse():
    of_preset, of_sdpipe = (parse_bert(flags.split()) for flags in re.findall(r"`train_bert\.py ([^`]+)`", PAGE))
    assert of_preset.max_steps == 70_000
    assert (of_sdpipe.batch_size, of_sdpipe.learning_rate, of_sdpipe.max_steps) == (64, 1e-5, 500_000)


BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome", "chrome"))), None)
TINY = """
import torch
def net(num_classes):
    return [torch.nn.Linear(8, 256), torch.nn.Linear(256, num_classes)]
def data():
    points = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
    rows = torch.utils.data.TensorDataset(points, (points[:, 0] > 0).long())
    rows.classes = list(range(5))
    return rows, rows
"""
SMALLER = {
    "-c config/w0_w1.yml": "-w 2 --launcher local",
    "python3 train_resnet.py": shlex.join([sys.executable, str(ROOT / "train_resnet.py")]),
    "--placement 1x16": "--placement 1x2",
    "--rounds 3": "--rounds 1",
    "--hetero 0 ": "",
    "--data DIR": "",
    "--partition reference": "",
}
TINY_FLAGS = (
    "--model tiny.py:net --dataset tiny.py:data --placement 1x2 --device cpu --workers 0 --batch-size 8 "
    "--global-batch 32 --learning-rate 0.1 --epochs 3 --warmup-steps 5 --no-plots"
)


def run_shrunk(words, folder):
    line = shlex.join(words)
    if "train_resnet.py" in line:
        line += f" {TINY_FLAGS}"
    for large, small in SMALLER.items():
        line = line.replace(large, small)
    (folder / "tiny.py").write_text(TINY)
    command = [*HETURUN, *shlex.split(line)]
    limit_s = JOB_LIMIT_S * max(1, words.count("--run"))
    done = subprocess.run(command, capture_output=True, text=True, timeout=limit_s, cwd=folder, env=clean_environment())
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def table_of(words, folder):
    page = run_shrunk(words, folder).splitlines()[-1]
    return (folder / page).with_name("table.md").read_text()


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_the_shrunk_jobs_run_and_are_compared(tmp_path):
    trial, whole = JOBS
    with_all_reduce = shlex.join(whole).replace("--preduce", "--sync allreduce").replace("/preduce", "/allreduce")
    for words in (trial, whole, shlex.split(with_all_reduce)):
        assert "warning: the warm-up" not in run_shrunk(words, tmp_path)
    table = table_of(["compare", *OF_DIRECTORIES], tmp_path)
    assert table.count("| stage 0 of pipeline 0 is 3 times slower | 1 of 1 |") == 2


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_sdpipes_shrunk_comparison_reaches_its_target(tmp_path):
    assert table_of(["compare", *OF_SDPIPE], tmp_path).count("| 1 of 1 |") == 4


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_the_shrunk_comparison_reaches_its_target_and_a_browser_shows_its_page(tmp_path):
    assert table_of(["compare", *OF_PRESET], tmp_path).count("| 1 of 1 |") == 7
    exact, int8, *_ = (result.figures.validations[0] for result in read_comparison(tmp_path / "out/main").results)
    assert 0 < int8.sent_bytes == exact.sent_bytes
    assert "int8 (nothing was compressed) |" in (tmp_path / "out/main/table.md").read_text()
    if BROWSER is None:
        pytest.skip("no browser here (apt-get install chromium)")

    page = tmp_path / "out/main/index.html"
    widths_as_title = "onload = () => { document.title = [...document.images].map(image => image.naturalWidth) }"
    page.write_text(page.read_text().replace("</body>", f"<script>{widths_as_title}</script></body>"))
    command = [BROWSER, "--headless", "--disable-gpu", "--no-first-run", f"--user-data-dir={tmp_path}/profile"]
    command += ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
    if os.geteuid() == 0:
        command.append("--no-sandbox")
    shown = subprocess.run([*command, "--dump-dom", page.as_uri()], capture_output=True, text=True, timeout=120).stdout
    widths = re.search(r"<title>([\d,]+)</title>", shown)[1].split(",")
    assert len(widths) == len(list(page.parent.glob("*.pdf"))) and min(map(int, widths)) > 500
    assert shown.count(">1 of 1</td>") == 7
