"""A tiny language model with tied weights, its data and optimiser, and a plain PyTorch loop to compare `Pipeline` with.

As a script, `python own_loop.py SCENARIO [flags]` runs one of the functions below on every rank of a job, and writes
what it returns to rank-N.pt.
"""

import os
import signal
import sys
import time
from itertools import islice
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.replicas.elastic import ElasticReplicas

VOCABULARY = 23
WIDTH = 16
IGNORED = -100


class Tagger(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        nn.init.normal_(self.embedding.weight, std=0.3)
        self.layers = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(dropout))
            for _ in range(4)
        )
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens):
        x = self.embedding(tokens)
        for layer in self.layers:
            x = x + layer(x)
        return self.head(x)


def make_model(seed=0, dropout=0.0):
    torch.manual_seed(seed)
    return Tagger(dropout)


def make_rows(size, seed=1):
    """Return sequences of 2 to 8 tokens, each labelled with its successor in the vocabulary."""
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(2, 9, (size,), generator=generator).tolist()
    return [torch.randint(VOCABULARY, (length,), generator=generator) for length in lengths]


def pad(rows):
    tokens = nn.utils.rnn.pad_sequence(rows, batch_first=True)
    labels = [(row + 1) % VOCABULARY for row in rows]
    return {"tokens": tokens, "labels": nn.utils.rnn.pad_sequence(labels, batch_first=True, padding_value=IGNORED)}


def token_loss(model, batch):
    return F.cross_entropy(model(batch["tokens"]).flatten(0, 1), batch["labels"].flatten())


def count_tokens(batch):
    return (batch["labels"] != IGNORED).sum()


def make_optimizer(model, steps=22):
    """Return AdamW with two groups, and its OneCycleLR."""
    matrices = [each for each in model.parameters() if each.dim() > 1]
    others = [each for each in model.parameters() if each.dim() < 2]
    optimizer = torch.optim.AdamW([{"params": matrices}, {"params": others, "weight_decay": 0.0}], eps=1e-4)
    return optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.01, 0.03], total_steps=steps)


def make_pipeline(model, optimizer, **options):
    return heturun.Pipeline(model, optimizer, loss=token_loss, count=count_tokens, collate=pad, **options)


def plain_loop(steps, *, clip=None):
    """Train on each step's batches, one per pipeline; return the model and the loss of every batch."""
    model = make_model()
    losses = []
    optimizer, scheduler = make_optimizer(model)
    for batches in steps:
        means = [token_loss(model, batch) for batch in batches]
        counts = [count_tokens(batch) for batch in batches]
        (sum(mean * count for mean, count in zip(means, counts, strict=True)) / sum(counts)).backward()
        if clip is not None:
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        losses.append([mean.item() for mean in means])
    return model, losses


def refusal(call):
    """Return the message of the `UserError` that `call` raises."""
    try:
        call()
    except UserError as error:
        return str(error)
    return ""


ROWS = make_rows(74)
HELD_OUT = make_rows(13, seed=2)
RANK = int(os.environ.get("RANK", "0"))


def synchronous():
    """Every rank starts from other weights. The second epoch is undone by a load, and the main rank alone exports."""
    model = make_model(seed=RANK)
    seen = {"batches": [], "losses": []}
    optimizer, scheduler = make_optimizer(model)
    pipe = make_pipeline(model, optimizer, clip_grad_norm=0.5)
    for keeps in (True, False, True):
        for batch in pipe.batches(ROWS):
            loss = pipe.step(batch)
            scheduler.step()
            if keeps:
                seen["batches"].append(batch)
                seen["losses"].append(loss)
        (pipe.save if keeps else pipe.load)("checkpoints", scheduler=scheduler)
    own = pad(ROWS[3 * pipe.pipeline : 3 * pipe.pipeline + 3])  # fewer samples than micro-batches
    seen["batches"].append(own)
    seen["losses"].append(pipe.step(own if pipe.stage == 0 else pad(ROWS[:8])))
    if pipe.is_main:
        pipe.export("model.safetensors")
    seen["val_loss"] = pipe.evaluate(HELD_OUT)
    seen["mismatch"] = refusal(lambda: pipe.evaluate(HELD_OUT) if pipe.pipeline else pipe.step(own))
    return seen


def elastic():
    """Pipeline 1 is slow. The second and the last pass are left early; the third has two steps a batch."""
    model = make_model(seed=RANK)
    seen = {"rows": [], "losses": [], "progress": []}
    pipe = make_pipeline(model, torch.optim.AdamW(model.parameters(), lr=0.02), batch_size=4, epochs=4)
    rows = make_rows(160)
    seen["before"] = pipe.evaluate(HELD_OUT)
    for batch in pipe.batches(rows):
        if pipe.stage == 0:  # or a pipeline that starts late may get no batch
            Path(f"pipeline {pipe.pipeline} has a batch").touch()
            wait_for_file(f"pipeline {1 - pipe.pipeline} has a batch")
        time.sleep(0.1 if pipe.pipeline else 0.0)
        seen["progress"].append(pipe.progress)
        seen["losses"].append(pipe.step(batch))
        kept = batch["labels"] != IGNORED
        seen["rows"] += [tokens[mask].tolist() for tokens, mask in zip(batch["tokens"], kept, strict=True)]
        seen["inside"] = [refusal(lambda: pipe.evaluate(HELD_OUT)), refusal(lambda: pipe.save("checkpoints"))]
    seen["after"] = pipe.evaluate(HELD_OUT)
    seen["steps"] = pipe.steps
    pipe.save("checkpoints")
    for batch in islice(pipe.batches(rows), 3):
        pipe.step(batch)
    pipe.load("checkpoints")
    seen["loaded"] = pipe.evaluate(HELD_OUT)
    seen["epoch"] = pipe.epoch
    for batch in pipe.batches(rows[:40]):
        pipe.step(batch)
        pipe.step(batch)
    seen["val_loss"] = pipe.evaluate(HELD_OUT)
    pipe.export("model.safetensors")
    for batch in islice(pipe.batches(rows), 2):
        pipe.step(batch)
    return seen


def lost():
    """Pipeline 0 is killed at its first step, but only once the other has no batch left."""
    rows = []
    final_sync = ElasticReplicas.final_sync

    def noting_final_sync(replicas):
        Path("drained").touch()
        final_sync(replicas)

    ElasticReplicas.final_sync = noting_final_sync
    model = make_model()
    pipe = make_pipeline(model, torch.optim.AdamW(model.parameters(), lr=0.02), batch_size=4)
    for _ in range(2):
        for batch in pipe.batches(ROWS):
            if RANK == 0:
                Path("has a batch").touch()
                wait_for_file("drained")
                os.kill(os.getpid(), signal.SIGKILL)
            wait_for_file("has a batch")
            pipe.step(batch)
            kept = batch["labels"] != IGNORED
            rows += [tokens[mask].tolist() for tokens, mask in zip(batch["tokens"], kept, strict=True)]
        pipe.save("checkpoints")
    pipe.export("model.safetensors")
    return {"val_loss": pipe.evaluate(HELD_OUT), "is_main": pipe.is_main, "rows": rows}


def wait_for_file(name):
    deadline = time.monotonic() + 60
    while not Path(name).exists():
        assert time.monotonic() < deadline, name
        time.sleep(0.01)


def failing():
    """One rank raises in the middle of a pass."""
    model = make_model()
    pipe = make_pipeline(model, make_optimizer(model)[0])
    for batch in pipe.batches(ROWS):
        pipe.step(batch)
        if RANK == 1:
            raise ValueError("a bug in the loop")


if __name__ == "__main__":
    torch.save(globals()[sys.argv.pop(1)](), f"rank-{RANK}.pt")
