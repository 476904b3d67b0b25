"""Compare the speed of models cut by `heturun.cut` with that of the built-in, hand-cut BERT and ResNet.

    python bench/cut_speed.py [--models bert-base resnet50] [--rounds 5]

Both run under 1F1B as two stages with the same layers, on threads of this process, and take turns. The figure is the
median over the rounds of the hand-cut model's CPU time divided by the automatically cut one's.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import torch
import torchvision
import transformers
from torch import Tensor

import heturun
from pipeline.models.criterion import BertPretraining, Classification, Criterion
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.criterion import WeightedMean
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import max_in_flight, program
from pipeline.stage.build import make_stage, ties_of
from pipeline.stage.executor import Executor, Hooks
from pipeline.stage.tied_weights import links_of
from pipeline.transport.local import local_transports
from pipeline.zoo import make_model

SAMPLES, TOKENS = 4, 128  # per micro-batch, per sample
STAGES = 2
MICROBATCHES = 2
SCHEDULE = SCHEDULES["1f1b"]
sgd = partial(torch.optim.SGD, lr=1e-4, momentum=0.9, fused=True)


class Variant(NamedTuple):
    """A model with one micro-batch; the second stage begins at the block whose name ends with `boundary`."""

    model: LayeredModel
    criterion: Criterion
    inputs: tuple[Tensor, ...]
    targets: tuple[Tensor, ...]
    boundary: str


def automatic(model: torch.nn.Module, batch: object, boundary: str) -> Variant:
    layered = heturun.cut(model, batch, check=False)
    return Variant(layered, WeightedMean(), layered.recipe.batches.flatten(batch), (torch.ones(SAMPLES),), boundary)


def bert() -> tuple[Variant, Variant]:
    ids = torch.randint(1000, 30000, (SAMPLES, TOKENS))
    is_next = torch.randint(2, (SAMPLES,))
    inputs = (ids, torch.zeros_like(ids), torch.ones_like(ids))
    labels = ids.masked_fill(torch.rand(ids.shape) > 0.15, -100)
    keys = ("input_ids", "token_type_ids", "attention_mask", "labels", "next_sentence_label")
    batch = dict(zip(keys, (*inputs, labels, is_next), strict=True))
    by_hand = Variant(make_model("bert-base"), BertPretraining(ignore=-100), inputs, (labels, is_next), "layer.6")
    return by_hand, automatic(transformers.BertForPreTraining(transformers.BertConfig()), batch, "layer.6")


def resnet() -> tuple[Variant, Variant]:
    images = torch.randn(SAMPLES, 3, 224, 224)
    labels = torch.randint(1000, (SAMPLES,))
    by_hand = Variant(make_model("resnet50", num_classes=1000), Classification(), (images,), (labels,), "layer3.0")
    return by_hand, automatic(torchvision.models.resnet50(), (images, labels), "layer3.0")


MODELS = {"bert-base": bert, "resnet50": resnet}


def timer(variant: Variant) -> Callable[[int], float]:
    """Return a function that trains the batch with a given number and returns the CPU seconds."""
    model = variant.model
    first = next(index for index, block in enumerate(model.blocks) if block.name.endswith(variant.boundary))
    counts = variant.criterion.count(variant.targets)
    hooks = Hooks(
        inputs=lambda _: variant.inputs, targets=lambda _: (variant.targets, counts), learning_rate=lambda _: 1e-4
    )
    partition = (first, len(model.blocks) - first)
    ties = ties_of(model, partition)
    spec = PipelineSpec(stages=STAGES, microbatches=MICROBATCHES, ties=links_of(ties))
    executors = []
    for rank, transport in enumerate(local_transports(STAGES)):
        stage = make_stage(
            model, partition, rank, sgd,
            seed=0, criterion=variant.criterion, in_flight=max_in_flight(SCHEDULE, spec, rank),
        )  # fmt: skip
        executors.append(Executor(stage, transport, position=rank, spec=spec, hooks=hooks, ties=ties))

    def train(number: int) -> float:
        feed = range(number * MICROBATCHES, (number + 1) * MICROBATCHES)
        start = time.process_time()
        with ThreadPoolExecutor(STAGES) as pool:
            list(pool.map(lambda rank: executors[rank].run(program(SCHEDULE, spec, rank, feed)), range(STAGES)))
        return time.process_time() - start

    return train


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name in options.models:
        by_hand, cut = map(timer, MODELS[name]())
        ratios = [by_hand(number) / cut(number) for number in range(1 + options.rounds)][1:]  # after a warm-up
        median = statistics.median(ratios)
        print(f"{name}: {median:.2f} of the hand-cut model's speed ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
