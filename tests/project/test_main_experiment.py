"""The commands of docs/guides/main-experiment.md parse, and its options for SDPipe select SDPipe's algorithms."""

import math
import re
import shlex

import pytest

from heturun.commands import compare, run
from heturun.compare.results import Comparison, plan_trials
from heturun.compare.variants import check_variants, parse_variants
from pipeline.analysis.simulate import on_pipelines
from pipeline.cli import parse_bert, parse_resnet
from pipeline.core.target import Target
from pipeline.sync.factory import staleness_bound
from tests.conftest import ROOT
from tests.project.test_docs import code_lines

PAGE = (ROOT / "docs/guides/main-experiment.md").read_text()
COMMANDS = [shlex.split(line)[1:] for line in code_lines(PAGE).splitlines()]
JOBS = [words for words in COMMANDS if words[0] not in ("doctor", "compare")]
OF_DIRECTORIES, OF_PRESET, OF_SDPIPE = (words[1:] for words in COMMANDS if words[0] == "compare")


@pytest.fixture(autouse=True)
def in_the_checkout(monkeypatch):
    monkeypatch.chdir(ROOT)


def settings_of(arguments):
    """Parse the arguments of `heturun run`, and return the script's settings for four pipelines."""
    options = run.parser().parse_args(arguments)
    assert str(options.config) == "config/w0_w1.yml"
    flags = arguments[arguments.index("train_resnet.py") + 1 :]
    return on_pipelines(parse_resnet(flags), 4)


def trials_of(arguments):
    """Return the settings of each trial of a `heturun compare` command."""
    options, launcher, command = compare._parse(arguments)
    variants = parse_variants(options.run, command)
    check_variants(variants, options.hetero, has_target=True)
    target = Target.parse(options.target)
    comparison = Comparison(command=command, launcher=launcher, target=target, stops_at_target=options.stop_at_target)
    trials = plan_trials(variants, options.hetero, options.rounds)
    return [settings_of(comparison.argv(trial, "trial")[1:]) for trial in trials]


def test_the_trial_and_the_run_use_partial_reduce_and_the_run_is_the_one_that_is_compared():
    trial, whole = map(settings_of, JOBS)
    assert (trial.synchroniser, trial.max_steps) == ("preduce", 50)
    assert (whole.synchroniser, whole.max_steps) == ("preduce", None)

    options, directories = compare.parser().parse_known_args(OF_DIRECTORIES)
    assert directories == ["out/allreduce", str(whole.out)]
    assert Target.parse(options.target) == ("acc", 0.75, True)


def test_the_comparison_has_30_different_trials_of_the_preset():
    trials = trials_of(OF_PRESET)
    assert len({(trial.synchroniser, trial.hetero, trial.seed) for trial in trials}) == len(trials) == 30
    assert {trial.synchroniser for trial in trials} == {"allreduce", "preduce", "adpsgd", "hetpipe", "local_sgd"}
    assert {(trial.epochs, trial.accumulate) for trial in trials} == {(90, 8)}


def test_sdpipes_comparison_updates_after_every_batch_with_sdpipes_rules():
    trials = {trial.synchroniser: trial for trial in trials_of(OF_SDPIPE)}
    assert set(trials) == {"allreduce", "preduce", "adpsgd", "hetpipe"}
    for trial in trials.values():
        assert (trial.accumulate, trial.extra_in_flight, trial.amp) == (1, 0, "off")
        assert not trial.predict_weights and not trial.overlap_sync
        assert (trial.lr_schedule, trial.momentum, trial.learning_rate) == ("reference", 0.9, 0.01)
    assert trials["preduce"].wait == "reference"
    assert trials["adpsgd"].adpsgd_matching == "sync"
    assert (trials["hetpipe"].wave, trials["hetpipe"].push_scale) == ("reference", "mean")


def test_the_options_in_the_table_parse_and_give_hetpipe_the_stated_staleness():
    rows = dict(re.findall(r"^\| ([^|]+) \| `(--[^`]+)` \|", PAGE, re.MULTILINE))
    assert len(rows) == 6
    resnet = {name: parse_resnet(flags.split()) for name, flags in rows.items()}
    bert = {name: parse_bert(flags.split()) for name, flags in rows.items()}
    names = ("all-reduce", "partial reduce", "AD-PSGD", "HetPipe")
    assert [resnet[name].synchroniser for name in names] == ["allreduce", "preduce", "adpsgd", "hetpipe"]
    assert (staleness_bound(resnet["HetPipe"]), staleness_bound(bert["HetPipe"])) == (math.inf, 0)


def test_the_flags_for_bert_parse():
    of_preset, of_sdpipe = (parse_bert(flags.split()) for flags in re.findall(r"`train_bert\.py ([^`]+)`", PAGE))
    assert of_preset.max_steps == 70_000
    assert (of_sdpipe.batch_size, of_sdpipe.learning_rate, of_sdpipe.max_steps) == (64, 1e-5, 500_000)
