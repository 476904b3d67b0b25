"""The runs that bench/time_to_accuracy.py asks for."""

import shlex
from argparse import Namespace
from collections import Counter

import pytest

from bench import time_to_accuracy
from heturun.commands import compare
from pipeline.cli import parse_resnet
from tests.helpers.heturun_jobs import ROOT


@pytest.fixture
def runs_of(tmp_path, monkeypatch, capsys):
    """A function that returns the options of each run that `heturun compare` would start."""
    monkeypatch.chdir(ROOT)

    def runs(recipe="", cluster=None, target=None, main_only=False):
        options = Namespace(cluster=cluster, workers=6, target=target, seeds=3, main_only=main_only, out=tmp_path)
        calls = time_to_accuracy.compare_calls(options, recipe.split())
        capsys.readouterr()
        for arguments in calls:
            assert compare.main(["--dry-run", *arguments]) == 0
        script = time_to_accuracy.SCRIPT
        return [shlex.split(line.partition(script)[2]) for line in set(capsys.readouterr().out.splitlines())]

    return runs


def batch_sizes(runs):
    return Counter(flags[flags.index("--batch-size") + 1] for flags in runs)


def test_the_timed_study_has_three_seeds_of_two_variants_and_shares_that_follow_the_speeds(runs_of):
    runs = runs_of()
    assert Counter(parse_resnet(flags).seed for flags in runs) == {0: 6 * 3 + 2, 1: 2 * 3, 2: 2 * 3}
    assert batch_sizes(runs) == {"128": 30, "35,175,174": 2}


def test_the_timed_study_can_be_limited_to_its_two_main_variants(runs_of):
    runs = runs_of(main_only=True)
    assert Counter(flags[flags.index("--sync") + 1] for flags in runs) == {"allreduce": 3 * 3, "preduce": 3 * 3}


def test_the_timed_study_takes_resnet50_imagenet_and_a_cluster(runs_of):
    recipe = "--model resnet50 --dataset imagenet --batch-size 64"
    runs = runs_of(recipe, cluster="config/w0_w1.yml", target="acc=75%")
    assert {parse_resnet(flags).model for flags in runs} == {"resnet50"}
    assert batch_sizes(runs) == {"64": 30, "16,80,80,80": 2}
