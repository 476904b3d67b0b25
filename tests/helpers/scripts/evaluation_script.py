"""Metrics and predictions for the tagger of own_loop.py, and a plain loop that computes the same.

As a script, `python evaluation_script.py SCENARIO [flags]` runs one of the functions below on every rank of a job, and
writes what it returns to rank-N.pt.
"""

import os
import signal
import sys

import numpy as np
import torch

import heturun
from tests.helpers.scripts.own_loop import (
    IGNORED,
    RANK,
    ROWS,
    count_tokens,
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
    real = found.label_ids != IGNORED
    rows = np.arange(1, len(labels) + 1)[:, None]
    checksum = (rows * (predictions + labels))[real].sum()
    return {"accuracy": (predictions == labels)[real].mean(), "checksum": checksum, "samples": len(labels)}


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
    model = make_model()
    seen = {}
    optimizer, scheduler = make_optimizer(model)
    options = {"compute_metrics": scores, "preprocess_logits_for_metrics": best_class}
    pipe = make_pipeline(model, optimizer, clip_grad_norm=0.5, **options)
    for batch in pipe.batches(ROWS):
        pipe.step(batch)
        scheduler.step()
        if pipe.steps == 1:
            seen["first"] = batch
            seen["norm"] = pipe.grad_norm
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


class Recorder:
    """A callback that notes its events, and stops the run at one of them."""

    def __init__(self, event=None, step=None):
        self.events = []
        self._stop = (event, step)

    def note(self, event, state, control, value):
        self.events.append((event, state.global_step, value))
        if event == self._stop[0] and state.global_step >= self._stop[1]:
            control.should_training_stop = True

    def on_log(self, args, state, control, logs, **kwargs):
        self.note("log", state, control, logs)

    def on_evaluate(self, args, state, control, metrics):
        self.note("evaluate", state, control, metrics)

    def on_save(self, args, state, control, checkpoint):
        self.note("save", state, control, checkpoint)

    def steps(self, event):
        return [step for name, step, _ in self.events if name == event]

    def state_dict(self):
        return {"events": self.events}

    def load_state_dict(self, state):
        self.events = state["events"]


def collate(rows):
    """Pad rows; those that are lists have no labels."""
    return without_labels(list(map(torch.tensor, rows))) if isinstance(rows[0], list) else pad(rows)


def fit(model=None, *, val=HELD_OUT, **options):
    usual = {"compute_metrics": scores, "preprocess_logits_for_metrics": best_class, "learning_rate": 0.01}
    model = model or make_model()
    return heturun.fit(model, ROWS, val=val, loss=token_loss, count=count_tokens, collate=collate, **usual | options)


def summary(result, recorder):
    result.export("model.safetensors")
    fields = ("steps", "metrics", "predictions", "best_global_step")
    return {name: getattr(result, name) for name in fields} | {"events": recorder.events}


def best():
    """The loss falls, but is to rise, so the first validation is the best. $DIES: the rank that dies in the second."""
    recorder = Recorder()

    def preprocess(logits, labels):
        if os.environ.get("DIES") == str(RANK) and recorder.steps("evaluate"):
            os.kill(os.getpid(), signal.SIGKILL)
        return best_class(logits, labels)

    result = fit(
        val={"held": HELD_OUT, "other": OTHER},
        test=[row.tolist() for row in HELD_OUT],
        preprocess_logits_for_metrics=preprocess,
        callbacks=[recorder],
        epochs=4,
        eval_steps=2,
        checkpoint="checkpoints",
        keep=1,
        metric_for_best_model="held_loss",
        greater_is_better=True,
        load_best_model_at_end=True,
        early_stopping_patience=2,
    )
    return summary(result, recorder)


def stopped():
    """The logging rank alone asks to stop, in a run that would take very long."""
    recorder = Recorder("log", 3)
    result = fit(test=HELD_OUT, callbacks=[recorder], max_steps=100_000, eval_steps=50_000, disp_batches=3)
    return summary(result, recorder)


def best_in_memory():
    """As in `best`, the first validation is the best, but there are no checkpoints."""
    result = fit(test=HELD_OUT, epochs=2, eval_steps=2, greater_is_better=True, load_best_model_at_end=True)
    return summary(result, Recorder())


def best_adapter():
    """LoRA on a tied model that init= fills. The first validation is the best; its results are to come back."""
    from peft import LoraConfig, get_peft_model
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    config = GPT2Config(vocab_size=23, n_embd=8, n_layer=2, n_head=2, n_positions=4, bos_token_id=0, eos_token_id=0)
    GPT2LMHeadModel(config).save_pretrained(base := f"base-{RANK}")
    with torch.device("meta"):
        model = get_peft_model(GPT2LMHeadModel(config), LoraConfig(r=2, fan_in_fan_out=True, task_type="CAUSAL_LM"))
    rows = {"input_ids": TOKENS, "labels": TOKENS}
    recorder = Recorder()
    options = {"max_steps": 3, "eval_steps": 1, "learning_rate": 0.05, "batch_size": 4, "callbacks": [recorder]}
    options |= {"compute_metrics": lambda found: {"score": -len(recorder.steps("evaluate"))}, "init": base}
    result = heturun.fit(
        model, rows, val=rows, test=rows, metric_for_best_model="score", load_best_model_at_end=True, **options
    )
    logits = result.model(TOKENS).logits.detach() if result.is_main else None
    return {"losses": result.val_losses, "metrics": result.metrics, "found": result.predictions, "logits": logits}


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
