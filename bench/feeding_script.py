"""One job of bench/feeding.py, written as a user would: a model whose passes sleep, on samples that sleep when read.

The variable FEEDING_JOB describes the job. Every process appends what it does to the file `events` in its directory.
"""

import json
import multiprocessing
import os
import time
from contextlib import nullcontext
from itertools import islice
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, DistributedSampler, default_collate

JOB = SimpleNamespace(**json.loads(os.environ["FEEDING_JOB"]))
SAMPLES = 64_000
SHARDS = 64
LAYERS = 2
WIDTH = 16
CLASSES = 4
RATE = 0.01
TRAINING_PROCESS = os.getpid()
EVENTS = os.open("events", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def note(kind: str, value: float) -> None:
    os.write(EVENTS, f"{TRAINING_PROCESS} {time.monotonic()} {kind} {value}\n".encode())


def decode(index: int):
    time.sleep(JOB.read_s)
    note("read-in-training" if os.getpid() == TRAINING_PROCESS else "read-in-loader", 1)
    x = torch.full((JOB.floats,), index / SAMPLES)
    label = index % CLASSES
    return (x, label) if JOB.data == "pairs" else {"x": x, "labels": label}


def decode_and_collate(rows):
    return default_collate([decode(row["index"]) for row in rows])


class Files(Dataset):
    def __init__(self, size: int) -> None:
        self.size = size

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int):
        return decode(index)


class Pass(torch.autograd.Function):
    """A layer's time on the device. A pipeline takes a replica's time, however many stages it has."""

    @staticmethod
    def forward(context, x, is_first):
        context.is_first = is_first
        time.sleep(len(x) * JOB.sample_s * JOB.stages / LAYERS / 3)
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        time.sleep(len(gradient) * JOB.sample_s * JOB.stages / LAYERS * 2 / 3)
        if context.is_first:
            note("trained", len(gradient))
        return gradient, None


class Layer(nn.Linear):
    def __init__(self, is_first: bool) -> None:
        super().__init__(WIDTH, WIDTH)
        self.is_first = is_first

    def forward(self, x):
        return Pass.apply(super().forward(x[:, :WIDTH]).tanh(), self.is_first)


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(Layer(is_first=number == 0) for number in range(LAYERS))
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x, labels=None):
        for layer in self.layers:
            x = layer(x)
        logits = self.head(x)
        if labels is None:
            return logits
        return {"loss": cross_entropy(logits, labels)}


def raw_stream():
    import datasets

    return datasets.Dataset.from_dict({"index": range(SAMPLES)}).to_iterable_dataset(SHARDS)


def make_loader(shard: tuple[int, int] | None = None) -> DataLoader:
    """Return a loader of all the data, or of the shard (rank, number of ranks)."""
    if JOB.data in ("pairs", "dicts"):
        data = Files(SAMPLES)
        if shard is None:
            return DataLoader(data, JOB.batch, shuffle=True, num_workers=JOB.workers)
        sampler = DistributedSampler(data, rank=shard[0], num_replicas=shard[1])
        return DataLoader(data, JOB.batch, sampler=sampler, num_workers=JOB.workers)

    import datasets.distributed

    stream = raw_stream()
    if JOB.data == "decoding-stream":
        stream = stream.map(lambda row: decode(row["index"]), remove_columns="index")
    if shard is not None:
        stream = datasets.distributed.split_dataset_by_node(stream, *shard)
    collate = decode_and_collate if JOB.data == "raw-stream" else None
    return DataLoader(stream, JOB.batch, num_workers=JOB.workers, collate_fn=collate)


def run_ddp(model: nn.Module) -> None:
    dist.init_process_group("gloo")
    ddp = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    loader = make_loader((dist.get_rank(), dist.get_world_size()))
    for number, batch in enumerate(islice(loader, JOB.updates * JOB.accumulate), 1):
        ends_update = number % JOB.accumulate == 0
        with nullcontext() if ends_update else ddp.no_sync():
            loss = cross_entropy(ddp(batch[0]), batch[1]) if JOB.data == "pairs" else ddp(**batch)["loss"]
            (loss / JOB.accumulate).backward()
        if ends_update:
            optimizer.step()
            optimizer.zero_grad()
    dist.destroy_process_group()


def run_fit(model: nn.Module) -> None:
    import heturun

    options = {"max_steps": JOB.updates, "accumulate": JOB.accumulate, "no_plots": True}
    heturun.fit(model, make_loader(), optimizer="sgd", learning_rate=RATE, **options)


def run_pipeline(model: nn.Module) -> None:
    import heturun

    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), RATE), batch_size=JOB.batch) as pipe:
        if JOB.data == "decoding-stream":
            batches = make_loader((pipe.pipeline, pipe.num_pipelines))
        else:
            batches = pipe.batches(make_loader())
        for batch in islice(batches, JOB.updates):
            pipe.step(batch)


def run_trainer(model: nn.Module) -> None:
    from transformers import Trainer, TrainingArguments

    class OwnLoss(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            logits = model(inputs["x"])
            loss = cross_entropy(logits, inputs["labels"], label_smoothing=0.1)
            return (loss, {"logits": logits}) if return_outputs else loss

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=JOB.batch,
        per_device_eval_batch_size=JOB.batch,
        gradient_accumulation_steps=JOB.accumulate,
        dataloader_num_workers=JOB.workers,
        max_steps=JOB.updates,
        ddp_find_unused_parameters=False,
        use_cpu=True,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        remove_unused_columns=JOB.data != "raw-stream",
        accelerator_config={"dispatch_batches": False},  # each rank reads for itself, which is the faster way
    )
    trainer_class = OwnLoss if JOB.evaluated else Trainer
    if JOB.data == "raw-stream":
        trainer = trainer_class(model, arguments, decode_and_collate, raw_stream())
    else:
        trainer = trainer_class(model, arguments, train_dataset=Files(SAMPLES))
    trainer.train()
    if JOB.evaluated:
        note("evaluation-began", 0)
        trainer.evaluate(Files(JOB.evaluated))
        note("evaluation-ended", 0)


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # loader processes inherit TRAINING_PROCESS, and all tools start alike
    torch.manual_seed(0)
    RUNS = {"ddp": run_ddp, "fit": run_fit, "pipeline": run_pipeline, "trainer": run_trainer, "stock": run_trainer}
    RUNS[JOB.tool](Model())
