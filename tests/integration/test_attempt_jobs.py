"""Jobs that stop and continue on other layouts, given as the launcher of --replan gives them."""

import json
import signal
import sys
from copy import deepcopy

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing import dcp
from pipeline.core.attempt import VARIABLE, Attempt
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, heturun
from tests.helpers.scripts import layout_script as script
from tests.helpers.scripts import replan_trainer

pytestmark = [pytest.mark.forkable, thorough]

STOPPED = 128 + signal.SIGUSR1
# The script's own layout, which is that of the first attempt; the model has 6 blocks.
OWN_LAYOUT = {"placement": "2x2", "partition": "2,4", "microbatches": [3, 1]}
THREE_BY_ONE = "3x1", {"depths": (3,), "partitions": ((2, 2, 2),), "microbatches": (4,)}
UNEQUAL = "1+3", {"depths": (1, 3), "partitions": ((6,), (1, 3, 2)), "microbatches": (2, 1), "batch_sizes": (13, 3)}
TWO_BY_TWO = "2x2", {"depths": (2, 2), "partitions": ((3, 3),) * 2, "microbatches": (2, 5)}


def launch(folder, command, placement, layout=None, *, status=0, first=2, **variables):
    """Run one attempt; without a `layout`, the first."""
    attempt = Attempt(number=1, job=7) if layout is None else Attempt(number=2, job=7, first_pipelines=first, **layout)
    stages, _, pipelines = placement.partition("x")
    workers = int(stages) * int(pipelines) if pipelines else sum(map(int, placement.split("+")))
    words = ("-w", str(workers), sys.executable, *map(str, command), "--placement", placement)
    done = heturun(*words, cwd=folder, **{VARIABLE: attempt.to_json()}, **variables)
    assert done.returncode == status, done.stdout[-3000:] + done.stderr[-5000:]
    return done.stdout + done.stderr


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def global_batches(folder):
    """Join the rows that a Trainer's ranks have seen in each step; the stages of a pipeline see the same."""
    shares_by_step = {}
    for attempt, step, rows in lines(folder / "shares.txt"):
        shares_by_step.setdefault((attempt, step), set()).add(tuple(rows))
    return [sorted(row for share in shares for row in share) for shares in shares_by_step.values()]


def assert_equals_plain_loop(folder, batches):
    found = load_file(folder / "model.safetensors")
    (expected, rates) = script.plain_loop(batches)
    assert lines(folder / "rates.txt") == rates
    torch.testing.assert_close({name: found[name] for name in expected}, expected, atol=1e-5, rtol=0)


def test_fit_on_changing_layouts_equals_a_plain_loop(tmp_path):
    for placement, layout in [("2x2", None), THREE_BY_ONE, UNEQUAL]:
        command = (script.__file__, "fit", 1)
        output = launch(tmp_path, command, placement, layout, status=STOPPED, KEYWORDS=json.dumps(OWN_LAYOUT))
    assert "2,1 micro-batches in batches of 13,3" in output
    output = launch(tmp_path, (script.__file__, "fit", 0), *TWO_BY_TWO, KEYWORDS=json.dumps(OWN_LAYOUT))
    assert "blocks per stage 3,3; 2,5 micro-batches in batches of 5,11" in output
    assert_equals_plain_loop(tmp_path, torch.tensor(script.ORDER).split(script.GLOBAL_BATCH) * script.EPOCHS)


def test_the_best_weights_follow_their_layers_to_other_stages(tmp_path):
    worst = {"load_best_model_at_end": True, "greater_is_better": True, "checkpoint": None, "batch_size": 16}
    command = ("-w", "3", "--replan", sys.executable, script.__file__, "fit", "10", "--snapshot-every", "0.000001s")
    done = heturun(*command, "--placement", "2x1", cwd=tmp_path, KILLS="1", KEYWORDS=json.dumps(worst))
    assert done.returncode == 0 and "relaunch 1" in done.stdout + done.stderr, done.stdout + done.stderr
    found = load_file(tmp_path / "model.safetensors")
    expected, _ = script.plain_loop(torch.tensor(script.ORDER).split(script.GLOBAL_BATCH))
    torch.testing.assert_close({name: found[name] for name in expected}, expected, atol=1e-5, rtol=0)


def test_trainer_on_changing_layouts_equals_a_plain_loop(tmp_path):
    transformers = pytest.importorskip("transformers")
    (tmp_path / "checkpoint-99").mkdir()  # of an earlier job
    transformers.TrainerState(global_step=99).save_to_json(tmp_path / "checkpoint-99" / "trainer_state.json")
    for steps, (placement, layout) in [(2, ("2x2", None)), (2, THREE_BY_ONE), (3, UNEQUAL), (3, TWO_BY_TWO)]:
        launch(tmp_path, (script.__file__, "trainer", steps), placement, layout, status=STOPPED)
    launch(tmp_path, (script.__file__, "trainer", 0), "1x1", {})  # the last attempt was stopped after its last step
    batches = global_batches(tmp_path)
    assert list(map(len, batches)) == [16, 16, 16, 10] * 2 + [16, 16] and (tmp_path / "steps.txt").read_text() == "10"
    for epoch in (batches[:4], batches[4:8]):
        assert sorted(index for batch in epoch for index in batch) == list(range(script.SAMPLES))
    assert_equals_plain_loop(tmp_path, batches)


def test_a_killed_trainer_is_relaunched_and_resumes_its_last_checkpoint(tmp_path):
    command = ("-w", "2", "--replan", sys.executable, script.__file__, "trainer", "4", "--placement", "1x2")
    done = heturun(*command, cwd=tmp_path, KILLS="1", KEYWORDS='{"save_steps": 3}')
    assert done.returncode == 0 and "relaunch 1" in done.stdout + done.stderr, done.stdout + done.stderr
    batches = global_batches(tmp_path)
    rates = lines(tmp_path / "rates.txt")
    assert batches.pop(3) == batches[3] and rates.pop(3) == rates[3] and len(batches) == 10
    (tmp_path / "rates.txt").write_text("\n".join(map(str, rates)))
    assert_equals_plain_loop(tmp_path, batches)


def test_a_trainer_under_local_sgd_is_drained_to_take_back_a_pipeline_and_repeats_no_step(tmp_path):
    command = ("-w", "2", "--replan", sys.executable, replan_trainer.__file__, "--local-sgd", "--local-steps", "1")
    done = heturun(*command, "--placement", "1x2", cwd=tmp_path)
    assert done.returncode == 0 and "relaunch 1" in done.stdout + done.stderr, done.stdout + done.stderr
    assert lines(tmp_path / "steps.txt") == list(range(1, replan_trainer.STEPS + 1))
    found = load_file(tmp_path / "model.safetensors")
    expected = replan_trainer.plain_weights()
    torch.testing.assert_close({name: found[name] for name in expected}, expected, atol=1e-5, rtol=0)


def test_three_replicas_of_local_sgd_share_the_batch_of_two_and_inherit_their_momentum(tmp_path):
    for placement, layout, steps in [("1x2", None, 2), ("1x3", {}, 3)]:
        launch(tmp_path, (script.__file__, "fit", 0, "--local-sgd", "--max-steps", steps), placement, layout)
    replicas = [(model, *script.optimiser_of(model)) for model in (script.Model(), script.Model())]
    for update, batch in enumerate(torch.tensor(script.ORDER).split(script.GLOBAL_BATCH)[:3], 1):
        if update == 3:
            model = deepcopy(replicas[0][0])
            replicas.append((model, *script.optimiser_of(model)))
            for new, old in zip(replicas[2], replicas[0], strict=True):
                new.load_state_dict(deepcopy(old.state_dict()))
        shares = batch.tensor_split(len(replicas))
        for replica, share in zip(replicas, shares, strict=True):
            script.step(*replica, share)
        for copies in zip(*(model.parameters() for model, *_ in replicas), strict=True) if update > 1 else ():
            mean = sum(each.data * len(share) for each, share in zip(copies, shares, strict=True)) / len(batch)
            for each in copies:
                each.data.copy_(mean)
    found = load_file(tmp_path / "model.safetensors")
    expected = dict(replicas[0][0].named_parameters())
    torch.testing.assert_close({name: found[name] for name in expected}, expected, atol=1e-5, rtol=0)


def test_partial_reduce_numbers_its_updates_by_the_first_pipelines(tmp_path):
    options = "--emulate 0,0,0.001 --emulate-blocks 4 --preduce --pipeline 1f1b --batch-size 8 --max-steps 6"
    options += " --scale-lr linear --lr-schedule constant --warmup-steps 0 --checkpoint ck --checkpoint-every 2"
    command = (ROOT / "train_resnet.py", *options.split(), "--metrics", "metrics.jsonl", "--disp-batches", 1)
    launch(tmp_path, command, "1x2")
    rates = {line["lr"] for line in lines(tmp_path / "metrics.jsonl") if "lr" in line}
    for placement in ("1x3", "2x1"):
        for later in (*tmp_path.glob("ck/**/step-0000000[46]"), *tmp_path.glob("ck/**/latest")):
            later.rename(tmp_path / "-".join((placement, *later.relative_to(tmp_path).parts)))
        assert "after 2 updates" in launch(tmp_path, command, placement, {})
        last = dcp.read_values(dcp.latest(tmp_path / "ck"))
        assert (last["updates"], last["samples"], last["position"]) == (6, 96, {"epoch": 1, "samples": 0})
    assert {line["lr"] for line in lines(tmp_path / "metrics.jsonl") if "lr" in line} == rates == {0.2}
