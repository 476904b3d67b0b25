"""A rank's work in an update and in an evaluation does not grow with the replicas; counted on the simulated GPU."""

import functools
import importlib
import json
import os
import sys
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import Dataset

import heturun
from pipeline.datasets import synthetic
from pipeline.datasets.base import Splits
from pipeline.replicas import early_stop
from tests import simulated_gpu
from tests.conftest import thorough
from tests.simulated_gpu.jobs import arguments

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
PRELOAD = ("pipeline.api.fit", "transformers.modeling_utils", "train_resnet", "train_bert", "pipeline.zoo.bert")
COLLECTIVES = (
    "all_reduce", "broadcast", "all_gather", "all_gather_single", "gather", "scatter", "reduce",
    "reduce_scatter_single", "all_to_all_single", "barrier",
)  # fmt: skip
BATCH = 8
BATCHES = 4  # of a replica, in an epoch and in an evaluation
EPOCHS = 3  # the second is counted, since the first makes checks that are not repeated
SMALL_BYTES = 256  # of counts and weights, beside a batch
IMAGE_BYTES = 3 * 8 * 8 * 4 + 8  # with its label
SEQUENCE_BYTES = 4 * 16 * 8 + 8  # ids, segments, mask and labels, and the next sentence


class Work(NamedTuple):
    """What one rank does.

    Attributes:
        reads: of its own samples, each.
        copies: of those to the device.
        waits: of the host for the device.
        collectives: on the device and on the host.
    """

    reads: float
    copies: float
    waits: float
    collectives: float


# The most that an update and a whole evaluation may take, beside the counts of stock PyTorch for the same job.
#
# DDP broadcasts the buffers and reduces one bucket. Its loop waits only if it reads the loss, and an evaluation reduces
# and reads its sum once. heturun also reduces the number of labels, and compares the buffers or votes on the step. A
# step of `Pipeline` waits for the last update, the check of its labels and its loss, but not for its backward pass.
#
# Stock Trainer also waits for the loss's check for NaN, and gathers the loss of each batch of an evaluation. Ours votes
# twice, and waits for the gradient's norm. The ranks compare 8 further samples in each evaluation and epoch.
#
# A vote or another agreement is two collectives on the host: a gather and a broadcast.
# An evaluation includes the end of an epoch, where each logged value is read by itself, and where `fit` and the scripts
# vote on a recovery checkpoint. Its fourth forward waits for its first, which limits the GPU's queue.
BOUNDS = {
    # way:      update            stock's           evaluation        stock's
    "fit":      (Work(1, 1, 0, 4), Work(1, 1, 0, 2), Work(1, 1, 10, 12), Work(1, 1, 1, 2)),
    "pipeline": (Work(1, 1, 3, 5), Work(1, 1, 1, 2), Work(1, 1, 6, 8), Work(1, 1, 1, 2)),
    "trainer":  (Work(1, 1, 6, 7), Work(1, 1, 1, 2), Work(1.5, 1, 5, 25), Work(1, 1, 1, 1 + BATCHES)),
    "own-loss": (Work(1, 1, 6, 7), Work(1, 1, 1, 2), Work(1.5, 1, 5, 25), Work(1, 1, 1, 1 + BATCHES)),
    "resnet":   (Work(1, 1, 0, 2), Work(1, 1, 0, 2), Work(1, 1, 10, 11), Work(1, 1, 1, 2)),
    "bert":     (Work(1, 1, 0, 2), Work(1, 1, 0, 2), Work(1, 1, 17, 10), Work(1, 1, 1, 2)),
}  # fmt: skip
counted: Counter[str] = Counter()  # of this process, by "kind place"


def num_samples():
    return BATCHES * BATCH * int(os.environ["WORLD_SIZE"])


class Images(Dataset):
    classes = "ab"

    def __init__(self, *, as_dicts):
        self.as_dicts = as_dicts

    def __len__(self):
        return num_samples()

    def __getitem__(self, index):
        counted["reads"] += 1
        image = torch.full((3, 8, 8), index / 100)
        return {"x": image, "labels": index % 2} if self.as_dicts else (image, index % 2)


class CountedInputs:
    def __init__(self, inputs):
        self.inputs = inputs

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, key):
        counted["reads"] += 1
        return self.inputs[key]


def images():
    return Images(as_dicts=False), Images(as_dicts=False)


def tokens(options):
    split = synthetic.load_tokens(replace(options, samples=num_samples())).train
    split = replace(split, inputs=CountedInputs(split.inputs))
    return Splits(split, split)


class Net(nn.Module):
    """Has a buffer that is no statistic, as Llama has."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(3 * 8 * 8, 4), nn.Linear(4, 2))
        self.register_buffer("scale", torch.ones(2), persistent=False)

    def forward(self, x, labels=None):
        logits = self.layers(x) * self.scale
        return logits if labels is None else {"loss": cross_entropy(logits, labels), "logits": logits}


def run_fit():
    train, val = images()
    heturun.fit(Net(), train, val=val, batch_size=BATCH, epochs=EPOCHS, optimizer="sgd", no_plots=True, argv=[])


def run_pipeline():
    train, val = images()
    model = Net()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), batch_size=BATCH, argv=[]) as pipe:
        for _ in range(EPOCHS):
            for batch in pipe.batches(train):
                assert all(tensor.is_pinned() for tensor in batch)
                pipe.step(batch)
            pipe.evaluate(val)


def run_trainer(*, has_own_loss):
    from transformers import TrainingArguments

    class OwnLoss(heturun.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            logits = model(inputs["x"])
            loss = cross_entropy(logits, inputs["labels"])
            return (loss, {"logits": logits}) if return_outputs else loss

    options = TrainingArguments(
        "trained",
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        eval_strategy="epoch",
        optim="sgd",
        logging_strategy="no",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        dataloader_pin_memory=False,  # torch's own pinning is not simulated
    )
    trainer_class = OwnLoss if has_own_loss else heturun.Trainer
    trainer = trainer_class(Net(), options, train_dataset=Images(as_dicts=True), eval_dataset=Images(as_dicts=True))
    trainer.train()
    trainer.end()


def run_script(name, data):
    folder = Path(f"{name}-{os.environ['RANK']}")
    given = arguments(folder, name, f"1x{os.environ['WORLD_SIZE']}", None, ())
    folder.joinpath("data.py").write_text(f"from {__name__} import {data}\n")
    options = ["--dataset", f"{folder}/data.py:{data}", "--epochs", str(EPOCHS), "--disp-batches", "20"]
    sys.argv = [f"train_{name}.py", *given, *options, "--workers", "0"]
    importlib.import_module(f"train_{name}").main()


RUNS = {
    "fit": run_fit,
    "pipeline": run_pipeline,
    "trainer": functools.partial(run_trainer, has_own_loss=False),
    "own-loss": functools.partial(run_trainer, has_own_loss=True),
    "resnet": functools.partial(run_script, "resnet", "images"),
    "bert": functools.partial(run_script, "bert", "tokens"),
}
LAUNCHES = (("fit", "pipeline", "trainer", "own-loss"), ("resnet",), ("bert",))  # a script runs alone


def count_collectives():
    def counting(collective):
        @functools.wraps(collective)
        def call(*args, **options):
            caller = sys._getframe(1).f_globals["__name__"]
            if caller != early_stop.__name__:  # its thread asks for signals by the clock, not by the update
                counted[f"collectives {collective.__name__} in {caller}"] += 1
            return collective(*args, **options)

        return call

    for name in COLLECTIVES:
        setattr(dist, name, counting(getattr(dist, name)))


def counts_so_far():
    found = counted.copy()
    found.update({f"waits {place}": waits for place, waits in simulated_gpu.counters.waits.items()})
    found.update({f"copies {place}": size for place, size in simulated_gpu.counters.pcie.items() if " H2D " in place})
    return found


def count_on_rank(directory, ways):
    """Return for each way what this rank does in an update and in an evaluation, by kind and place."""
    os.chdir(directory)
    os.environ["HETURUN_ARGS"] = f"--placement 1x{os.environ['WORLD_SIZE']} --device cuda --tf32 off"
    count_collectives()
    after_update = []
    register_optimizer_step_post_hook(lambda *_: after_update.append(counts_so_far()))
    found = {}
    for way in ways:
        RUNS[way]()
        second_epoch = after_update[-2 * BATCHES : -BATCHES]
        third_epoch = after_update[-BATCHES:]
        # Loaders may be a batch ahead, so the last update of an epoch and the first of the next go with the evaluation.
        update = second_epoch[1] - second_epoch[0]
        evaluation = third_epoch[0] - second_epoch[0]
        evaluation.subtract({place: BATCHES * count for place, count in update.items()})
        found[way] = dict(update), dict(evaluation)
    return found


def work_of(places, *, batches, sample_bytes):
    totals = Counter()
    for place, count in places.items():
        totals[place.split()[0]] += count
    samples = batches * BATCH
    copies = max(0, totals["copies"] - batches * SMALL_BYTES) / (samples * sample_bytes)
    return Work(totals["reads"] / samples, copies, totals["waits"], totals["collectives"])


@functools.cache
def count_on_ranks(replicas, ways):
    with tempfile.TemporaryDirectory() as directory:
        return simulated_gpu.run_ranks(replicas, count_on_rank, directory, ways, timeout_s=280, preload=PRELOAD)


@thorough
@pytest.mark.parametrize("way", RUNS)
@pytest.mark.parametrize("phase", ["update", "evaluation"])
def test_a_ranks_work_is_bounded_and_does_not_grow_with_the_replicas(way, phase):
    is_evaluation = phase == "evaluation"
    bound = BOUNDS[way][2 if is_evaluation else 0]
    sizes = {
        "batches": BATCHES if is_evaluation else 1,
        "sample_bytes": SEQUENCE_BYTES if way == "bert" else IMAGE_BYTES,
    }
    most = {}
    for replicas in (2, 4):
        ranks = count_on_ranks(replicas, next(ways for ways in LAUNCHES if way in ways))
        by_rank = [rank[way][is_evaluation] for rank in ranks]
        works = [work_of(places, **sizes) for places in by_rank]
        most[replicas] = Work(*map(max, zip(*works, strict=True)))
        print(f"{way}, {phase}, {replicas} replicas: {most[replicas]}\n{json.dumps(by_rank[-1], indent=1)}")

    assert most[2].reads >= 1 and most[2].copies > 0.5 and most[2].collectives >= 1  # the counters do count
    for kind in Work._fields:
        assert getattr(most[4], kind) <= getattr(most[2], kind) <= getattr(bound, kind), kind
