"""On a GPU, compressors take many parameters at a time, and give the CPU's payloads, results and residuals."""

from types import SimpleNamespace

import pytest
import torch

from pipeline.errors import UserError
from pipeline.sync.compression import make_compressor, per_parameter
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec
from pipeline.sync.compression.int8 import Int8
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets
from pipeline.sync.protocol import Part
from tests import simulated_gpu

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
GPU = torch.device("cuda", 0)
JOINED = ("none", "fp16", "bf16", "int8", "int8-unbiased", "2bit", "sign")
LENGTHS = (512, 256, 7, 300, 1, 40_001, 64, 33_024, 1000, 2)


class Halved(Int8):
    """A plug-in that extends a compressor."""

    def decode(self, payload, like):
        return super().decode(payload, like) / 2


def layout():
    """Return parameters that start at multiples of 16, and the length of their vector."""
    parts = []
    start = 0
    for number, length in enumerate(LENGTHS):
        parts.append(Part(f"p{number}", torch.Size((length,)), start))
        start += length + -length % 16
    return parts, start


def gradient(step):
    parts, size = layout()
    generator = torch.Generator().manual_seed(step)
    x = torch.zeros(size)
    for number, part in enumerate(parts):
        values = torch.randn(part.shape, generator=generator)
        x[part.start : part.start + len(values)] = values * 10.0 ** (number % 4 - 2)
    return x


def three_steps(compressor, parts, device):
    """Return the number of calls per vector, and all that three steps send, decode and store."""
    codec = ErrorFeedbackCodec(compressor, gradient(0).to(device), parts, error=gradient(9).to(device), seed=5)
    found = []
    for step in range(3):
        payload = codec.encode(gradient(step).to(device))
        received = tuple(tensor.cpu() for tensor in payload)
        total = codec.add(received, gradient(7).to(device), weight=0.5)
        residual = codec.error()
        found.append((received, total.cpu(), None if residual is None else residual.cpu()))
    return len(codec.parts), found


def compare_with_the_cpu():
    parameters, _ = layout()
    compressors = {name: make_compressor(name, SimpleNamespace()) for name in JOINED} | {"plug-in": Halved()}
    calls = {}
    for name, compressor in compressors.items():
        calls[name] = []
        for parts, most in ((parameters, 1 << 25), (parameters, 35_000), (buckets(parameters, least=600), 1 << 25)):
            per_parameter.MAX_JOINED = most
            _, expected = three_steps(compressor, parts, "cpu")
            count, found = three_steps(compressor, parts, GPU)
            tolerance = 1e-6 if name == "sign" else 0  # a CPU sums the magnitudes in another order
            torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance, msg=f"{name}: {{}}".format)
            calls[name].append(count)

    diverged = gradient(0)
    diverged[parameters[3].start] = float("nan")
    with pytest.raises(UserError, match="1 of 300 elements of p3's gradient"):
        PerParameterCodec(Int8(), diverged.to(GPU), parameters).encode(diverged.to(GPU))
    return calls


def test_joined_parameters_give_the_results_of_the_cpu():
    calls = simulated_gpu.run(compare_with_the_cpu)
    assert calls.pop("plug-in") == [10, 10, 5]
    assert calls == {name: [1, 3, 1] for name in JOINED}
