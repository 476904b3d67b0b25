"""Programs and command lines that were written for a release run with today's package."""

import ast
import json
import os
import re
import runpy
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
import transformers
from PIL import Image
from safetensors.torch import load_file

from pipeline.cli import parse_resnet
from tests.conftest import ROOT, thorough
from tests.helpers.plugins.forking.plugin import python_path
from tests.helpers.scripts.tiny_task import losses, tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_here, train_in_threads
from tests.integration.test_api_examples import (
    assert_classifies_colours,
    assert_export_confirmed,
    save_tiny,
    tiny_gpt2,
    validation_losses,
)

RELEASES = ("caf1492", "1cac1df", "7a7ab9a0", "7ddd3acf", "4f0b6f8c", "3738643f", "b7731d82", "adca23ca")
PROGRAMS = ("train_resnet.py", "train_bert.py", "device_list.py", "datasets", "examples")


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Release -> a folder with its scripts, data sets and examples, and without its packages."""
    folders = {}
    for release in RELEASES:
        try:
            archive = subprocess.run(["git", "archive", release, *PROGRAMS], cwd=ROOT, capture_output=True, check=True)
        except (OSError, subprocess.CalledProcessError):
            pytest.skip(f"needs the git history with release {release}")
        folders[release] = tmp_path_factory.mktemp(release)
        subprocess.run(["tar", "-x"], cwd=folders[release], input=archive.stdout, check=True)
    return folders


def python(folder, *words):
    """Runs Python in the folder of a release's programs, whose own datasets/ comes first on the path."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": f"{folder}{os.pathsep}{python_path()}"}
    command = [sys.executable, *map(str, words)]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def job(folder, workers, *words):
    return python(folder, "-m", "heturun", "-w", workers, "--launcher", "local", sys.executable, *words)


@pytest.mark.integration
@pytest.mark.parametrize("release", RELEASES)
def test_everything_that_a_release_s_programs_import_is_there(programs, release):
    imports = {
        (node.module, alias.name)
        for path in programs[release].rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.ImportFrom) and node.module.split(".")[0] in ("pipeline", "heturun")
        for alias in node.names
    }
    assert len(imports) > 20
    assert [each for each in sorted(imports) if not hasattr(__import__(each[0], fromlist=[each[1]]), each[1])] == []


@thorough
@pytest.mark.integration
@pytest.mark.parametrize("release", ["caf1492", "1cac1df"])
@pytest.mark.forkable
def test_train_bert_of_a_release_trains_to_the_weights_that_it_reached_then(programs, release, tmp_path):
    run = ROOT / "tests" / "releases" / release / "sgd"
    result = tmp_path / "result.safetensors"
    job(programs[release], 2, *json.loads((run / "command.json").read_text()), "--max-steps", 8, "--export", result)
    torch.testing.assert_close(load_file(result), load_file(run / result.name), rtol=0, atol=1e-5)


@pytest.mark.integration
@thorough
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.forkable
def test_train_resnet_of_a_release_trains(programs, release, tmp_path):
    options = "--dataset digits --image-size 8 --placement local_2x1 --partition 5,5 --batch-size 8 --max-steps 3"
    job(programs[release], 2, "train_resnet.py", *options.split(), "--validate-every", 0, "--out", tmp_path / "out")
    curve = losses(tmp_path)
    assert len(curve) == 3 and curve[0] == pytest.approx(np.log(10), abs=1)


@pytest.mark.integration
@thorough
@pytest.mark.forkable
def test_the_local_sgd_example_of_the_first_release_learns(programs, tmp_path):
    for part in ("train", "test"):
        for colour in ("red", "blue"):
            (tmp_path / part / colour).mkdir(parents=True)
            for number in range(8):
                Image.new("RGB", (32, 32), colour).save(tmp_path / part / colour / f"{number}.jpg")
    options = "--nprocs 2 --epochs 8 --batch-size 4 --lr 0.02 --local-steps 2"
    assert "Epoch [7]  test accuracy 100.00 %" in python(
        programs["caf1492"], "examples/cifar.py", tmp_path, *options.split()
    )


@pytest.mark.integration
@thorough
@pytest.mark.forkable
def test_the_own_model_data_schedule_and_synchroniser_of_the_second_release_learn(programs, tmp_path):
    own = {"model": "net", "dataset": "spirals", "pipeline": "deep", "sync": "HalfWay"}
    words = [f"--{option}=examples/own.py:{name}" for option, name in own.items()]
    options = "--placement 2x2 --partition 2,3 --batch-size 32 --epochs 4 --learning-rate 0.05"
    job(programs["1cac1df"], 4, "train_resnet.py", *words, *options.split(), "--out", tmp_path / "out")
    curve = losses(tmp_path)
    assert np.mean(curve[-20:]) < 0.8 * np.mean(curve[:5])


@pytest.fixture
def run_example(programs, tmp_path, monkeypatch, capsys):
    """Return a function that runs an example of release 7a7ab9a0 in this process, and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pipeline.frontend.options.default_argv", lambda: sys.argv[1:])
    (tmp_path / "text.txt").write_text("The cat saw a small bird today .\n" * 50)

    def run(name, flags):
        script = str(programs["7a7ab9a0"] / "examples" / f"{name}.py")
        monkeypatch.setattr("sys.argv", [script, "--device", "cpu", *flags.split()])
        runpy.run_path(script, run_name="__main__")
        return capsys.readouterr().out

    return run


@pytest.mark.parametrize("name", ["finetune_gpt2", "finetune_lora", "finetune_qlora"])
def test_a_released_example_tunes_a_language_model(run_example, name, tmp_path):
    save_tiny(tmp_path, tiny_gpt2())
    output = run_example(name, "--text text.txt --pretrained tiny --length 8 --learning-rate 0.02 --epochs 2")
    assert validation_losses(output)[-1] < 2.65  # from ln 16 = 2.77
    if name == "finetune_qlora":
        assert len(load_file("tuned-qlora/adapter_model.safetensors")) == 16
    else:
        assert_export_confirmed(output)


def test_the_released_t5_example_learns_to_restore_a_sentence(run_example, tmp_path):
    sizes = {"vocab_size": 16, "d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(decoder_start_token_id=0, **sizes)
    save_tiny(tmp_path, transformers.T5ForConditionalGeneration(config))
    output = run_example("finetune_t5", "--text text.txt --pretrained tiny --learning-rate 0.01 --epochs 4")
    assert "-> The cat saw a small bird" in output


def test_the_released_image_example_learns_colours(run_example, tmp_path):
    for colour in ("red", "green", "blue"):
        (tmp_path / "images" / colour).mkdir(parents=True)
        for number in range(8):
            Image.new("RGB", (16, 16), colour).save(tmp_path / "images" / colour / f"{number}.png")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.ViTConfig(image_size=16, patch_size=8, **sizes)
    transformers.ViTForImageClassification(config).save_pretrained("tiny")
    transformers.ViTImageProcessor(size={"height": 16, "width": 16}).save_pretrained("tiny")
    run_example("finetune_images", "--images images --pretrained tiny --batch-size 11 --learning-rate 0.01 --epochs 10")
    assert_classifies_colours(tmp_path)


def test_the_released_unet_example_denoises(run_example):
    assert validation_losses(run_example("train_unet", "--max-steps 12"))[-1] < 0.1  # the noise's variance is 0.25


@thorough
def test_the_released_own_loop_example_learns(run_example):
    output = run_example("own_loop", "--epochs 2")
    assert float(re.findall(r"validation loss ([\d.]+)", output)[-1]) < 1.8  # from ln 10 = 2.3


def test_the_seeding_functions_of_the_first_release_give_the_same_numbers():
    from pipeline.seeding import mix, seeded

    from pipeline.models import draws_random_numbers

    assert mix(0) == 0xE220A8397B1DCDAF >> 1  # SplitMix64's first number
    with seeded(5, torch.device("cpu")):
        assert torch.equal(torch.rand(3), torch.rand(3, generator=torch.Generator().manual_seed(5)))
    assert draws_random_numbers(torch.nn.Sequential(torch.nn.Dropout(0.1)))
    assert not draws_random_numbers(torch.nn.Dropout(0.0))


class FirstReleaseCriterion:
    """Cross entropy with only the members that release caf1492 used."""

    names = ("loss", "samples", "correct")
    uneven = False

    def count(self, targets):
        return (torch.tensor(float(len(targets[0]))),)

    def __call__(self, outputs, targets, counts):
        total = F.cross_entropy(outputs[0], targets[0], reduction="sum")
        correct = (outputs[0].argmax(1) == targets[0]).sum()
        return total / counts[0], {"loss": total.detach(), "samples": self.count(targets)[0], "correct": correct}


def test_a_criterion_of_the_first_release_trains_like_the_built_in_one(tmp_path):
    for name, change in (("own", {"criterion": FirstReleaseCriterion()}), ("built-in", {})):
        settings = tiny_settings(tmp_path / name, pipeline="dp", microbatches=None, epochs=1)
        train_in_threads(settings, replace(tiny_task(), **change), pipelines=2)
    assert losses(tmp_path / "own") == pytest.approx(losses(tmp_path / "built-in"), abs=1e-5)


def test_local_steps_4_without_local_sgd_warns_and_trains_as_without_it(tmp_path, capsys):
    assert parse_resnet(["--local-steps", "4"]).synchroniser == "allreduce"
    train_here(tmp_path / "without", pipelines=2, task={}, epochs=2)
    assert "warning" not in capsys.readouterr().out
    train_here(tmp_path / "with", pipelines=2, task={}, epochs=2, local_steps=4)
    assert capsys.readouterr().out.count("warning: --local-steps 4 has no effect with --sync allreduce") == 1
    assert losses(tmp_path / "with") == losses(tmp_path / "without")


def test_resetting_momentum_under_overlapped_partial_reduce_warns_and_trains(tmp_path, capsys):
    options = {"preduce": True, "overlap_sync": True, "sync_momentum": "reset"}
    train_here(tmp_path, pipelines=2, task={}, epochs=1, **options)
    assert capsys.readouterr().out.count("warning: --sync-momentum reset has no effect with --overlap-sync") == 1
    assert np.isfinite(losses(tmp_path)).all() and losses(tmp_path)
