"""Metrics and predictions for the tagger of own_loop.py, and a plain loop that computes the same.

As a script, `python evaluation_script.py SCENARIO [flags]` runs one of the functions below on every rank of a job, and
writes what it returns to rank-N.pt.
"""

from __future__ import annotations

import sys

import numpy as np
import torch

import heturun
from tests.helpers.own_loop import (
    IGNORED,
    RANK,
    ROWS,
    make_model,
    make_optimizer,
    make_pipeline,
    make_rows,
    pad,
    refusal,
    token_loss,
)

HELD_OUT, OTHER = make_rows(13, seed=2), make_rows(1, seed=3)  # one sample leaves a pipeline without any


def without_labels(rows):
    return {"tokens": pad(rows)["tokens"]}


def best_class(logits, labels):
    return logits.argmax(-1)


def scores(found):
    """Return the accuracy, and a checksum that depends on the order and the number of the samples."""
    predictions, labels = found
    real, rows = found.label_ids != IGNORED, np.arange(1, len(labels) + 1)[:, None]
    return {"accuracy": (predictions == labels)[real].mean(), "checksum": (rows * (predictions + labels))[real].sum()}


@torch.no_grad()
def plain_metrics(model, rows, prefix):
    batch = pad(rows)
    found = heturun.EvalPrediction(model(batch["tokens"]).argmax(-1).numpy(), batch["labels"].numpy())
    values = {"loss": token_loss(model, batch).item(), **scores(found)}
    return {prefix + name: value for name, value in values.items()}


@torch.no_grad()
def assert_predicts(predictions, model, rows):
    assert len(predictions) == len(rows)
    for found, row in zip(predictions, rows, strict=True):
        assert found[: len(row)].tolist() == model(row).argmax(-1).tolist()


def own_loop():
    """Evaluate, predict and save after two steps of a pass; then finish the pass twice, once from that checkpoint."""
    model, seen = make_model(), {}
    optimizer, scheduler = make_optimizer(model)
    options = {"compute_metrics": scores, "preprocess_logits_for_metrics": best_class}
    pipe = make_pipeline(model, optimizer, clip_grad_norm=0.5, **options)
    for batch in pipe.batches(ROWS):
        pipe.step(batch)
        scheduler.step()
        if pipe.steps == 1:
            seen["first"], seen["norm"] = batch, pipe.grad_norm
        if pipe.steps == 2:
            pipe.evaluate({"held": HELD_OUT, "other": OTHER})
            seen["metrics"] = pipe.metrics
            seen["predictions"] = tuple(pipe.predict(HELD_OUT, collate=without_labels))
            seen["forward"] = tuple(pipe.forward(pad(HELD_OUT))) if pipe.pipeline else None
            pipe.save("checkpoints", scheduler=scheduler)
            pipe.export("model.safetensors")
    seen["end"] = pipe.steps, pipe.evaluate(HELD_OUT)
    pipe.load("checkpoints", scheduler=scheduler)
    for batch in pipe.batches(ROWS):
        pipe.step(batch)
        scheduler.step()
    seen["again"] = pipe.steps, pipe.evaluate(HELD_OUT)
    return seen


def make_t5():
    from transformers import T5Config, T5ForConditionalGeneration

    torch.manual_seed(0)
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2, "vocab_size": 23}
    return T5ForConditionalGeneration(T5Config(**sizes, decoder_start_token_id=0, output_hidden_states=True))


TOKENS = torch.arange(20).view(5, 4)
T5_INPUTS = {"input_ids": TOKENS, "decoder_input_ids": TOKENS[:, :3].flip(0)}


def early_outputs():
    """Predict without ever seeing a label, with a model that returns the results of its first layers too."""
    model = make_t5()
    pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters()), batch_size=4, microbatches=2)
    chosen = pipe.forward(T5_INPUTS, function=lambda model, batch: model(**batch))
    found = pipe.predict(T5_INPUTS)
    return {"found": tuple(found), "chosen": chosen.logits, "step": refusal(lambda: pipe.step(T5_INPUTS))}


if __name__ == "__main__":
    torch.save(globals()[sys.argv.pop(1)](), f"rank-{RANK}.pt")
