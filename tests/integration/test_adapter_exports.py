"""Merged models and diffusers' LoRAs from jobs with two stages."""

import sys

import pytest
import torch
import transformers as hf
from peft import PeftModel
from PIL import Image
from safetensors.torch import load_file
from torch.testing import assert_close

from heturun.commands.export import main as export
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs, tiny_diffusers
from tests.helpers.model_families import FAMILIES
from tests.helpers.scripts import merging_script

pytestmark = pytest.mark.forkable(transformers=True)


def run(folder, script, *flags):
    command = (sys.executable, str(script), "--placement", "2x1", "--device", "cpu", *flags)
    done = heturun_jobs.heturun("-w", "2", *command, cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("merging")
    FAMILIES["qwen3"].model().save_pretrained(folder / "base")  # its embeddings are tied across the stages
    run(folder, merging_script.__file__)
    return folder


@thorough
@pytest.mark.xdist_group("merging")
@pytest.mark.parametrize("name", ["init", "nf4-init", "nf4", "loop", "trainer"])
def test_a_merged_model_computes_what_its_base_and_adapter_do(trained, name, monkeypatch):
    monkeypatch.chdir(trained)
    if name == "trainer":
        export(["trainer-adapter", "trainer-merged", "--merge"])
        export(["trainer-run/checkpoint-1", "trainer-offline", "--merge"])
    else:
        export([f"{name}-run", f"{name}-offline", "--merge"])
    if name.startswith("nf4"):
        base = merging_script.loaded(quantization_config=merging_script.nf4(), device_map="cpu")
    else:
        base = merging_script.loaded()

    # In evaluation mode, some CPUs compute 4-bit layers in bfloat16.
    untrained = base.train()(merging_script.TOKENS).logits
    expected = PeftModel.from_pretrained(base, f"{name}-adapter").train()(merging_script.TOKENS).logits
    assert not torch.allclose(untrained, expected, atol=1e-3)
    for path in (f"{name}-merged", f"{name}-offline"):
        merged = hf.AutoModelForCausalLM.from_pretrained(path)
        assert merged.lm_head.weight is merged.model.embed_tokens.weight
        assert_close(merged(merging_script.TOKENS).logits, expected)


@thorough
def test_a_pipeline_loads_the_lora_of_the_diffusion_example(tmp_path):
    pipe = tiny_diffusers.stable_diffusion()
    pipe.save_pretrained(tmp_path / "tiny")
    (tmp_path / "images").mkdir()
    for number in range(3):
        Image.new("RGB", (12 + number, 10), (80 * number, 0, 0)).save(tmp_path / "images" / f"{number}.png")
    flags = "--pretrained tiny --images images --prompt a --resolution 8 --max-steps 3 --learning-rate 0.01"
    run(tmp_path, ROOT / "examples" / "finetune_diffusion.py", *flags.split(), "--checkpoint", "run")

    batch = tiny_diffusers.unet_batch()
    untrained = pipe.unet(**batch).sample
    pipe.load_lora_weights(tmp_path / "tuned-diffusion")
    tuned = pipe.unet(**batch).sample
    assert not torch.allclose(tuned, untrained, atol=1e-3)
    weights = load_file(tmp_path / "tuned-diffusion" / "pytorch_lora_weights.safetensors")
    assert all(".lora_" in name and weight.any() for name, weight in weights.items())
    export([str(tmp_path / "run"), str(tmp_path / "merged"), "--merge"])
    assert_close(type(pipe.unet).from_pretrained(tmp_path / "merged")(**batch).sample, tuned, atol=1e-4, rtol=0)
