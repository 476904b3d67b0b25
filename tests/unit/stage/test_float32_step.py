"""Steps of 16-bit weights in buckets: the bits of stepping and rounding one tensor at a time, in few operator calls."""

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.stage.optim import float32_step
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.float32_step import ParameterUpdate, step_in_float32
from pipeline.stage.optim.rounding import PERIOD, rounding_seed

NOISE_ORDER = torch.randperm(PERIOD, generator=torch.Generator().manual_seed(0))


def mixed_weights(dtype, rows=75):
    """Weights with odd sizes, several slices, no dimension, another memory format, and one that views another."""
    generator = torch.Generator().manual_seed(0)
    shapes = [(7,), (rows, 71), (), (4, 3, 2, 2), (5, 9)]
    tensors = [torch.randn(shape, generator=generator).to(dtype) for shape in shapes]
    tensors[3] = tensors[3].contiguous(memory_format=torch.channels_last)
    tensors.append(tensors[-1].T)
    return [nn.Parameter(tensor) for tensor in tensors]


def optimiser_of(name, weights):
    groups = [{"params": weights[::2]}, {"params": weights[1::2], "weight_decay": 0.0}]
    optimizer = make_optimizer(name, learning_rate=0.01, weight_decay=0.1)(groups)
    optimizer.step()  # without gradients, as a stage does; Muon makes its state here
    return optimizer


def updates_of(optimizer, weights, step):
    generator = torch.Generator().manual_seed(step)
    updates = []
    for index, weight in enumerate(weights):
        gradient = torch.randn(weight.shape, generator=generator).to(weight.dtype)
        if (index, step) != (0, 1):  # so that the step counts differ
            updates.append(ParameterUpdate(optimizer.param_groups[index % 2], str(index), weight, gradient))
    return updates


def rounded_to_bfloat16(value, seed):
    positions = (seed % PERIOD + torch.arange(value.numel())) % PERIOD
    noise = (NOISE_ORDER[positions] * 2**16 // PERIOD).int().view(value.shape)
    return ((value.view(torch.int32) + noise) >> 16).short().view(torch.bfloat16)


@torch.no_grad()
def test_adamw_has_the_bits_of_torchs_step_in_float32_with_each_tensor_rounded():
    weights = mixed_weights(torch.bfloat16, rows=4000)
    expected = mixed_weights(torch.bfloat16, rows=4000)
    optimizer = optimiser_of("adamw", weights)
    wide = [torch.zeros(weight.shape) for weight in weights]
    groups = [{"params": wide[::2], "weight_decay": 0.1}, {"params": wide[1::2], "weight_decay": 0.0}]
    plain = torch.optim.AdamW(groups, lr=0.01, eps=1e-7, fused=True)
    for step in range(3):
        updates = updates_of(optimizer, weights, step)
        step_in_float32(optimizer, updates, step)
        for _, name, _, gradient in updates:
            narrow = expected[int(name)]
            weight = wide[int(name)].copy_(narrow)
            weight.grad = gradient.float()
            plain.step()
            plain.zero_grad()
            narrow.copy_(rounded_to_bfloat16(weight, rounding_seed(f"{name}.weight", step)))
            for key in ("exp_avg", "exp_avg_sq"):
                moment = plain.state[weight][key]
                moment.copy_(rounded_to_bfloat16(moment, rounding_seed(f"{name}.{key}", step)))
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_weights_and_state_do_not_depend_on_the_buckets(name, dtype, monkeypatch):
    monkeypatch.setattr(float32_step, "CPU_SLICE", 1024)

    def trained(slices_per_bucket):
        monkeypatch.setattr(float32_step, "SLICES_PER_BUCKET", slices_per_bucket)
        weights = mixed_weights(dtype)
        optimizer = optimiser_of(name, weights)
        for step in range(3):
            step_in_float32(optimizer, updates_of(optimizer, weights, step), step)
        return [(weight, optimizer.state[weight]) for weight in weights]

    one_by_one = trained(0)
    torch.testing.assert_close(trained(4), one_by_one, rtol=0, atol=0)
    torch.testing.assert_close(trained(100), one_by_one, rtol=0, atol=0)


class ComputingCalls(TorchDispatchMode):
    """Counts the operator calls other than views and allocations."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function.namespace == "aten" and not function.is_view and function is not torch.ops.aten.empty.memory_format:
            self.count += 1
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize(("sizes", "most"), [([64] * 200, 9), ([8 * float32_step.CPU_SLICE], 16)])
def test_a_bucket_takes_a_few_operator_calls_however_many_slices_it_has(sizes, most):
    weights = [nn.Parameter(torch.ones(size, dtype=torch.bfloat16)) for size in sizes]
    optimizer = optimiser_of("adamw", weights)
    updates = updates_of(optimizer, weights, 0)
    step_in_float32(optimizer, updates, 0)  # makes the state
    with ComputingCalls() as calls:
        step_in_float32(optimizer, updates, 1)
    assert 0 < calls.count <= most
