"""A Trainer's model after `train()`, against the stock classes in one process. See `after_training.py`."""

import re
import sys
from functools import cache

import pytest
import safetensors.torch
import torch
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.mock_hub import mock_hub
from tests.integration.test_trainer_jobs import layout_of

after_training = pytest.importorskip("tests.helpers.scripts.after_training")

QUANTISED = ("nf4", "nf4_on_meta", "on_meta")
STAYING_SPLIT = ("no_disk", "no_memory", "failed_transfer", "unexpected_error", "stay_split")
JOBS = {  # name -> the launcher's flags, the script's, the scenarios; `refused` ends a job
    "2x1": ("", "--placement 2x1", ("lora", "full", "no_disk", "stay_split", "refused")),
    "2x1_further": ("", "--placement 2x1", ("gradients", "sft_then_dpo", *QUANTISED, "no_memory", "failed_transfer")),
    "2x1_hindered": ("", "--placement 2x1", ("late_main", "small_without_disk", "unexpected_error")),
    "unchanged": ("--trainer", "--placement 2x1", ("lora", "full", "gradients", "sft_then_dpo", "nf4", "refused")),
    "prompts": ("--trainer", "--placement 2x1", ("best_prompt",)),
    "2x2": ("", "--placement 2x2", ("lora", "full", "sft_then_dpo", "no_disk")),
    "2+1": ("", "--placement 2+1", ("lora",)),
    "1x2": ("", "--placement 1x2", ("lora",)),
    "V": ("", "--placement 2x1 --pipeline zb-v", ("lora",)),
    "local_sgd": ("", "--placement 2x2 --local-sgd --local-steps 1", ("lora",)),
}


def launch(directory, launcher_flags, flags, scenarios, **environment):
    if "sft_then_dpo" in scenarios:
        pytest.importorskip("trl")
    layout = layout_of(flags)
    command = (sys.executable, after_training.__file__, str(directory), *scenarios)
    flags += f" --batch-size {8 // len(layout.depths)}"
    if set(layout.depths) == {2} and "zb-v" not in flags:
        flags += " --partition 2,3"  # one layer on each stage
    launcher = ("-w", str(layout.size), *launcher_flags.split())
    return heturun(*launcher, *command, cwd=directory, HETURUN_ARGS=flags, **environment)


def stock_results(directory, scenario):
    with after_training.offline():
        return after_training.Script(scenario, directory, stock=True).run()


def read_ranks(directory):
    return [torch.load(path) for path in sorted(directory.glob("rank-*.pt"))]


def assert_as_stock(ranks, expected):
    """Every rank has every result, except those whose names start with "main:" or "some:"."""
    for rank in ranks:
        results = rank["results"]
        assert results.keys() >= {name for name in expected if not name.startswith(("main:", "some:"))}
        assert_close(results, {name: expected[name] for name in results}, atol=2e-5, rtol=0)
    for name in expected:
        if name.startswith("main:"):
            assert sum(name in rank["results"] for rank in ranks) == 1


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    return cache(lambda scenario: stock_results(tmp_path_factory.mktemp("stock"), scenario))


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The name of a job -> its directory and its process."""

    @cache
    def run(job):
        directory = tmp_path_factory.mktemp("job")
        return directory, launch(directory, *JOBS[job])

    return run


@pytest.fixture
def ranks(finished, job, scenario):
    directory, done = finished(job)
    outcomes = read_ranks(directory / scenario)
    assert len(outcomes) == layout_of(JOBS[job][1]).size, done.stderr[-5000:]
    assert done.returncode == 0 or "refused" in JOBS[job][2], done.stderr[-5000:]
    return outcomes


def in_jobs(*scenarios, without=()):
    """Run a test for each job that has one of these scenarios; all jobs but the first are long."""
    forkable = pytest.mark.forkable(transformers=True)
    cases = [
        pytest.param(job, scenario, marks=[forkable, pytest.mark.xdist_group(f"after_training_{job}")])
        for job, (_, _, of_job) in JOBS.items()
        for scenario in scenarios
        if scenario in of_job and job not in without
    ]
    mark_long = thorough(except_cases=["2x1-*"]) if set(scenarios) & set(JOBS["2x1"][2]) else thorough
    return lambda test: mark_long(pytest.mark.parametrize(("job", "scenario"), cases)(test))


@in_jobs(
    "lora",
    "full",
    "late_main",
    "small_without_disk",
    "gradients",
    "sft_then_dpo",
    "best_prompt",
    *QUANTISED,
    *STAYING_SPLIT,
)
def test_the_end_of_a_script_gives_the_results_of_the_stock_class(ranks, stock, scenario):
    assert_as_stock(ranks, stock(scenario))


@in_jobs("lora", without=["1x2"])
def test_a_call_runs_through_the_stages_if_all_make_it_and_else_alone(ranks):
    notes = ranks[0]["notes"]
    assert notes["generate"] == notes["forward"] == notes["generate after a lone call"] == "stages"
    assert notes["main: generate"] == notes["some: prompt 0"] == "alone"
    assert notes["main: generate, others have gone on"], "the others' barrier ends the wait"


@in_jobs("lora", *QUANTISED, without=["1x2"])
def test_only_the_adapters_travel(ranks):
    received = [name for rank in ranks for name in rank["notes"]["received"]]
    assert received
    assert [name for name in received if "lora_" not in name] == []


@in_jobs("full")
def test_weights_that_one_rank_has_edited_never_mix_with_the_others(ranks):
    assert ranks[0]["notes"]["edited on all ranks"] == "stages"
    assert ranks[0]["notes"]["some: after the edit"] == ranks[1]["notes"]["some: before the edit"] == "alone"
    for rank in ranks:
        assert "changed on some ranks only" in rank["notes"]["evaluate after one rank's edit"]
        assert "changed on some ranks only" in rank["notes"]["train after one rank's edit"]


@in_jobs("full")
def test_every_rank_can_load_what_it_has_just_saved(ranks, stock):
    trained = stock("full")["state at the end of training"]
    for rank in ranks:
        assert_close(rank["results"]["shards"], trained, atol=2e-5, rtol=0)
        assert_close(rank["results"]["a directory for each rank"], trained, atol=2e-5, rtol=0)


@in_jobs("gradients")
def test_a_forward_has_gradients_only_in_an_unchanged_program(ranks, job):
    assert [rank["notes"]["has a graph"] for rank in ranks] == [job == "unchanged"] * 2


@in_jobs(*STAYING_SPLIT)
def test_the_model_stays_split_on_all_ranks_if_one_cannot_or_should_not_have_it(finished, ranks, job, scenario):
    assert all(rank["notes"]["is split"] for rank in ranks)
    if scenario == "stay_split":
        assert not any(rank["notes"]["received"] for rank in ranks)
    else:
        reason = {
            "no_disk": "cannot write",
            "no_memory": "does not have enough memory",
            "failed_transfer": "disconnected",
            "unexpected_error": "KeyError",
        }[scenario]
        _, done = finished(job)
        assert len(re.findall(f"warning: the model stays split, since .*{reason}", done.stderr)) == 1


@in_jobs("refused")
def test_a_refusal_saves_the_finished_training(finished, stock, job, scenario):
    directory, done = finished(job)
    rescued = directory / scenario / "_rescued"
    assert done.returncode == 2, done.stderr[-5000:]
    assert f"for each trial; the trained weights are saved in {rescued}" in done.stderr
    assert_close(after_training.reloaded(rescued), stock(scenario)["merged"], atol=2e-5, rtol=0)


@thorough
@pytest.mark.forkable(transformers=True)
def test_the_other_pipeline_saves_if_one_is_lost_while_the_model_becomes_whole(tmp_path, stock):
    done = launch(tmp_path, "", JOBS["local_sgd"][1], ["lost_pipeline"])
    assert done.returncode == 0, done.stderr[-5000:]
    survivors = read_ranks(tmp_path / "lost_pipeline")
    assert len(survivors) == 2
    assert_as_stock(survivors, stock("lost_pipeline"))
    assert (tmp_path / "lost_pipeline" / "training_args.bin").exists()


@thorough
def test_each_upload_is_one_commit_with_the_trained_weights(tmp_path, stock):
    with mock_hub() as hub:
        done = launch(tmp_path, "--trainer", "--placement 2x1", ["upload"], **hub.environment(tmp_path / "home"))
    assert done.returncode == 0, done.stderr[-5000:]
    expected = stock("upload")
    for repository in ("trainer", "adapter"):
        (files,) = hub.commits[repository]
        assert_close(safetensors.torch.load(files["adapter_model.safetensors"]), expected["adapter"])
    for repository in ("saved", "merged"):
        (files,) = hub.commits[repository]
        assert files.keys() == {"README.md", "config.json", "generation_config.json", "model.safetensors"}
        assert_close(safetensors.torch.load(files["model.safetensors"]), expected["merged"])
    assert [rank["notes"]["commit"] for rank in read_ranks(tmp_path / "upload")] == [
        f"{hub.url}/me/adapter/commit/1"
    ] * 2
