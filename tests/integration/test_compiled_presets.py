"""Real jobs under --auto-compile and --compile: their weights, a faulty or slow compiler, and a rejoin."""

import json
import shutil
import sys
from itertools import pairwise

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing.resume import checkpoint_partition
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import heturun
from tests.simulated_gpu.jobs import read_events

pytestmark = thorough

FAULTY = str(ROOT / "tests/helpers/scripts/faulty_compiler.py")
RESNET = "--preset resnet50-imagenet --model resnet8 --dataset digits --image-size 8 --no-plots --device cpu --amp off"
BERT = {"vocab_size": 70, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 16}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}


def run(folder, script, flags, *, launcher="-w 2", status=0, **variables):
    job = heturun(*launcher.split(), sys.executable, script, *flags, cwd=folder, **variables)
    output = job.stdout + job.stderr
    assert job.returncode == status, output
    return output


@pytest.mark.skipif(shutil.which("g++") is None, reason="Inductor needs a C++ compiler")
def test_inductor_gives_the_eager_weights_under_pipedream_with_prediction_and_validation(tmp_path):
    flags = ["--bert-config", json.dumps(BERT | NO_DROPOUT), "--preset", "bert-wikipedia", "--dataset", "synthetic"]
    flags += ["--sequence-length", "8", "--batch-size", "8", "--global-batch", "32", "--learning-rate", "0.01"]
    flags += ["--device", "cpu", "--amp", "off", "--pipeline", "pipedream", "--partition", "2,2", "--no-plots"]
    flags += ["--placement", "2x1", "--max-steps", "8", "--eval-steps", "4"]
    variants = {"compiled": "--auto-compile", "eager": "--no-compile", "unpredicted": "--no-predict-weights"}
    for name, flag in variants.items():
        output = run(tmp_path, str(ROOT / "train_bert.py"), [*flags, flag, "--export", name])
        assert ("compiling the stages" in output, "uncompiled" in output) == (name == "compiled", False)
        assert output.count("eval_loss") == 2
    compiled, eager, unpredicted = (
        torch.cat([tensor.flatten() for tensor in load_file(tmp_path / name).values()]) for name in variants
    )
    assert 0 < (compiled - eager).norm() < 0.001 * (unpredicted - eager).norm()


def test_a_rank_with_wrong_code_runs_eagerly_while_the_other_compiles_for_longer_than_the_timeout(tmp_path):
    flags = f"{RESNET} --batch-size 8 --global-batch 8 --max-steps 5 --placement 2x1 --timeout 5".split()
    faults = {"SLOW_RANKS": "0", "SLOW_S": "14", "WRONG_RANK": "1"}
    output = run(tmp_path, FAULTY, [*flags, "--auto-compile", "--export", "mixed", "--checkpoint", "saved"], **faults)
    (line,) = [line for line in output.splitlines() if "uncompiled" in line]
    assert "stage 1 of pipeline 0 runs uncompiled, since the compiled outputs of" in line
    assert "rank 0 runs compiled code" in output and "rank 1 runs eager code" in output
    assert checkpoint_partition(str(tmp_path / "saved"))[1]["auto_compile"]

    output = run(tmp_path, FAULTY, [*flags, "--export", "eager"], **faults)  # the preset leaves CPUs as they are
    assert "compiling" not in output and "rank 0 runs eager code" in output
    torch.testing.assert_close(load_file(tmp_path / "mixed"), load_file(tmp_path / "eager"))


def test_a_typed_compile_fails_on_wrong_code(tmp_path):
    flags = f"{RESNET} --batch-size 8 --global-batch 8 --max-steps 5 --compile".split()
    output = run(tmp_path, FAULTY, flags, launcher="-w 1", status=2, WRONG_RANK="0")
    assert "--compile: the compiled outputs of" in output and "use --no-compile" in output


def test_a_pipeline_that_compiles_for_longer_than_the_timeout_starts_and_rejoins(tmp_path):
    flags = f"{RESNET} --batch-size 8 --global-batch 16 --max-steps 100 --placement 1x2 --preduce --min-replicas 1"
    flags += " --timeout 4 --auto-compile --disp-batches 2 --metrics metrics.jsonl"
    faults = {"SLOW_RANKS": "1", "SLOW_S": "10", "DYING_RANK": "1", "UPDATE_S": "0.25"}
    output = run(tmp_path, FAULTY, flags.split(), launcher="-w 2 --max-restarts 1", **faults)
    assert (output.count("rank 0 runs compiled code"), output.count("rank 1 runs compiled code")) == (1, 2), output
    assert "the global batch is 16 again" in output
    times = [event["trained_s"] for event in read_events(tmp_path) if event["event"] == "window"]
    assert max(later - earlier for earlier, later in pairwise(times)) < 8  # the other pipeline has not waited
    assert not any(word in output for word in ("straggler", "timed out", "no progress", "uncompiled")), output
