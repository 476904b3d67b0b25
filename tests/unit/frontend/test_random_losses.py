"""Whatever start-up calls proven gives the whole batch's gradient, for losses composed from its tables."""

from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from pipeline.frontend.loss.mean import Mean, MeanTest, Sampled
from pipeline.frontend.loss.structure import ROWS_IN
from pipeline.models.replay.trial import ON_CPU
from tests.conftest import search
from tests.helpers.random_losses import STEPS, TERMS, WIDTH, Choices, make_batch, random_loss

BATCH = 12
SPLITS = [(12, 2), (12, 4), (12, 12), (7, 3), (5, 5)]  # samples and parts; the last two batches are short


def gradient(value, model):
    found = torch.autograd.grad(value, list(model.parameters()), allow_unused=True, materialize_grads=True)
    return torch.cat([each.flatten() for each in found])


def loss_in_parts(loss, batch, count, found):
    """Return the loss as the finding says to compute it from `count` parts."""
    size = len(batch["x"])
    count = min(count, size // found.coupling.fewest_samples)
    parts = [({key: batch[key][rows] for key in batch}, len(rows)) for rows in torch.arange(size).tensor_split(count)]
    if found.coupling.is_per_batch and not found.counts.are_proportional(parts):
        return loss(batch)
    if found.mean is Mean.SUM:
        return sum(loss(part) for part, _ in parts)
    weights = [samples if found.weighting is None else found.weighting(part) for part, samples in parts]
    return sum(loss(part) * weight for (part, _), weight in zip(parts, weights, strict=True) if weight) / sum(weights)


def check(seed):
    """Return whether the seed's loss is split, after checking that this is right."""
    function, description = random_loss(seed)
    torch.manual_seed(seed)
    model = nn.Linear(5, WIDTH).double()

    def loss(batch, model=model):
        return function(model(batch["x"]), batch | {"weight": model.weight.T})

    test = MeanTest(model, lambda model, batch: loss(batch, model), ON_CPU)
    test.real_sizes = (BATCH, BATCH // 4)
    found = test.find(lambda: Sampled.of_rows(make_batch(6, seed, is_ordinary=True)))
    if found.coupling.reason and not found.coupling.is_per_batch:
        return False
    for number, (size, count) in enumerate(SPLITS):
        batch = make_batch(size, seed + number)
        whole = loss(batch)
        if whole.isfinite():
            in_parts = gradient(loss_in_parts(loss, batch, count, found), model)
            message = f"seed {seed}, {description}: {size} samples in {count} parts, as {found}"
            torch.testing.assert_close(in_parts, gradient(whole, model), rtol=1e-5, atol=1e-7, msg=message)
    return True


def test_proven_losses_give_the_whole_batchs_gradient():
    assert sum(map(check, range(len(STEPS)))) > len(STEPS) / 5


@search
@pytest.mark.parametrize("first", range(100, 10_100, 500))
def test_many_proven_losses_give_the_whole_batchs_gradient(first):
    assert sum(map(check, range(first, first + 500))) > 100


def test_the_random_losses_use_every_operator_of_the_tables():
    used = set()

    class Noting(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            used.add(func.overloadpacket.__name__.removesuffix("_"))
            return func(*args, **(kwargs or {}))

    batch = make_batch(4, 0)
    for step in (*STEPS.values(), *TERMS.values()):
        for seed in range(60):
            with suppress(KeyError, RuntimeError), Noting():
                step(batch["y"], Choices(seed, batch))
    on_gpus = {f"_scaled_dot_product_{kernel}_attention" for kernel in ("flash", "efficient", "cudnn")}
    internal = {"alias", "_reshape_alias", "lift_fresh_copy", "_fused_rms_norm", "cross_entropy"}
    assert {name for name in ROWS_IN if " " not in name} - used - on_gpus - internal == set()
