"""A tiny Llama and its data, trained by a plain loop or by workers that are threads."""

from unittest import mock

import torch
import transformers

from pipeline.frontend.options import resolve_options
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

VOCABULARY = 67
IDS = torch.randint(3, VOCABULARY, (8, 10), generator=torch.Generator().manual_seed(1))
BATCH = {"input_ids": IDS, "labels": IDS}


def llama(**more):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(**{"vocab_size": VOCABULARY, "initializer_range": 0.1, **sizes, **more})
    return transformers.LlamaForCausalLM(config)


def plain_training(model, optimizer, steps, batch=BATCH, loss=lambda model, batch: model(**batch).loss):
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model.train(), batch).backward()
        optimizer.step()
    return model


def train_threads(model, data, *, stages=1, pipelines=1, val=None, loss=None, processing_class=None, **options):
    """Return each pipeline's weights after training."""
    settings = resolve_options(options).settings
    weights = [{} for _ in range(pipelines)]

    def collect(worker):
        state = worker.stage.state.model_state().items()
        weights[worker.world.pipeline].update({name.removeprefix("model."): each.clone() for name, each in state})

    with mock.patch("pipeline.train.run.write_trace", collect):
        task = task_for_threads(model, data, settings, val=val, loss=loss, processing_class=processing_class)
        train_in_threads(settings, task, stages=stages, pipelines=pipelines)
    return weights
