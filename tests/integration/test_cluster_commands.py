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
from safetensors.torch import load_file

from tests.conftest import ROOT, large_model, search, shared_data, thorough
from tests.helpers.heturun_jobs import HETURUN, RunningJob, clean_environment, end
from tests.helpers.imagenet_forms import Photo, into_hub_cache, opened, parquet
from tests.project.test_docs import code_lines

pytestmark = large_model
# Measuring the blocks, or saving, would take longer than this training.
SHORT = "--batch-size 1 --global-batch 4 --max-steps 2"
SAVING = r" --checkpoint \S+ --resume"


def readme_command(script, data, folder, *, saves):
    """Return the command as it is printed, but for this machine, and with its files in `folder`."""
    lines = code_lines((ROOT / "README.md").read_text()).splitlines()
    (command,) = [line for line in lines if f"{script} --preset" in line and "--preduce" in line]
    command = re.sub(SAVING, f" --checkpoint {folder}/saved --resume" if saves else "", command)
    replacements = {"config/w0_w1.yml": "config/local.yml", "python3": sys.executable, "DIR": str(data)}
    words = [replacements.get(word, word) for word in shlex.split(command)[1:]]
    outputs = {"--out": "out", "--runs": "runs", "--metrics": "metrics.jsonl"}
    return [*HETURUN, *words, *(f"{flag}={folder / name}" for flag, name in outputs.items())]


def run(command):
    environment = clean_environment(HETURUN_TIMEOUT="600")
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def last_events(folder):
    events = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return {event["event"]: event for event in events}


def run_readme_command(script, data, folder, flags):
    """Run the command briefly, and return its last metrics of each kind."""
    command = readme_command(script, data, folder, saves=False)
    run([*command, *SHORT.split(), *flags.split(), f"--export={folder}/weights.safetensors"])
    return last_events(folder)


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
    events = run_readme_command("train_resnet.py", data, tmp_path, "--partition 8,10")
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


@thorough
@pytest.mark.forkable(transformers=True)
def test_the_readme_trains_bert_base_on_wikipedia(tmp_path):
    text = tmp_path / "wiki.txt"
    articles = (shared_data("wiki") / "wiki.test.raw").read_text(encoding="utf-8")
    text.write_text(articles[:200_000], encoding="utf-8")
    shards = tmp_path / "shards"
    options = f"--input {text} --output {shards} --train-vocab 2000 --shards 2 --dup-factor 1"
    subprocess.run([*HETURUN, "prepare-wiki", *options.split()], env=clean_environment(), check=True, timeout=200)
    events = run_readme_command("train_bert.py", shards, tmp_path, "--partition 7,7 --validate-every 0")
    config = transformers.BertConfig()  # that of BERT-base
    assert events["settings"]["sequence_length"] == 128
    assert events["train"]["lm"] == pytest.approx(math.log(config.vocab_size), abs=0.7)
    assert_has_run_pipedream_with_partial_reduce(tmp_path)
    with torch.device("meta"):
        reference = transformers.BertForPreTraining(config)
    assert_exported(tmp_path, reference)


def train_stop_resume_and_export(script, data, folder, exported, *, partition):
    """Train four updates with a SIGTERM among them, and return the last validation."""
    command = readme_command(script, data, folder, saves=True)
    command += ["--global-batch=16", "--batch-size=2", "--max-steps=4", f"--partition={partition}"]
    command += ["--disp-batches=1", "--grace=300"]  # CPUs are slow at this size
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    process = subprocess.Popen(command, cwd=ROOT, env=clean_environment(), start_new_session=True, **pipes)
    first = RunningJob(process, str(folder))
    try:
        first.wait_for_lines(" samples/s, ", 1)
        process.terminate()
        assert first.finish(within_s=400) == 143, first.lines
    finally:
        end(process, first.marker)
        print(*first.lines, sep="\n")
    assert any("global batch 16:" in line for line in first.lines)
    printed = run(command)
    print(printed)
    assert "resumed" in printed
    run([*HETURUN, "export", str(folder / "saved"), str(exported)])
    validation = last_events(folder)["validation"]
    assert validation["update"] == 4
    return validation


@search
@pytest.mark.forkable
def test_resnet_50_from_the_hubs_cache_stops_resumes_and_gives_torchvision_its_loss(tmp_path):
    files = sorted(shared_data("imagenet").glob("train/*/*"))
    photos = [Photo(name=file.name, label=number % 4, data=file.read_bytes()) for number, file in enumerate(files)]
    parquet(tmp_path / "download", photos[:96], photos[-8:])
    cache = tmp_path / "datasets--ILSVRC--imagenet-1k"
    into_hub_cache(tmp_path / "download", cache)
    validation = train_stop_resume_and_export(
        "train_resnet.py", cache, tmp_path, tmp_path / "weights.safetensors", partition="8,10"
    )

    model = torchvision.models.resnet50(num_classes=4).eval()
    model.load_state_dict(load_file(tmp_path / "weights.safetensors"))
    transform = torchvision.models.ResNet50_Weights.IMAGENET1K_V1.transforms()
    with torch.no_grad():
        scores = model(torch.stack([transform(opened(photo)) for photo in photos[-8:]]))
    labels = torch.tensor([photo.label for photo in photos[-8:]])
    loss = torch.nn.functional.cross_entropy(scores, labels, label_smoothing=0.1)
    assert validation["loss"] == pytest.approx(float(loss), rel=1e-3)
