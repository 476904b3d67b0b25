"""Every compressor against its definition: payload size, bias, compression error and extreme inputs."""

from math import ceil, sqrt

import pytest
import torch
from torch import Size, Tensor

from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.error_feedback import Ef21Feedback, ErrorFeedback
from pipeline.sync.compression.ops.bit_packing import fields, pack, packed_bytes, unpack
from pipeline.sync.compression.ops.chunking import PIECE, l1_norm, pieces
from pipeline.sync.compression.ops.dispatch import numba_kernels_for
from pipeline.sync.compression.ops.rng import take
from pipeline.sync.compression.per_parameter import PerParameterCodec, buckets
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.compression.qsgd import Qsgd
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.protocol import Part

NAMES = (*COMPRESSORS, "qsgd:2", "qsgd:3", "qsgd:12", "qsgd:17", "top-k:0.3", "random-k:0.3")
LONG = PIECE + 1003  # elements: more than one chunk


def named(name: str) -> Compressor:
    return make_compressor(name, Settings())


def vector(size: int, seed: int = 0) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def round_trip(compressor: Compressor, x: Tensor, seed: int = 0) -> tuple[Payload, Tensor]:
    payload, _ = compressor.encode(x, compressor.init(x, seed))
    return payload, compressor.decode(payload, x)


def nbytes(payload: Payload) -> int:
    return sum(tensor.nbytes for tensor in payload)


def repeated_round_trips(compressor: Compressor, x: Tensor, times: int) -> Tensor:
    """Return repeated draws of C(x) as (times, n) float64, carrying the compressor's state between them."""
    memory = compressor.init(x, 7)
    found = []
    for _ in range(times):
        payload, memory = compressor.encode(x, memory)
        found.append(compressor.decode(payload, x).double())
    return torch.stack(found)


# --- payload sizes


@pytest.mark.parametrize("size", [1, 255, 257, 1000, 1001, LONG])
@pytest.mark.parametrize(
    ("name", "expected"),
    {
        "none": lambda n: 4 * n,
        "fp16": lambda n: 2 * n,
        "bf16": lambda n: 2 * n,
        "int8": lambda n: n + 4 * ceil(n / 256),
        "int8-unbiased": lambda n: n + 4 * ceil(n / 256),
        "top-k": lambda n: 8 * max(1, round(n / 100)),
        "random-k": lambda n: 8 + 4 * max(1, round(n / 100)),
        "qsgd": lambda n: 4 + n,
        "qsgd:2": lambda n: 4 + ceil(n / 4),
        "qsgd:4": lambda n: 4 + ceil(n / 2),
        "qsgd:16": lambda n: 4 + 2 * n,
        "qsgd:17": lambda n: 4 + 2 * n + ceil(n / 8),
        "natural": lambda n: n + ceil(n / 8),
        "terngrad": lambda n: 4 + ceil(n / 4),
        "2bit": lambda n: 4 * ceil(n / 16),
        "ternary": lambda n: 4 * ceil(n / 16) + 4,
        "sign": lambda n: 4 + ceil(n / 8),
        "onebit": lambda n: 8 + ceil(n / 8),
    }.items(),
)
def test_payload_has_the_theoretical_size(name: str, expected: object, size: int) -> None:
    assert callable(expected)
    assert nbytes(round_trip(named(name), vector(size))[0]) == expected(size)


def resnet20() -> tuple[Part, ...]:
    """Return the unpadded parameter layout of CIFAR's ResNet-20 with convolutional shortcuts."""
    shapes: list[tuple[int, ...]] = [(16, 3, 3, 3), (16,), (16,)]
    for width, before in ((16, 16), (32, 16), (64, 32)):
        for block in range(3):
            wide = before if block == 0 else width
            shapes += [(width, wide, 3, 3), (width,), (width,), (width, width, 3, 3), (width,), (width,)]
            shapes += [(width, wide, 1, 1), (width,), (width,)] if wide != width else []
    parts = []
    start = 0
    for number, shape in enumerate([*shapes, (10, 64), (10,)]):
        parts.append(Part(str(number), Size(shape), start))
        start += Size(shape).numel()
    return tuple(parts)


def test_resnet20_under_sign_sends_34320_bytes() -> None:
    """As in ChocoSGD: one bit for each of 272,474 elements and one scale for each of 65 parameters."""
    parts = resnet20()
    x = vector(parts[-1].start + 10)
    assert (len(x), len(parts)) == (272_474, 65)
    assert nbytes(PerParameterCodec(named("sign"), x, parts).encode(x)) == 34_320


def test_low_rank_sends_factors_only_if_they_are_smaller() -> None:
    payload, _ = round_trip_of_matrix("low-rank:2", vector(600).view(20, 30))
    assert [tensor.shape for tensor in payload] == [(20, 2), (30, 2)]
    payload, decoded = round_trip_of_matrix("low-rank:13", vector(600).view(20, 30))
    assert nbytes(payload) == 2400 and torch.equal(decoded, vector(600)), "it would not become smaller"


def round_trip_of_matrix(name: str, m: Tensor) -> tuple[Payload, Tensor]:
    compressor = named(name)
    payload, _ = compressor.encode(m.flatten(), compressor.init(m, 3))
    return payload, compressor.decode(payload, m.flatten())


# --- decoded values


@pytest.mark.parametrize("size", [0, 1, 9, 1001, LONG])
@pytest.mark.parametrize("name", NAMES)
def test_input_is_neither_modified_nor_aliased_by_the_payload(name: str, size: int) -> None:
    x = vector(size)
    before = x.clone()
    payload, decoded = round_trip(named(name), x)
    assert torch.equal(x, before) and decoded.shape == x.shape and decoded.dtype == x.dtype
    x.zero_()
    assert torch.equal(named(name).decode(payload, x), decoded)


def test_deterministic_compressors_match_their_definitions() -> None:
    """The input spans more than one chunk."""
    x = vector(LONG)
    size = x.abs().double().mean().float()
    positive = x >= 0
    large = x.abs() >= 0.7 * size
    blocks = torch.nn.functional.pad(x, (0, -LONG % 256)).view(-1, 256)
    unit = blocks.abs().amax(1, keepdim=True) / 127
    kth = x.abs().sort(descending=True).values[round(LONG / 100) - 1]
    expected = {
        "fp16": x.half().float(),
        "bf16": x.bfloat16().float(),
        "sign": torch.where(positive, size, -size),
        "onebit": torch.where(positive, x[positive].mean(), x[~positive].mean()),
        "2bit": torch.where(x.abs() >= 0.5, x.sign() * 0.5, 0.0),
        "ternary": torch.where(large, x.sign() * x[large].abs().mean(), 0.0),
        "int8": ((blocks / unit).round() * unit).view(-1)[:LONG],
        "top-k": torch.where(x.abs() >= kth, x, 0.0),
    }
    for name, each in expected.items():
        torch.testing.assert_close(round_trip(named(name), x)[1], each, rtol=1e-5, atol=0, msg=lambda m, n=name: n + m)


@pytest.mark.parametrize("name", NAMES)
def test_zeros_decode_to_zeros(name: str) -> None:
    payload, decoded = round_trip(named(name), torch.zeros(1000))
    assert not decoded.any() and all(tensor.isfinite().all() for tensor in payload)


@pytest.mark.parametrize("largest", [1e-45, 1e-39, 1e-30, 1e19, 3e38])
@pytest.mark.parametrize("name", [name for name in NAMES if "unbiased" not in name])
def test_extreme_magnitudes_stay_finite(name: str, largest: float) -> None:
    """Their squares and sums underflow or overflow in float32."""
    x = vector(1000).clamp(-1, 1) * largest
    decoded = round_trip(named(name), x)[1]
    assert decoded.isfinite().all()
    if named(name).biased:
        assert (decoded.double() - x).norm() <= x.double().norm() * (1 + 1e-5) + 1e-36, (
            "of denormals as good as nothing"
        )


def test_indices_beyond_2_to_the_24_are_exact() -> None:
    """ChocoSGD sends indices as float32, which cannot represent odd integers above 2^24."""
    x = torch.zeros((1 << 24) + 9)
    places = [(1 << 24) + 1, (1 << 24) + 3, 5]
    x[places] = torch.tensor([3.0, -2.0, 1.0])
    for part in (3 / len(x), 0.001):
        decoded = round_trip(named(f"top-k:{part}"), x)[1]
        assert torch.equal(decoded, x)
    payload, decoded = round_trip(named("random-k:0.001"), torch.arange(len(x), dtype=torch.float64))
    found = decoded.nonzero().view(-1)
    assert len(payload[0]) - 1 <= len(found) <= len(payload[0]) and torch.equal(decoded[found].long(), found)
    assert (found % 2).double().mean() == pytest.approx(0.5, abs=0.05)


def test_top_k_is_exact_when_sampling_misses_the_largest_values() -> None:
    """The largest values are contiguous, on a background of zeros, noise or a constant."""
    n = 1 << 19
    k = round((1 << 19) / 100)
    for x in (torch.zeros(n), vector(n) / 100, torch.ones(n)):
        x[1000 : 1000 + k] = 5.0
        assert torch.equal(round_trip(named("top-k"), x)[1].nonzero().view(-1), torch.arange(1000, 1000 + k))


# --- bias and variance


def variance(name: str, x: Tensor) -> tuple[float, float]:
    """Return the papers' lower and upper bounds on E|C(x) - x|^2 / |x|^2."""
    n = x.numel()
    squared_norm = float(x.double().square().sum())
    exact = {
        "random-k-unbiased:0.1": 9.0,
        "random-k:0.1": 0.9,
        "terngrad": float(x.abs().max() * x.abs().sum()) / squared_norm - 1,
    }
    if name in exact:
        return exact[name], exact[name]
    if name.startswith("qsgd"):
        w = Qsgd(float(name.partition(":")[2])).variance(n)
        return 0.0, w / (1 + w) if "biased" in name else w
    return 0.0, {"natural": 1 / 8, "int8-unbiased": n / 4 / 127**2}[name]


@pytest.mark.parametrize(
    "name",
    (
        "random-k-unbiased:0.1",
        "random-k:0.1",
        "terngrad",
        "natural",
        "int8-unbiased",
        "qsgd:2",
        "qsgd:5",
        "qsgd:9",
        "qsgd-biased:3",
    ),
)
def test_stochastic_compressors_have_the_published_bias_and_variance(name: str) -> None:
    x = vector(400) * torch.linspace(0.1, 2, 400)
    times = 600
    found = repeated_round_trips(named(name), x, times)
    square = x.double().square().sum()
    errors = (found - x).square().sum(1)
    least, most = variance(name, x)
    assert 0.95 * least <= errors.mean() / square <= 1.05 * most
    if not named(name).biased:
        left = (found.mean(0) - x).square().sum()
        assert left <= 1.5 * errors.mean() / times, "the mean of so many is so near to x"


def test_stochastic_rounding_of_denormals_is_unbiased() -> None:
    x = torch.tensor([1e-40, -3e-39, 5e-45, 0.0])
    for name in ("natural", "qsgd", "terngrad", "int8-unbiased"):
        mean = repeated_round_trips(named(name), x, 400).mean(0)
        torch.testing.assert_close(mean, x.double(), rtol=0, atol=6 * 1.2e-38 / 2 / sqrt(400))


def test_biased_compressors_have_the_published_error() -> None:
    x = vector(5000)
    square = float(x.double().square().sum())

    def error(name: str) -> float:
        return float((round_trip(named(name), x)[1].double() - x).square().sum()) / square

    assert error("sign") == pytest.approx(1 - float(x.double().abs().sum()) ** 2 / 5000 / square, rel=1e-4)
    assert error("onebit") <= error("sign"), "two sizes serve no worse than one"
    assert error("ternary") == pytest.approx(0.19, abs=0.01), "of normally distributed numbers"
    assert error("top-k:0.1") < 1 - 0.1, "a random choice would leave out as much as there is"
    assert error("bf16") < 2**-16 and error("fp16") < 2**-20 and error("int8") < 256 / 4 / 127**2


def test_low_rank_converges_to_the_best_approximation_of_a_fixed_matrix() -> None:
    """Warm starts amount to power iteration; the remaining error is that of the singular values beyond rank r."""
    m = vector(40 * 60).view(40, 60) @ torch.diag(0.8 ** torch.arange(60.0))
    compressor = named("low-rank:3")
    memory = compressor.init(m, 1)
    errors = []
    for _ in range(30):
        payload, memory = compressor.encode(m.flatten(), memory)
        errors.append(float((compressor.decode(payload, m.flatten()) - m.flatten()).square().sum()))
    assert errors[0] < float(m.square().sum())
    assert errors[-1] == pytest.approx(float(torch.linalg.svdvals(m)[3:].square().sum()), rel=1e-3)


# --- random numbers


def test_randomness_is_reproducible_and_differs_between_seeds_and_calls() -> None:
    x = vector(1000)
    for name in ("random-k", "qsgd", "terngrad", "natural", "int8-unbiased"):
        one = round_trip(named(name), x, seed=1)[1]
        other = round_trip(named(name), x, seed=2)[1]
        assert not torch.equal(one, other) and torch.equal(one, round_trip(named(name), x, seed=1)[1])
        first, second = repeated_round_trips(named(name), x, 2)
        assert not torch.equal(first, second)


def test_random_stream_matches_the_stateless_splitmix_rng() -> None:
    seed = 1234567
    gamma = 0x9E3779B97F4A7C15
    numbers, after = take(torch.tensor(seed), 4)
    assert [int(number) % 2**64 >> 1 for number in numbers] == [draw(seed + at * gamma) for at in range(4)]
    more, _ = take(after, 3)
    assert torch.equal(torch.cat([numbers, more]), take(torch.tensor(seed), 7)[0])


# --- packing


@pytest.mark.parametrize("bits", range(1, 18))
@pytest.mark.parametrize("size", [0, 1, 13, LONG])
def test_bit_packing_is_dense_and_round_trips(bits: int, size: int) -> None:
    x = torch.empty(size)
    codes = torch.randint(0, 1 << bits, (size,), generator=torch.Generator().manual_seed(bits))
    codes = codes.to(torch.uint8 if bits <= 8 else torch.int32)
    packed = pack(pieces(codes), bits, x)
    assert len(packed) == sum(packed_bytes(size, bits)) < size * bits / 8 + len(fields(bits)) + 1
    assert torch.equal(torch.cat(list(unpack(packed, bits, x))), codes)


# --- buckets


def test_buckets_cover_every_element_once() -> None:
    parts = resnet20()
    for least, most in ((0, 1 << 20), (5000, 1 << 20), (0, 1000), (5000, 7000)):
        found = buckets(parts, least=least, most=most)
        ends = [part.start + part.shape.numel() for part in found]
        assert [part.start for part in found] == [0, *ends[:-1]] and ends[-1] == 272_474
        assert all(part.shape.numel() <= max(most, 576) for part in found), "but one row"
    assert buckets(parts) == parts and len(buckets(parts, least=1 << 20)) == 1


# --- error feedback


@pytest.mark.parametrize("name", [name for name in NAMES if named(name).biased])
def test_error_feedback_conserves_the_input_sum(name: str) -> None:
    """EF14: the decoded payloads plus the residual equal the sum of the inputs."""
    feedback = ErrorFeedback(named(name))
    memory = feedback.init(vector(300).view(15, 20))
    given = torch.zeros(300)
    sent = torch.zeros(300)
    for step in range(30):
        payload, memory = feedback.encode(vector(300, step), memory)
        given += vector(300, step)
        sent += feedback.decode(payload, sent)
    torch.testing.assert_close(sent + memory[0], given, rtol=0, atol=1e-4)


def test_encode_leaves_the_previous_residual_intact() -> None:
    """A replica whose send failed continues from the previous residual."""
    feedback = ErrorFeedback(named("sign"))
    _, memory = feedback.encode(vector(50), feedback.init(vector(50)))
    error = memory[0].clone()
    again = [feedback.encode(vector(50, 1), memory) for _ in range(2)]
    assert torch.equal(memory[0], error)
    assert all(map(torch.equal, again[0][0], again[1][0]))


@pytest.mark.parametrize("name", ["sign", "top-k:0.1", "int8", "low-rank:2", "random-k:0.1"])
def test_ef21_sender_and_receiver_estimates_agree_and_converge(name: str) -> None:
    sender = Ef21Feedback(named(name))
    x = vector(300)
    memory = sender.init(x.view(15, 20), 5)
    received = torch.zeros(300)
    for _ in range(200):
        payload, memory = sender.encode(x, memory)
        received += sender.decode(payload, received)
        assert torch.equal(received, memory[0])
    assert (received - x).norm() < 0.05 * x.norm()


# --- invalid options


@pytest.mark.parametrize(
    "name", ["qsgd:1", "qsgd:18", "qsgd:2.5", "qsgd:nan", "random-k:0", "low-rank:0", "low-rank:inf"]
)
def test_out_of_range_compressor_argument_is_rejected(name: str) -> None:
    with pytest.raises(UserError, match=f"^--compressor {name}: expected"):
        named(name)


def test_low_rank_is_rejected_with_parameter_servers() -> None:
    with pytest.raises(
        UserError, match=r"^--compressor low-rank cannot be used with --kvstore dist_sync: it needs matrices"
    ):
        Settings(kvstore="dist_sync", compressor="low-rank")


# --- Numba kernels


@pytest.mark.parametrize("name", ["int8", "2bit", "2bit:0.1", "qsgd", "qsgd:3", "qsgd:17", "terngrad"])
@pytest.mark.parametrize("scale", [1.0, 0.0, 1e-42, 1e30])
@pytest.mark.parametrize("size", [9, LONG])
def test_numba_kernels_match_tensor_operations_bitwise(
    name: str, scale: float, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert numba_kernels_for(vector(LONG))
    x = vector(size)
    x[:8] = torch.tensor([0.5, -0.5, 0.1, -0.1, 127, 1.5, 2.5, -0.0])  # on thresholds, and between two levels
    x *= scale

    def twice() -> list[Tensor]:
        coder = ErrorFeedback(named(name))
        first, memory = coder.encode(x, coder.init(x, 3))
        second, memory = coder.encode(x, memory)
        return [*first, *second, memory[0]]

    assert numba_kernels_for(x)
    compiled = twice()
    monkeypatch.setattr("pipeline.sync.compression.ops.dispatch.import_module", lambda name: None)
    assert not numba_kernels_for(x)
    assert all(torch.equal(one, other) for one, other in zip(compiled, twice(), strict=True))


@pytest.mark.parametrize("scale", [1.0, 1e-42, 1e37])
def test_l1_norm_does_not_overflow_or_underflow(scale: float) -> None:
    x = vector(LONG) * scale
    assert float(l1_norm(x)) == pytest.approx(float(x.double().abs().sum()), rel=1e-6, abs=0)
