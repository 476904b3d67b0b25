"""`heturun.Trainer` in jobs, against transformers' own classes in one process. See `trainer_scripts.py`."""

import json
import re
import shlex
import signal
import sys
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch.testing import assert_close

from pipeline.models.profile_file import read_profile_file, save_profile
from pipeline.placement import load_placement
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts import trainer_scripts

pytest.importorskip("accelerate")
pytest.importorskip("trl")
pytestmark = pytest.mark.forkable(transformers=True)

SCRIPT = (sys.executable, trainer_scripts.__file__, "--output_dir", "out", "--seed", "3", "--learning-rate", "5e-3")
TIMES = re.compile(r".*(runtime|per_second|preparation_time)")

# Each job runs its scenarios in one launch, on a global batch of 8 samples.
QUICK = ("causal", "sft", "dpo", "shuffled_pairs", "unseeded_split", "main_metric", "anchored", "gradients", "divided")
FURTHER = ("classification", "tagging", "summarisation", "packed", "reward", "shuffled_stream")
ON_ANY_LAYOUT = ("classification", "tagging", "causal", "summarisation", "shuffled_pairs", "unseeded_split", "one_rank")
JOBS = {  # name -> flags, scenarios
    "2x1": ("--placement 2x1", QUICK),
    "2x1_further": ("--placement 2x1", (*FURTHER, "one_rank")),
    "1x2": ("--placement 1x2", QUICK),
    "dp": ("--placement 1x2 --pipeline dp", ("classification", "causal")),
    "2x2": ("--placement 2x2", QUICK),
    "2x2_further": ("--placement 2x2", (*FURTHER, "one_rank")),
    "3+1": ("--placement 3+1", ON_ANY_LAYOUT),
    "V": ("--placement=2x2 --batch-size 5,3 --pipeline zb-v --microbatches 2", ON_ANY_LAYOUT),
}
WITHOUT_WARNING = ("causal", "sft", "dpo", "shuffled_pairs", "main_metric", *FURTHER)


def layout_of(flags):
    return load_placement(re.search(r"\d[x+]\d", flags)[0], directory=Path())


def start(folder, scenarios, flags):
    layout = layout_of(flags)
    options = f"--batch-size {2 * trainer_scripts.BATCH}" if len(layout.depths) == 1 else ""
    command = ("-w", str(layout.size), *SCRIPT, "--scenarios", ",".join(scenarios), *flags.split())
    return heturun(*command, cwd=folder, HETURUN_ARGS=options)


def launch(folder, scenarios, flags, *, status=0):
    done = start(folder, scenarios, flags)
    assert done.returncode == status, done.stdout[-3000:] + done.stderr[-5000:]
    return done.stdout + done.stderr


@dataclass
class Outcome:
    """What one scenario of a job has left."""

    folder: Path
    depths: tuple[int, ...]
    warnings: list[str]

    @property
    def ranks(self):
        return range(sum(self.depths))


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The name of a job -> its output directory and its process."""

    @cache
    def run(job):
        flags, scenarios = JOBS[job]
        folder = tmp_path_factory.mktemp("job")
        return folder / "out", start(folder, scenarios, f"{flags} --timeout mine")

    return run


@pytest.fixture
def outcome(finished, job, scenario):
    out, done = finished(job)
    depths = layout_of(JOBS[job][0]).depths
    assert len(list((out / scenario).glob("rank-*.pt"))) == sum(depths), done.stderr[-5000:]
    printed = done.stderr.partition(f"scenario {scenario}\n")[2].partition("scenario ")[0]
    return Outcome(out / scenario, depths, re.findall("warning: (?!the forward pass changes config)(.*)", printed))


def in_jobs(*scenarios):
    """Run a test for each job that has one of these scenarios; all jobs but the first are long."""
    cases = [
        pytest.param(job, scenario, marks=pytest.mark.xdist_group(f"trainer_{job}"))
        for job, (_, of_job) in JOBS.items()
        for scenario in scenarios
        if scenario in of_job
    ]
    mark_long = thorough(except_cases=["2x1-*"]) if set(scenarios) & set(QUICK) else thorough
    return lambda test: mark_long(pytest.mark.parametrize(("job", "scenario"), cases)(test))


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    """The name of a scenario -> the folder of the stock classes' results."""
    base = SimpleNamespace(output_dir=tmp_path_factory.mktemp("stock"), seed=3, learning_rate=5e-3)

    @cache
    def run(scenario):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("CI", "1")  # TRL would send telemetry
            patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
            getattr(trainer_scripts, scenario)(trainer_scripts.Run(scenario, base, stock=2))
        return base.output_dir / scenario

    return run


def seen(folder, rank):
    return torch.load(folder / f"rank-{rank}.pt", weights_only=False)


def weights(folder):
    (path,) = folder.glob("*.safetensors")
    return load_file(path)


def numbers(log, without=()):
    return {key: value for key, value in log.items() if not TIMES.fullmatch(key) and key not in without}


def assert_same(folder, reference, ranks, *, without=()):
    assert_close(weights(folder), weights(reference), atol=1e-5, rtol=0)
    for checkpoint in reference.glob("checkpoint-*"):
        assert_close(weights(folder / checkpoint.name), weights(checkpoint), atol=1e-5, rtol=0)
    expected = seen(reference, 0)
    for rank in ranks:
        found = seen(folder, rank)
        assert found["is_main"] == (rank == 0)
        for key in ("steps", "best", "generated"):
            assert found.get(key) == expected.get(key)
        assert found["best_metric"] == pytest.approx(expected["best_metric"], abs=1e-5)
        for entry, stock_entry in zip(found["log"], expected["log"], strict=True):
            assert numbers(entry, without) == pytest.approx(numbers(stock_entry, without), rel=1e-4, abs=1e-5)
        assert numbers(found.get("metrics", {})) == pytest.approx(numbers(expected.get("metrics", {})), abs=1e-5)
        assert_close(found.get("predictions"), expected.get("predictions"), atol=1e-4, rtol=0)


@in_jobs(*WITHOUT_WARNING)
def test_a_script_gives_the_results_of_the_stock_class(outcome, stock, scenario):
    assert_same(outcome.folder, stock(scenario), outcome.ranks)
    assert {path.name for path in stock(scenario).iterdir()} <= {path.name for path in outcome.folder.iterdir()}
    assert not outcome.warnings


@pytest.mark.xdist_group("trainer_2x1")
def test_the_start_is_short_and_its_tables_are_in_a_file(finished):
    out, done = finished("2x1")
    before_first_step = done.stdout.partition("step 1: loss")[0].splitlines()[:-1]
    assert len(before_first_step) <= 12, before_first_step
    assert sum("of weights" in line for line in before_first_step) == 2
    assert "imbalance" in (out.parent / "heturun-plan.txt").read_text()


@in_jobs("causal")
def test_a_job_ends_well_prints_once_and_leaves_the_script_its_flags(finished, job, scenario):
    out, done = finished(job)
    assert done.returncode == 0, done.stderr[-5000:]
    assert done.stdout.count("***** train metrics *****") == len(set(JOBS[job][1]) - {"gradients", "divided"})
    arguments = (out / "prepared").read_text()
    assert "'timeout': 'mine'" in arguments and "placement" not in arguments


@in_jobs("causal")
def test_transformers_loads_a_checkpoint(outcome, stock):
    checkpoint = outcome.folder / "checkpoint-2"
    loaded = transformers.AutoModelForCausalLM.from_pretrained(checkpoint)
    expected = transformers.AutoModelForCausalLM.from_pretrained(stock("causal") / "checkpoint-2")
    assert_close(loaded.state_dict(), expected.state_dict(), atol=1e-5, rtol=0)
    assert transformers.AutoTokenizer.from_pretrained(checkpoint)("w0 w1")["input_ids"] == [3, 4]
    assert_close(weights(outcome.folder / "by-the-model"), weights(outcome.folder))


@in_jobs("classification")
def test_a_classifier_stops_early_and_saves_its_problem_type(outcome):
    assert seen(outcome.folder, 0)["steps"] < 40
    assert transformers.AutoConfig.from_pretrained(outcome.folder).problem_type == "single_label_classification"


@in_jobs("one_rank")
def test_one_rank_can_stop_all_and_generate_alone(outcome):
    assert {seen(outcome.folder, rank)["steps"] for rank in outcome.ranks} == {2}
    assert seen(outcome.folder, 0)["errors"] == []
    assert not outcome.warnings


@in_jobs("anchored")
def test_a_term_that_starts_at_zero_keeps_a_batch_in_one_piece(outcome, stock):
    if len(outcome.depths) == 1:
        assert not outcome.warnings
        assert_same(outcome.folder, stock("anchored"), outcome.ranks)
    else:
        (warning,) = outcome.warnings
        assert "is not a mean" in warning


@in_jobs("unseeded_split")
def test_ranks_with_different_data_use_those_of_the_main_rank_and_say_so(outcome, stock):
    assert_same(outcome.folder, stock("unseeded_split"), outcome.ranks)
    training, evaluation, prediction = outcome.warnings
    assert "different training samples, so only rank 0's batches are used for training" in training
    assert "different eval samples" in evaluation and "metrics cover only rank 0's samples" in evaluation
    assert "different test samples" in prediction and "predictions are in that rank's order" in prediction


@in_jobs("divided")
def test_data_divided_by_rank_are_refused_before_the_first_step(outcome):
    for rank in outcome.ranks:
        outcomes = seen(outcome.folder, rank)
        for name in ("stream", "table", "shuffled table", "every n-th row", "subset", "sampler", "list", "mapped"):
            refusal, steps = outcomes[name]
            assert steps == 0 and "the training data are divided by rank" in refusal, name
        refusal, steps = outcomes["unequal epochs"]
        assert steps == 0 and "an epoch ends at step 1 on one rank" in refusal


@in_jobs("divided")
def test_data_that_may_be_divided_by_rank_train_with_a_warning(outcome):
    assert seen(outcome.folder, 0)["random"] == (None, 3)
    (warning,) = outcome.warnings
    assert "the ranks have no training sample in common" in warning and "do not divide them by RANK" in warning


@in_jobs("gradients")
def test_a_callback_gets_the_true_gradients_or_is_refused_when_it_reads_them(outcome, stock):
    for rank in outcome.ranks:
        found = seen(outcome.folder, rank)
        assert found["devices"] == ["cpu"] * 3
        if max(outcome.depths) == 1:
            assert_close(found["sums"], seen(stock("gradients"), 0)["sums"], atol=1e-5, rtol=1e-4)
        else:
            assert found["refusal"].startswith("GradientSums.on_optimizer_step reads the gradients")


@thorough
def test_local_sgd_that_averages_after_every_step_equals_the_stock_class(tmp_path, stock):
    launch(tmp_path, ["local_sgd"], "--placement 2x2 --local-sgd --local-steps 1")
    reference = stock("local_sgd")
    assert_same(tmp_path / "out" / "local_sgd", reference, range(4), without=["grad_norm"])


@thorough
def test_under_local_sgd_each_pipeline_keeps_its_data_and_all_get_the_main_ranks_metrics(tmp_path, stock):
    output = launch(tmp_path, ["unseeded_split"], "--placement 2x2 --local-sgd --local-steps 2")
    ranks = [seen(tmp_path / "out" / "unseeded_split", rank) for rank in range(4)]
    assert [rank["metrics"] for rank in ranks] == [ranks[0]["metrics"]] * 4
    assert ranks[0]["metrics"]["eval_tokens"] == seen(stock("unseeded_split"), 0)["metrics"]["eval_tokens"]
    assert [len(rank["predictions"]) for rank in ranks] == [8, 8, 4, 4]
    assert "an epoch may miss or repeat samples" in output and "order of each pipeline's first stage" in output


@thorough
def test_under_local_sgd_the_job_finishes_without_its_first_pipeline(tmp_path):
    launch(tmp_path, ["lost"], "--placement 2x2 --local-sgd --local-steps 2")
    folder = tmp_path / "out" / "lost"
    main = seen(folder, 2)
    losses = [each["eval_loss"] for each in main["log"] if "eval_loss" in each]
    assert main["is_main"] and main["steps"] == 9 and len(losses) == 3
    assert_close(weights(folder / "checkpoint-9"), weights(folder))
    assert (folder / "checkpoint-9" / "trainer_state.json").exists()


@thorough
def test_sigterm_saves_a_checkpoint_that_another_layout_continues(tmp_path, stock):
    output = launch(tmp_path, ["preempted"], "--placement 2x2", status=128 + signal.SIGTERM)
    assert "last checkpoint: out/preempted/checkpoint-2\n" in output
    launch(tmp_path, ["preempted"], "--placement 1x2")
    reference = stock("preempted")
    assert_close(weights(tmp_path / "out" / "preempted"), weights(reference), atol=1e-5, rtol=0)


def test_a_script_that_calls_fit_may_build_training_arguments(tmp_path):
    (tmp_path / "mine.py").write_text(
        "import os, sys, torch, heturun, transformers\n"
        "args = transformers.TrainingArguments('unused', use_cpu=True)\n"
        "heturun.fit(torch.nn.Linear(4, 2), (torch.ones(32, 4), torch.arange(32) % 2), seed=args.seed)\n"
        "print('seen', args.process_index, os.environ['LOCAL_RANK'], *sys.argv[1:])\n"
    )
    done = heturun("-w", "2", sys.executable, "mine.py", "--placement", "1x2", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "seen 0 0 --placement 1x2" in done.stdout and "seen 1 1 --placement 1x2" in done.stdout


@thorough
def test_plan_and_simulate_take_the_batch_size_from_the_profile(tmp_path):
    command = (*SCRIPT, "--scenarios", "classification")
    profiled = heturun("profile", "--out", "profile.json", "--", *command, cwd=tmp_path)
    assert profiled.returncode == 0, profiled.stdout + profiled.stderr
    tool = ("-w", "2", "--profile", "profile.json")
    simulated = heturun("simulate", *tool, "--json", "--", *command, "--placement", "2x1", cwd=tmp_path)
    assert simulated.returncode == 0, simulated.stderr
    found = json.loads(simulated.stdout)
    assert found["samples_per_s"] * found["seconds"] / found["updates"] == pytest.approx(trainer_scripts.BATCH, rel=0.1)
    planned = heturun("plan", *tool, "--", *command, cwd=tmp_path)
    assert planned.returncode == 0 and "assumed" not in planned.stderr, planned.stderr
    assert "pipedream" not in planned.stdout and "preduce" not in planned.stdout
    best = shlex.split(planned.stdout.splitlines()[-1])[1:]
    assert best[2 : 2 + len(command)] == list(command)
    checked = heturun("--dry-run", *best, cwd=tmp_path)
    assert checked.returncode == 0 and "memory" in checked.stdout, checked.stdout + checked.stderr


@thorough
def test_placement_auto_runs_unequal_pipelines_with_shares(tmp_path, stock):
    """The profile says that only the large device holds the model; the workers then run on CPUs."""
    command = (*SCRIPT, "--scenarios", "classification")
    assert heturun("profile", "--out", "p.json", "--", *command, cwd=tmp_path).returncode == 0
    measured = read_profile_file(tmp_path / "p.json")
    costs = {"forward_s": 1.0, "backward_s": 2.0, "update_s": 0.0, "activation_bytes": 24 * 10**9}
    save_profile(tmp_path / "p.json", replace(measured, costs=tuple(replace(each, **costs) for each in measured.costs)))
    gpus = "{name: large, memory_gb: 1000, speed: 3}" + ", {name: small, memory_gb: 100, speed: 1}" * 2
    (tmp_path / "c.yml").write_text(f"nodes: [{{host: localhost, workers: 3, chief: true, gpus: [{gpus}]}}]")
    flags = ("--placement", "auto", "--profile", "p.json", "--device", "cpu", "--pipeline", "1f1b")
    done = heturun("-c", "c.yml", *command, *flags, cwd=tmp_path)
    assert done.returncode == 0 and "2 pipelines of 1+2 stages" in done.stdout, done.stdout + done.stderr
    assert "6,2 micro-batches" in done.stdout
    assert_same(tmp_path / "out" / "classification", stock("classification"), range(3))
