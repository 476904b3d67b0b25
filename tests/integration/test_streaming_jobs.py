"""Streaming DiLoCo and SparseLoCo in real jobs, against a plain loop. See tests/helpers/scripts/streaming_script.py."""

import json
import re
import sys
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.references.streaming_loop import int8, top_k
from tests.helpers.scripts import streaming_script
from tests.helpers.scripts.streaming_script import make_model, plain_training, rows

pytestmark = pytest.mark.forkable(transformers=True)

STREAMING = "--local-sgd --outer diloco --local-steps 8 --fragments 4 --overlap-steps 3 --compressor int8"
SPARSE = "--local-sgd --outer sparseloco --compressor top-k:0.2 --fragments 2 --overlap-steps 1"
AS_STREAMING = {"steps": 8, "fragments": 4, "overlap": 3, "compress": int8}
AS_SPARSE = {"steps": 4, "fragments": 2, "overlap": 1, "compress": partial(top_k, fraction=0.2), "sparse": True}
TRAINER = """
import os, heturun, transformers
from tests.helpers.scripts.streaming_script import BATCH, CLIP, prepare
model, data, optimizer = prepare()
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=BATCH, max_grad_norm=CLIP, lr_scheduler_type="constant", num_train_epochs=1,
    save_steps=7, train_sampling_strategy="sequential", use_cpu=True, disable_tqdm=True,
)
trainer = heturun.Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, None))
trainer.train(resume_from_checkpoint=os.environ.get("RESUME"))
trainer.save_model()
"""


def launch(folder, workers, flags, *, samples, script=streaming_script.__file__, **variables):
    command = ("-w", str(workers), "--launcher", "local", sys.executable, script, *flags.split())
    command += ("--heartbeat-timeout", "60")
    done = heturun(*command, cwd=folder, SAMPLES=str(samples), **variables)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-5000:]
    return done.stdout + done.stderr


def assert_exported(folder, model):
    found = load_file(folder / "out" / "model.safetensors")
    assert len(found) >= len(list(model.parameters()))
    torch.testing.assert_close(found, {name: model.state_dict()[name] for name in found}, atol=1e-6, rtol=0)


def test_fit_validates_and_exports_the_anchor_of_the_plain_loop(tmp_path):
    advised = "--outer-momentum 0.5 --outer-learning-rate 1"
    printed = launch(tmp_path, 2, f"--placement 1x2 {STREAMING} {advised} --eval-steps 11", samples=8 * 21)
    model = plain_training(21, (11,), (4, 4), outer_momentum=0.5, outer_rate=1, **AS_STREAMING)
    assert_exported(tmp_path, model)
    expected = model(**torch.utils.data.default_collate(rows(8)))["loss"].item()
    assert float(re.search(r"validation loss (\S+)", printed)[1]) == pytest.approx(expected, abs=1e-6)


@thorough
def test_a_resume_equals_the_plain_loop_and_goes_on_in_another_layout(tmp_path):
    flags = f"{SPARSE} --checkpoint saved"
    launch(tmp_path, 4, f"--placement 2x2 {flags} --max-steps 7", samples=8 * 30)
    launch(tmp_path, 2, f"--placement 1x2 {flags} --max-steps 18 --resume", samples=8 * 30)
    assert_exported(tmp_path, plain_training(18, (7,), (4, 4), **AS_SPARSE))
    printed = launch(tmp_path, 3, f"--placement 1x3 {flags} --resume", samples=8 * 30)
    assert "the synchroniser's anchor; reinitialised: the synchroniser's error_memory\n" in printed
    assert "all error-feedback residuals start at zero" in printed


@thorough
def test_unequal_pipelines_with_unequal_shares_equal_the_plain_loop(tmp_path):
    launch(tmp_path, 4, f"--placement 1+3 --microbatches 3,1 {STREAMING}", samples=8 * 21)
    assert_exported(tmp_path, plain_training(21, (), (6, 2), **AS_STREAMING))


@thorough
def test_the_survivors_of_a_kill_go_on_to_the_same_anchor(tmp_path):
    printed = launch(
        tmp_path, 3, f"--placement 1x3 {STREAMING}", samples=12 * 60, VICTIM="0", HETURUN_EVENT_LOG="events"
    )
    assert "pipeline 0 is lost" in printed
    before = make_model()(**torch.utils.data.default_collate(rows(8)))["loss"].item()
    assert float(re.search(r"validation loss (\S+)", printed)[1]) < 0.8 * before
    logs = [(tmp_path / "events" / f"p{each}.s0.i0.jsonl").read_text().splitlines() for each in (1, 2)]
    ends = [event["state"] for log in logs for event in map(json.loads, log) if event["event"] == "averaged"]
    assert len(ends) == 2 and ends[0] == ends[1]


@thorough
def test_trainer_equals_the_plain_loop_also_after_a_resume(tmp_path):
    pytest.importorskip("accelerate")
    model = plain_training(12, (7,), (4, 4), **AS_STREAMING)
    (tmp_path / "train.py").write_text(TRAINER)
    printed = launch(tmp_path, 4, f"--placement 2x2 {STREAMING}", samples=8 * 12, script="train.py")
    assert printed.count("few rounds, and this run has only 1;") == 1
    assert_exported(tmp_path, model)
    (tmp_path / "out" / "model.safetensors").unlink()
    launch(tmp_path, 2, f"--placement 1x2 {STREAMING}", samples=8 * 12, script="train.py", RESUME="out/checkpoint-7")
    assert_exported(tmp_path, model)


@thorough
def test_bfloat16_weights_stay_near_the_plain_loop(tmp_path):
    launch(tmp_path, 4, f"--placement 2x2 {STREAMING}", samples=8 * 13, DTYPE="bfloat16")
    found = load_file(tmp_path / "out" / "model.safetensors")["layers.3.weight"]
    start, end = (each.layers[3].weight for each in (make_model(), plain_training(13, (), (4, 4), **AS_STREAMING)))
    assert found.dtype == torch.bfloat16 and found.double().dist(end) < 0.2 * start.dist(end)
