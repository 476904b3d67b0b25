"""Batches with lists, numbers and objects train as in a plain loop, in `fit` and `Pipeline` and across stages."""

import copy
from dataclasses import dataclass

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.models.layered import build_blocks
from pipeline.models.profiler import conditions_of
from pipeline.models.replay.blocks import fused
from tests.conftest import thorough
from tests.helpers.model_families import FAMILIES
from tests.unit.models.test_cut import in_stages

SAMPLES = 6
OPTIONS = {"batch_size": SAMPLES, "microbatches": 2, "device": "cpu", "argv": []}


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def layers():
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 4))


def detection():
    """Returns a model, its samples, `collate` and the loss, like the other tasks."""

    def collate(rows):
        targets = [{"boxes": boxes, "scale": len(boxes), "kind": "ab"[len(boxes) % 2]} for _, boxes in rows]
        extra = [boxes if len(boxes) == 3 else None for _, boxes in rows]
        return {"a": targets, "extra": extra, "x": torch.stack([x for x, _ in rows])}

    def loss(model, batch):
        assert type(batch["a"]) is list
        total = 0.0
        for box, target, extra in zip(model(batch["x"]), batch["a"], batch["extra"], strict=True):
            total = total + (box - target["boxes"]).square().mean() * target["scale"] * (1 + (target["kind"] == "a"))
            total = total if extra is None else total + (box * extra).mean()
        return total / len(batch["a"])

    return layers(), [(torch.randn(6), torch.randn(1 + n % 3, 4)) for n in range(SAMPLES)], collate, loss


@dataclass
class Graphs:
    x: torch.Tensor
    edges: torch.Tensor
    y: torch.Tensor


class Convolution(nn.Linear):
    def forward(self, x, graphs):
        return x.index_add(0, graphs.edges[1], super().forward(x + graphs.x)[graphs.edges[0]]).tanh()


class GraphNetwork(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(Convolution(6, 6) for _ in range(3))

    def forward(self, graphs):
        x = graphs.x
        for layer in self.layers:
            x = layer(x, graphs)
        return x


def graphs():
    def collate(rows):
        x, edges, y = zip(*rows, strict=True)
        return Graphs(torch.cat(x), torch.cat([each + 5 * n for n, each in enumerate(edges)], 1), torch.cat(y))

    rows = [(torch.randn(5, 6), torch.randint(5, (2, 4 + n)), torch.randint(6, (5,))) for n in range(SAMPLES)]
    return GraphNetwork(), rows, collate, lambda model, batch: F.cross_entropy(model(batch), batch.y)


def packed_texts():
    from transformers import BatchEncoding, DataCollatorWithFlattening

    flatten = DataCollatorWithFlattening(return_flash_attn_kwargs=True)
    rows = [{"input_ids": torch.randint(3, 50, (3 + n,)).tolist()} for n in range(SAMPLES)]
    model = FAMILIES["llama"].model()
    model.config.use_cache = False  # with a cache, the packing is ignored
    for layer in model.model.layers:
        layer.self_attn.attention_dropout = 0.0
    return model, rows, lambda rows: BatchEncoding(flatten(rows)), None


def totals():
    def collate(rows):
        x, weights = map(torch.stack, zip(*rows, strict=True))
        return {"x": x, "weights": weights, "total": float(weights.sum())}

    def loss(model, batch):
        return (model(batch["x"]).square().sum(1) * batch["weights"]).sum() / batch["total"]

    return layers(), [(torch.randn(6), torch.rand(())) for _ in range(SAMPLES)], collate, loss


def plain_loss(model, batch, loss):
    return model(**batch).loss if loss is None else loss(model, batch)


def plain_weights(model, batches, loss):
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in batches:
        optimizer.zero_grad()
        plain_loss(model, batch, loss).backward()
        optimizer.step()
    return model.state_dict()


@thorough(except_cases=["detection-True-options1", "graphs-False-options2", "packed_texts-True-*", "totals-*"])
@pytest.mark.parametrize(
    ("task", "own_loop", "options"),
    [
        *((task, own_loop, {}) for task in (detection, graphs, packed_texts) for own_loop in (False, True)),
        (totals, True, {}),
        (graphs, False, {"pipeline": "interleaved"}),
        (detection, True, {"pipeline": "interleaved"}),
        *(
            pytest.param(detection, own_loop, {"workers": 1}, marks=pytest.mark.integration)
            for own_loop in (False, True)
        ),
    ],
)
def test_training_equals_a_plain_loop(task, own_loop, options):
    torch.manual_seed(0)
    model, rows, collate, loss = task()
    expected = plain_weights(model, [collate(rows)] * 2, loss)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if own_loop:
        with heturun.Pipeline(model, optimizer, loss=loss, collate=collate, **OPTIONS, **options) as pipe:
            for _ in range(2):
                for batch in pipe.batches(rows):
                    assert type(batch) is type(collate(rows))
                    pipe.step(batch)
    else:
        heturun.fit(
            model, rows, val=rows, loss=loss, collate=collate, optimizer=optimizer, epochs=2, **OPTIONS, **options
        )
    torch.testing.assert_close(model.state_dict(), expected, atol=2e-6, rtol=1e-5)


@pytest.mark.parametrize("task", [detection, graphs, packed_texts])
def test_every_stage_gets_what_it_reads_of_a_batch_unlike_the_example(task):
    torch.manual_seed(0)
    model, rows, collate, loss = task()
    reference = copy.deepcopy(model)
    layered = heturun.cut(model, collate(rows[:2]), loss=loss)
    blocks = build_blocks(layered, 0, len(layered.blocks), 0)
    assert len(blocks) >= 3
    for batch in map(collate, (rows[3:4], rows)):
        found, _ = in_stages([fused([block]) for block in blocks], layered.recipe.batches.flatten(batch))
        torch.testing.assert_close(found, plain_loss(reference, batch, loss))


def test_an_input_that_only_the_first_stage_reads_is_not_sent_however_long_the_lists_are():
    model, rows, collate, loss = detection()
    layered = heturun.cut(model, collate(rows[:2]), loss=loss)
    outputs = fused(build_blocks(layered, 0, 1, 0))(layered.recipe.batches.flatten(collate(rows)))
    assert (SAMPLES, 6) not in [each.shape for each in outputs]


def test_a_profile_names_the_shapes_of_the_example_whatever_batch_is_measured():
    model, rows, collate, loss = graphs()
    layered = heturun.cut(model, collate(rows[:2]), loss=loss)
    assert conditions_of(layered, batch=3, device="cpu").inputs == "9 6 "


@pytest.mark.parametrize("own_loss", [False, True])
def test_a_first_batch_of_ones_own_may_have_nothing_to_count(own_loss):
    def loss(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    torch.manual_seed(0)
    model = layers()
    x = torch.randn(4, 6)
    batches = [(x, torch.tensor(labels)) for labels in ([-100] * 4, [-100, -100, 1, 2], [0, 1, 2, 3])]
    expected = plain_weights(model, batches, loss)
    given = {"loss": loss, "count": lambda batch: (batch[1] >= 0).sum()} if own_loss else {}
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), **OPTIONS, **given) as pipe:
        for batch in batches:
            pipe.step(batch)
    torch.testing.assert_close(model.state_dict(), expected)
