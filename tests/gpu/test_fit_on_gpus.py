"""`heturun.fit` and `heturun.Pipeline` on two simulated GPUs, against a plain PyTorch loop on the CPU."""

import os

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import default_collate

import heturun
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.model_families import FAMILIES

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
STEPS = 3
SAMPLES = 4
PRELOAD = ("pipeline.api.fit", "tests.helpers.model_families", "transformers.modeling_utils")


def build(name):
    """Return a model without dropout, its optimiser, and the samples of one batch."""
    torch.manual_seed(0)
    model = FAMILIES[name].model().train()
    batch = FAMILIES[name].batch(SAMPLES, True)
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
        elif isinstance(getattr(module, "dropout", None), float):
            module.dropout = 0.0
    rows = [{key: column[index] for key, column in batch.items()} for index in range(SAMPLES)]
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), rows


def train_rank(name, own_loop, pipeline, directory):
    os.chdir(directory)
    model, optimizer, rows = build(name)
    if not own_loop:  # data that is on a GPU already
        rows = [{key: value.to(f"cuda:{os.environ['RANK']}") for key, value in row.items()} for row in rows]
    options = {
        "placement": "2x1",
        "device": "cuda",
        "tf32": "off",
        "batch_size": SAMPLES,
        "microbatches": 2,
        "pipeline": pipeline,
        "argv": [],
    }
    if own_loop:
        with heturun.Pipeline(model, optimizer, **options) as pipe:
            for _ in range(STEPS):
                for batch in pipe.batches(rows):
                    pipe.step(batch)
            pipe.export("trained.safetensors")
    else:
        result = heturun.fit(model, rows, val=rows, optimizer=optimizer, epochs=STEPS, **options)
        result.export("trained.safetensors")
        prompt = {"input_ids": torch.tensor([[5, 6, 7]]), "max_new_tokens": 3}
        tokens = result.generate(**prompt)
        assert not result.is_main or torch.equal(tokens, result.model.generate(**prompt))
    return bool(simulated_gpu.counters.pcie)


@thorough
@pytest.mark.parametrize(
    ("name", "own_loop", "pipeline"),
    [("gpt2", False, "1f1b"), ("gpt2", False, "zb-v"), ("t5", False, None), ("llama", True, None)],
)
def test_a_cut_model_trains_on_gpus_as_it_does_whole_on_the_cpu(tmp_path, name, own_loop, pipeline):
    assert (
        simulated_gpu.run_ranks(2, train_rank, name, own_loop, pipeline, tmp_path, timeout_s=240, preload=PRELOAD)
        == [True] * 2
    )
    model, optimizer, rows = build(name)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(**default_collate(rows)).loss.backward()
        optimizer.step()
    torch.testing.assert_close(load_file(tmp_path / "trained.safetensors"), model.state_dict(), rtol=1e-4, atol=2e-5)
