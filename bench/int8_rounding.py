"""Measure which share of each matrix int8 freezes in healthy training, by the watch that warns of it.

    python bench/int8_rounding.py --text wiki.test.raw --images imagenet/train
    python bench/int8_rounding.py --text wiki.test.raw lora

Each model trains with AdamW on one process, whose gradients pass through the product's encoder. A row gives the
matrices that are rounded, the further bytes of the exact ones, and the largest frozen share in any window.
"""

import argparse
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from pipeline.core.all_reduce_codecs import BLOCK, ROW_BYTES, exact_limit
from pipeline.replicas.rounding_watch import WINDOW, Matrix, RoundingWatch
from pipeline.sync.compression import int8_rows

BATCH_SIZE = 4
TOKENS = 32
PIXELS = 64
BERT = "google-bert/bert-base-uncased"
RESNET = "microsoft/resnet-50"
GPT = "distilbert/distilgpt2"

Training = tuple[nn.Module, Callable[[], Tensor]]  # a model, and the loss of its next batch


def texts(name: str, path: Path) -> Callable[[], Tensor]:
    ids = torch.tensor(transformers.AutoTokenizer.from_pretrained(name)(path.read_text()[:200_000])["input_ids"])
    rows = ids.unfold(0, TOKENS, TOKENS)
    return lambda: rows[torch.randint(len(rows), (BATCH_SIZE,))]


def load(kind: Any, name: str, *, pretrained: bool) -> Any:
    if pretrained:
        return kind.from_pretrained(name)
    return kind.from_config(transformers.AutoConfig.from_pretrained(name))


def bert(options: argparse.Namespace, *, pretrained: bool) -> Training:
    model = load(transformers.AutoModelForMaskedLM, BERT, pretrained=pretrained)
    next_batch = texts(BERT, options.text)
    mask_token = 103

    def loss() -> Any:
        ids = next_batch()
        is_masked = torch.rand(ids.shape) < 0.15
        return model(input_ids=ids.masked_fill(is_masked, mask_token), labels=ids.where(is_masked, -100)).loss

    return model, loss


def resnet(options: argparse.Namespace, *, pretrained: bool) -> Training:
    from torchvision import datasets, transforms

    model = load(transformers.AutoModelForImageClassification, RESNET, pretrained=pretrained)
    steps = [transforms.RandomResizedCrop(PIXELS), transforms.ToTensor(), transforms.Normalize(0.45, 0.225)]
    images = datasets.ImageFolder(options.images, transforms.Compose(steps))

    def loss() -> Any:
        rows = [images[index] for index in torch.randint(len(images), (BATCH_SIZE,)).tolist()]
        pixels, labels = torch.utils.data.default_collate(rows)
        return model(pixel_values=pixels, labels=labels).loss

    return model, loss


def lora(options: argparse.Namespace, *, pretrained: bool) -> Training:
    from peft import LoraConfig, get_peft_model

    base = load(transformers.AutoModelForCausalLM, GPT, pretrained=pretrained)
    model = get_peft_model(base, LoraConfig(r=16, target_modules="all-linear", fan_in_fan_out=True))
    next_batch = texts(GPT, options.text)

    def loss() -> Any:
        ids = next_batch()
        return model(input_ids=ids, labels=ids).loss

    return model, loss


MODELS = {  # how to build each, and whether it is pretrained
    "bert": (bert, True),
    "new-bert": (bert, False),
    "resnet": (resnet, True),
    "new-resnet": (resnet, False),
    "lora": (lora, True),
}


def round_in_place(gradient: Tensor) -> None:
    blocks = nn.functional.pad(gradient, (0, -len(gradient) % BLOCK)).view(-1, BLOCK)
    rows = torch.empty(len(blocks), ROW_BYTES, dtype=torch.int8)
    scratch = torch.empty_like(blocks)
    int8_rows.encode(blocks, rows, scratch)
    gradient.copy_(int8_rows.decode(rows, scratch).view(-1)[: len(gradient)])


def measure(model: nn.Module, loss: Callable[[], Tensor], windows: int) -> str:
    """Train, and return the cells of the model's row."""
    matrices = int8_rows.trained_matrices(model.parameters())
    limit = exact_limit(matrices)
    watches = {}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and int8_rows.is_quantised(parameter.shape, parameter.dtype, limit):
            watches[parameter] = RoundingWatch([Matrix(name, 0, parameter.numel())], parameter.dtype, parameter.device)

    optimizer = torch.optim.AdamW(model.train().parameters(), 1e-4, fused=True)
    shares = []
    for _ in range(windows * WINDOW):
        optimizer.zero_grad()
        loss().backward()
        for parameter, watch in watches.items():
            gradient = parameter.grad.view(-1)
            watch.before(gradient)
            round_in_place(gradient)
            watch.after(gradient)
            shares += [(share, name) for name, share in watch.frozen_shares.items()]
        optimizer.step()

    sizes = [numel for numel, _ in matrices]
    further_bytes = sum(numel for numel in sizes if numel <= limit) / sum(sizes) * (4 * BLOCK / ROW_BYTES - 1)
    share, name = max(shares)
    return f"{len(watches)} of {len(sizes)} | {further_bytes:.1%} | {share:.0%} of {name}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="*", default=list(MODELS), help=", ".join(MODELS))
    parser.add_argument("--text", type=Path, required=True, help="a file of English text")
    parser.add_argument("--images", type=Path, help="a directory with one subdirectory of images per class")
    parser.add_argument("--windows", type=int, default=1, help=f"number of windows of {WINDOW} updates")
    options = parser.parse_args()
    for name in options.models:
        if name not in MODELS or ("resnet" in name and options.images is None):
            parser.error(f"{name}: expected one of {', '.join(MODELS)}; a ResNet also needs --images")
    print("| model | rounded matrices | further bytes | most frozen |\n|---|---:|---:|---|")
    for name in options.models:
        build, pretrained = MODELS[name]
        torch.manual_seed(0)
        print(f"| {name} | {measure(*build(options, pretrained=pretrained), options.windows)} |", flush=True)


if __name__ == "__main__":
    main()
