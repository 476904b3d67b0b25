"""A Trainer's evaluations and DPO's reference in jobs: their values against the stock classes, and what they cost."""

import re
import sys
from functools import cache

import numpy as np
import pytest
import torch
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts import trainer_evaluations
from tests.helpers.scripts.trainer_evaluations import EVAL_BATCH, EVAL_SAMPLES, VOCABULARY

pytest.importorskip("accelerate")
pytest.importorskip("trl")
pytestmark = pytest.mark.forkable(transformers=True)

QUICK = ("stock_step", "own_loss", "sft", "dpo_lora")
FURTHER = ("own_step", "mixed_precision", "seq2seq", "dpo_changed_inputs")
DPO = ("dpo_lora", "dpo_with_reference", "dpo_continued", "dpo_precomputed", "dpo_resumed")
JOBS = {  # name -> ranks, flags, scenarios; the global batch is 8
    "2x1": (2, "--placement 2x1 --batch-size 8 --microbatches 4", QUICK),
    "2x1_further": (2, "--placement 2x1 --batch-size 8 --microbatches 4", FURTHER),
    "2x1_dpo": (2, "--placement 2x1 --batch-size 8 --microbatches 4 --partition 2,2", DPO),
    "2+1": (3, "--placement 2+1 --microbatches 2", ("stock_step", "dpo_lora", "dpo_precomputed")),
    "1x2": (2, "--placement 1x2 --microbatches 2", ("sft", "kto_and_orpo", "seq2seq")),
    "V": (2, "--placement 2x1 --batch-size 8 --microbatches 4 --pipeline zb-v", ("own_loss", "dpo_lora")),
    "chunked": (2, "--placement 2x1 --batch-size 8 --microbatches 4 --chunked-loss on", ("stock_step",)),
    "one_stage": (1, "--placement 1x1 --batch-size 8 --microbatches 4", ("stock_step", "dpo_lora")),
}
MICROBATCH = 2
LOGIT_BYTES = EVAL_SAMPLES * 4 * VOCABULARY * 4  # at least, since each sample has four tokens or more
TIMES = re.compile(r".*(runtime|per_second|preparation_time)")


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    @cache
    def run(job):
        size, flags, scenarios = JOBS[job]
        folder = tmp_path_factory.mktemp("job")
        script = (sys.executable, trainer_evaluations.__file__, "out", *scenarios)
        return folder / "out", heturun("-w", str(size), *script, cwd=folder, HETURUN_ARGS=flags)

    return run


@pytest.fixture
def ranks(finished, job, scenario):
    """What each rank has written."""
    out, done = finished(job)
    files = sorted((out / scenario).glob("rank-*.pt"))
    assert len(files) == JOBS[job][0], done.stderr[-5000:]
    return [torch.load(file, weights_only=False) for file in files]


def in_jobs(*scenarios, jobs=JOBS):
    cases = [
        pytest.param(job, scenario, marks=pytest.mark.xdist_group(f"trainer_evaluation_{job}"))
        for job in jobs
        for scenario in JOBS[job][2]
        if scenario in scenarios
    ]
    return lambda test: thorough(except_cases=["2x1-*"])(pytest.mark.parametrize(("job", "scenario"), cases)(test))


def comparable(value):
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items() if not TIMES.fullmatch(key)}
    if isinstance(value, list | tuple):
        return [comparable(item) for item in value]
    return torch.from_numpy(value) if isinstance(value, np.ndarray) else value


@in_jobs(*QUICK, *FURTHER, *DPO, "kto_and_orpo")
def test_every_rank_gets_the_values_of_the_stock_class(ranks, scenario, tmp_path, monkeypatch):
    monkeypatch.setenv("CI", "1")  # TRL would send telemetry
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    expected = getattr(trainer_evaluations, scenario)(trainer_evaluations.WatchedRun(scenario, tmp_path, stock=2))
    rtol = 2e-3 if scenario == "mixed_precision" else 1e-5
    for rank in ranks:
        assert_close(comparable(rank["seen"]), comparable(expected), rtol=rtol, atol=2e-5)


@in_jobs(
    "stock_step",
    "own_loss",
    "own_step",
    "mixed_precision",
    "seq2seq",
    "sft",
    jobs=[job for job in JOBS if job != "1x2"],
)
def test_layers_see_no_more_rows_than_in_training_unless_the_result_needs_the_whole_batch(ranks, job):
    whole = {"across rows", "hook", "generated"}
    if job == "one_stage":
        whole.add("stateful")
    for call in ranks[0]["costs"]:
        rows = max(rank["costs"][call]["rows"] for rank in ranks)
        assert rows == (EVAL_BATCH if call in whole else MICROBATCH), call


@in_jobs("stock_step", "own_loss", "mixed_precision", "seq2seq", "sft", jobs=("2x1", "2x1_further", "V"))
def test_logits_leave_the_last_stage_only_if_the_script_asks_for_them(ranks):
    for call, cost in ranks[0]["costs"].items():
        if call in ("loss", "none", "preprocessed", "across rows"):
            assert cost["bytes"] < LOGIT_BYTES / 10, call
        elif call in ("logits", "records"):
            assert cost["bytes"] > LOGIT_BYTES, call


@thorough
@pytest.mark.xdist_group("trainer_evaluation_1x2")
def test_the_pipelines_divide_the_evaluations_of_trl_and_of_generation(finished):
    _, done = finished("1x2")
    assert done.returncode == 0 and "evaluates the entire evaluation set" not in done.stdout + done.stderr


@in_jobs("own_loss")
def test_a_job_says_why_the_outputs_go_to_every_stage(finished, job, scenario):
    _, done = finished(job)
    printed = done.stdout + done.stderr
    for reason in (
        "the evaluation code changes self.records",
        "takes a different path",
        "random numbers",
        "hook keeps activations",
    ):
        assert len(re.findall(f"sends the outputs of whole batches to every stage, since .*{reason}", printed)) == 1


@in_jobs(*DPO, jobs=("2x1", "2x1_dpo", "V"))
def test_under_dpo_each_layer_is_on_one_stage_only(ranks, finished, job, scenario):
    first, second = (rank["costs"]["held"] for rank in ranks)
    layers = {name for name in ranks[0]["seen"]["weights"] if ".layers." in name}
    assert first | second == layers
    assert not first & second
    _, done = finished(job)
    assert "layers a second time" not in done.stdout + done.stderr
    if "--partition" in JOBS[job][1]:
        assert len(first) == len(second)
    rows = 2 * EVAL_BATCH if scenario == "dpo_with_reference" else MICROBATCH  # a `ref_model` evaluates whole batches
    assert max(rank["costs"]["loss"]["rows"] for rank in ranks) == rows
