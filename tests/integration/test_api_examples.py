"""The examples of `heturun.fit` and `heturun.Pipeline`, each on 2 stages x 2 pipelines.

Pretrained models are replaced by tiny random ones, except in the tests that download them from the hub.
"""

import random
import re
import runpy
import sys

import pytest
import torch
import transformers as hf
from PIL import Image
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers

from tests.conftest import ROOT, large_model, search, thorough
from tests.helpers import heturun_jobs

pytestmark = pytest.mark.forkable(transformers=True)

EXAMPLES = (
    "finetune_gpt2",
    "finetune_lora",
    "finetune_qlora",
    "finetune_t5",
    "finetune_images",
    "train_unet",
    "own_loop",
)
WORDS = ("the", "The", "cat", "dog", "saw", "chased", "a", "small", "bird", "today", "restore", ":", ".")


def run(folder, example, *flags):
    """Run an example, and return its output."""
    script = (sys.executable, str(ROOT / "examples" / f"{example}.py"), "--placement", "2x2", "--device", "cpu")
    done = heturun_jobs.heturun("-w", "4", *script, *map(str, flags), cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 stages x 2 pipelines" in done.stdout
    return done.stdout


def validation_losses(output):
    return [float(each) for each in re.findall(r"eval_loss ([^\s,]+)", output)]


def assert_export_confirmed(output):
    """Check the line with heturun's validation loss and that of the loaded export; return the loss."""
    (found,) = re.findall(r"validation loss ([\d.]+); of the export, by \w+ ([\d.]+)", output)
    assert float(found[0]) == pytest.approx(float(found[1]), abs=1e-4)
    return float(found[0])


@pytest.fixture
def text(tmp_path):
    choose = random.Random(0).choice
    lines = [
        f"The {choose(['cat', 'dog'])} {choose(['saw', 'chased'])} a small bird{choose(['', ' today'])} ."
        for _ in range(100)
    ]
    (tmp_path / "text.txt").write_text("\n".join(lines))
    return "text.txt"


@pytest.fixture
def images(tmp_path):
    for channel, name in enumerate(("red", "green", "blue")):
        (tmp_path / "images" / name).mkdir(parents=True)
        for number in range(20):
            pixels = torch.randint(100, (20 + number, 24, 3), dtype=torch.uint8)
            pixels[..., channel] += 150
            Image.fromarray(pixels.numpy()).save(tmp_path / "images" / name / f"{number}.png")
    return "images"


def save_tiny(folder, model):
    """Save a model with a tokenizer for WORDS, as a pretrained one is stored."""
    words = Tokenizer(models.WordLevel({word: n for n, word in enumerate(("<pad>", "<unk>", *WORDS))}, "<unk>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    names = ["input_ids", "attention_mask"]
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", model_input_names=names)
    tokenizer.save_pretrained(folder / "tiny")
    model.save_pretrained(folder / "tiny")


def tiny_gpt2():
    sizes = {"n_embd": 32, "n_layer": 2, "n_head": 2, "n_positions": 8}
    return hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=16, bos_token_id=0, eos_token_id=0, **sizes))


@pytest.mark.forkable(enabled=False)  # starts no script, so need not wait for the server
@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_has_fewer_than_40_lines(example):
    assert len((ROOT / "examples" / f"{example}.py").read_text().splitlines()) < 40


@thorough
def test_gpt2_learns_and_transformers_confirms_the_export(tmp_path, text):
    save_tiny(tmp_path, tiny_gpt2())
    flags = ("--pretrained", "tiny", "--length", 8, "--learning-rate", 0.01, "--epochs", 2)
    assert assert_export_confirmed(run(tmp_path, "finetune_gpt2", "--text", text, *flags)) < 2.0  # from ln 16 = 2.77


@thorough
def test_qlora_learns_and_exports_the_adapter_alone(tmp_path, text):
    save_tiny(tmp_path, tiny_gpt2())
    flags = ("--pretrained", "tiny", "--length", 8, "--learning-rate", 0.02, "--epochs", 2)
    assert validation_losses(run(tmp_path, "finetune_qlora", "--text", text, *flags))[-1] < 2.65  # from ln 16 = 2.77
    assert len(load_file(tmp_path / "tuned-qlora" / "adapter_model.safetensors")) == 16


@thorough
def test_lora_learns_under_partial_reduce_and_exports_the_adapter_alone(tmp_path, text):
    save_tiny(tmp_path, tiny_gpt2())
    flags = ("--pretrained", "tiny", "--length", 8, "--learning-rate", 0.02, "--epochs", 2, "--preduce")
    assert assert_export_confirmed(run(tmp_path, "finetune_lora", "--text", text, *flags)) < 2.7
    assert not (tmp_path / "tuned-lora" / "model.safetensors").exists()
    adapter = load_file(tmp_path / "tuned-lora" / "adapter_model.safetensors")
    assert len(adapter) == 4
    assert all("lora_" in name and tensor.any() for name, tensor in adapter.items())


@thorough
def test_t5_learns_and_its_export_generates(tmp_path, text):
    sizes = {"d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 2, "num_heads": 2}
    save_tiny(tmp_path, hf.T5ForConditionalGeneration(hf.T5Config(vocab_size=16, decoder_start_token_id=0, **sizes)))
    output = run(
        tmp_path, "finetune_t5", "--text", text, "--pretrained", "tiny", "--learning-rate", 0.01, "--epochs", 4
    )
    assert validation_losses(output)[-1] < 0.7
    assert re.search(r"restore: the .* -> The (cat|dog) (saw|chased) a small bird", output)


def assert_classifies_colours(folder):
    model = hf.AutoModelForImageClassification.from_pretrained(folder / "tuned-images")
    processor = hf.AutoImageProcessor.from_pretrained(folder / "tuned-images")
    for name in ("red", "green", "blue"):
        with Image.open(folder / "images" / name / "0.png") as image:
            assert model.config.id2label[model(**processor(image, return_tensors="pt")).logits.argmax().item()] == name


@thorough
@pytest.mark.parametrize("family", ["vit", "resnet"])
def test_an_image_classifier_learns_the_classes_of_a_folder(tmp_path, images, family):
    if family == "vit":
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
        model = hf.ViTForImageClassification(hf.ViTConfig(image_size=16, patch_size=8, num_labels=5, **sizes))
    else:
        config = hf.ResNetConfig(
            embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1], layer_type="basic", num_labels=5
        )
        model = hf.ResNetForImageClassification(config)
    model.save_pretrained(tmp_path / "tiny")
    hf.ViTImageProcessor(size={"height": 16, "width": 16}).save_pretrained(tmp_path / "tiny")
    flags = ("--pretrained", "tiny", "--batch-size", 12, "--microbatches", 2, "--learning-rate", 0.01, "--epochs", 10)
    assert "eval_accuracy 1\n" in run(tmp_path, "finetune_images", "--images", images, *flags)
    assert_classifies_colours(tmp_path)


@thorough
def test_the_unet_denoises_and_its_export_loads_strictly(tmp_path):
    (loss,) = validation_losses(run(tmp_path, "train_unet", "--max-steps", 12))
    model = runpy.run_path(str(ROOT / "examples" / "train_unet.py"))["UNet"]()
    model.load_state_dict(load_file(tmp_path / "unet.safetensors"))
    clean = torch.nn.functional.interpolate(torch.rand(64, 1, 4, 4) * 2 - 1, size=32, mode="bilinear")
    assert loss < 0.1  # the noise has a variance of 0.25, the images one of 0.17
    assert (model(clean + 0.5 * torch.randn_like(clean)) - clean).square().mean().item() == pytest.approx(loss, rel=0.2)


@thorough
def test_the_own_loop_learns_and_continues_when_it_is_run_again(tmp_path):
    first = run(tmp_path, "own_loop", "--preduce", "--epochs", 1)
    second = run(tmp_path, "own_loop", "--epochs", 3)
    epochs, losses = zip(*re.findall(r"epoch (\d): .* validation loss ([\d.]+)", first + second), strict=True)
    assert epochs == ("1", "2", "3")
    assert float(losses[2]) < min(float(losses[0]), 1.8)  # from ln 10 = 2.3
    assert hf.ViTForImageClassification.from_pretrained(tmp_path / "digits-vit").config.num_labels == 10


def download(name, monkeypatch):
    """Fetch a model into the hub's cache, or skip the test; and allow its job more time."""
    from huggingface_hub import snapshot_download

    try:
        snapshot_download(
            name, allow_patterns=["*.json", "*.txt", "*.model", "model.safetensors"], ignore_patterns="*/*"
        )
    except Exception as error:
        pytest.skip(f"{name} is out of reach: {type(error).__name__}")
    monkeypatch.setattr(heturun_jobs, "LIMIT_S", 280.0)


@search
@large_model
@pytest.mark.parametrize("example", ["finetune_gpt2", "finetune_lora"])
def test_distilgpt2_from_the_hub(tmp_path, text, example, monkeypatch):
    download("distilbert/distilgpt2", monkeypatch)
    output = run(tmp_path, example, "--text", text, "--length", 16, "--batch-size", 2, "--max-steps", 3)
    assert assert_export_confirmed(output) < 6.0  # a model without its pretrained weights has ln 50257 = 10.8


@search
@large_model
def test_t5_small_from_the_hub(tmp_path, text, monkeypatch):
    download("google-t5/t5-small", monkeypatch)
    output = run(tmp_path, "finetune_t5", "--text", text, "--batch-size", 4, "--max-steps", 3)
    assert validation_losses(output)[-1] < 3.0
    assert re.search(r"-> .*small bird", output)


@search
@large_model
def test_resnet_50_from_the_hub(tmp_path, images, monkeypatch):
    download("microsoft/resnet-50", monkeypatch)
    run(tmp_path, "finetune_images", "--images", images, "--batch-size", 4, "--microbatches", 2, "--max-steps", 2)
    tuned, pretrained = (
        hf.AutoModelForImageClassification.from_pretrained(each)
        for each in (tmp_path / "tuned-images", "microsoft/resnet-50")
    )
    assert tuned.config.id2label == {0: "blue", 1: "green", 2: "red"}
    first, other = (next(each.parameters()) for each in (tuned, pretrained))
    assert 0 < (first - other).abs().max() < 1e-3  # two steps of 1e-4
