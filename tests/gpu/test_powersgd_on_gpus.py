"""PowerSGD's batched products on the simulated GPU, beside a replica on a CPU, which takes one matrix at a time."""

import pytest
import torch

from pipeline.core.peers import Group
from pipeline.sync.compression.low_rank import LowRank
from pipeline.sync.gradient.powersgd import PowerSgd
from pipeline.sync.protocol import Part
from tests import simulated_gpu
from tests.conftest import thorough

SHAPES = [(12, 3, 3), (12,), (20, 7), (12, 9), (2, 2)] * 4 + [(33, 10), (8, 11), (8, 11)]  # batches of 1, 2 and more


def three_steps(devices):
    """Return what each replica has used in each step, and its state at the end."""
    parts = []
    size = 0
    for number, shape in enumerate(map(torch.Size, SHAPES)):
        parts.append(Part(f"p{number}", shape, size))
        size += shape.numel()
    syncs = [PowerSgd(LowRank(3)) for _ in devices]
    for sync in syncs:
        sync.begin(torch.zeros(size), parts)

    used = [[] for _ in devices]
    for step in range(3):
        gradients = torch.randn(2, size, dtype=torch.float64, generator=torch.Generator().manual_seed(step))
        if step == 0:
            gradients[:, : parts[1].start] = 0  # its Q is refilled, and not those of its batch
        rounds = [syncs[n].combine(gradients[n].to(devices[n]), step, Group(step, (0, 1))) for n in range(2)]
        p = sum(next(each).x.cpu() for each in rounds) / 2
        q = sum(each.send(p.to(device)).x.cpu() for each, device in zip(rounds, devices, strict=True)) / 2
        for each, device, results in zip(rounds, devices, used, strict=True):
            with pytest.raises(StopIteration) as end:
                each.send(q.to(device))
            results.append(end.value.value.cpu())
    return used, [{name: tensor.cpu() for name, tensor in sync.state().items()} for sync in syncs]


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("simulated_gpu")
def test_a_gpu_and_a_cpu_get_the_same_bits_and_the_values_of_two_cpus():
    used, states = simulated_gpu.run(three_steps, ("cuda", "cpu"))
    torch.testing.assert_close(used[0], used[1], rtol=0, atol=0)
    torch.testing.assert_close((used, states), three_steps(("cpu", "cpu")), rtol=0, atol=1e-10)
