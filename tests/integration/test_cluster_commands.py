"""The README's two cluster commands at their real size, for a few small batches on the workers of config/local.yml."""

import json
import math
import re
import shlex
import subprocess
import sys

import pytest
import torch
import torchvision
import transformers
from safetensors import safe_open

from tests.conftest import ROOT, shared_data
from tests.helpers.heturun_jobs import HETURUN, clean_environment

pytestmark = pytest.mark.timeout(900)
# On a busy machine, four workers of this size can be silent for longer than the default timeout.
SHORT = "--batch-size 2 --max-steps 2 --heartbeat-timeout 120"
LEFT_OUT = r" --checkpoint \S+ --checkpoint-every \S+ --resume| --eval-steps \d+"  # see test_pretraining_bert.py


def run_readme_command(script, data, folder, *, partition):
    """Run the command as it is printed, but on this machine and briefly. Return its last metrics of each kind.

    A given partition saves measuring the blocks, which would take longer than the training. So would
    checkpoints, and validating BERT.
    """
    readme = (ROOT / "README.md").read_text().replace("\\\n", " ")
    (command,) = [
        line for line in readme.splitlines() if line.startswith(f"    heturun -c config/w0_w1.yml python3 {script}")
    ]
    command = re.sub(LEFT_OUT, "", command)
    replacements = {"config/w0_w1.yml": "config/local.yml", "python3": sys.executable}
    words = [replacements.get(word, word.replace("DIR", str(data))) for word in shlex.split(command)[1:]]
    outputs = {"--out": "out", "--runs": "runs", "--metrics": "metrics.jsonl", "--export": "weights.safetensors"}
    words += [*SHORT.split(), "--partition", partition, *(f"{flag}={folder / name}" for flag, name in outputs.items())]
    environment = clean_environment(HETURUN_TIMEOUT="600")
    done = subprocess.run([*HETURUN, *words], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    events = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return {event["event"]: event for event in events}


def rank_reports(folder):
    return json.loads((folder / "out/summary.json").read_text())["ranks"]


def assert_has_run_pipedream_with_partial_reduce(folder):
    ranks = rank_reports(folder)
    assert [(rank["pipeline"], rank["stage"]) for rank in ranks] == [(0, 0), (0, 1), (1, 0), (1, 1)]
    assert max(rank["versions"] for rank in ranks) > 1, "a first stage has stashed weights"
    assert all(rank["mixing"]["lost"] == [] and rank["mixing"]["mixed_bytes"] > 0 for rank in ranks)


def assert_exported(folder, reference):
    """Assert that the export has the finite parameters of this model, by name and shape."""
    with safe_open(folder / "weights.safetensors", "pt") as file:
        for name, parameter in reference.named_parameters():
            exported = file.get_tensor(name)
            assert exported.shape == parameter.shape and exported.isfinite().all(), name


@pytest.mark.forkable
def test_the_readme_trains_resnet_50_on_photographs_of_224_pixels(tmp_path):
    data = shared_data("imagenet")
    classes = len(list((data / "train").iterdir()))
    events = run_readme_command("train_resnet.py", data, tmp_path, partition="8,10")
    assert events["train"]["loss"] == pytest.approx(math.log(classes), abs=2)

    # At 224 pixels, the first stage sends 512 x 28 x 28 floats for every image that is trained or validated.
    first_stages = [rank for rank in rank_reports(tmp_path) if rank["stage"] == 0]
    images = events["train"]["samples"] + len(list(data.glob("val/*/*")))
    activation_bytes = sum(rank["bytes_sent"] - rank["mixing"]["mixed_bytes"] for rank in first_stages)
    assert activation_bytes == pytest.approx(images * 512 * 28 * 28 * 4, rel=0.01)
    assert_has_run_pipedream_with_partial_reduce(tmp_path)
    with torch.device("meta"):
        reference = torchvision.models.resnet50(num_classes=classes)
    assert_exported(tmp_path, reference)


@pytest.mark.forkable(transformers=True)
def test_the_readme_trains_bert_base_on_wikipedia(tmp_path):
    text = tmp_path / "wiki.txt"
    articles = (shared_data("wiki") / "wiki.test.raw").read_text(encoding="utf-8")
    text.write_text(articles[:200_000], encoding="utf-8")
    shards = tmp_path / "shards"
    options = f"--input {text} --output {shards} --train-vocab 2000 --shards 2 --dup-factor 1"
    subprocess.run([*HETURUN, "prepare-wiki", *options.split()], env=clean_environment(), check=True, timeout=200)
    events = run_readme_command("train_bert.py", shards, tmp_path, partition="7,7")
    config = transformers.BertConfig()  # that of BERT-base
    assert events["settings"]["sequence_length"] == 128
    assert events["train"]["lm"] == pytest.approx(math.log(config.vocab_size), abs=0.7)
    assert_has_run_pipedream_with_partial_reduce(tmp_path)
    with torch.device("meta"):
        reference = transformers.BertForPreTraining(config)
    assert_exported(tmp_path, reference)
