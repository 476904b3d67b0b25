"""QSGD: stochastic quantisation of each element to a multiple of a fraction of the vector's L2 norm.

Alistarh, Grubic, Li, Tomioka, Vojnovic, "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding",
NeurIPS 2017, with fixed b-bit codes instead of Elias coding:

    C(x) = |x|_2 / s  xi(s x / |x|_2)        s = 2^(b-1) - 1; xi rounds stochastically, E[xi(a)] = a
    E|C(x) - x|^2 <= w |x|^2                 w = min(n / s^2, sqrt(n) / s); ceil(n b / 8) + 4 bytes

ChocoSGD's `--quantize_level L` has s = 2^L - 1 and a separate sign bit, which is b = L + 1 here.
"""

from dataclasses import dataclass
from math import sqrt

from torch import Tensor

from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.chunking import norm
from pipeline.sync.compression.ops.stochastic_rounding import decode_levels, encode_levels, max_level, quantisation_step
from pipeline.sync.compression.protocol import RandomCompressor

MAX_BITS = 17  # ChocoSGD's level 16


@dataclass(frozen=True)
class Qsgd(RandomCompressor):
    """Payload: the codes, level + s, packed; |x|_2 / s as a float32. `biased`: C(x) / (1 + w) instead."""

    bits: float
    biased: bool = False

    def __post_init__(self) -> None:
        if self.bits not in range(2, MAX_BITS + 1):
            raise UserError(f"--compressor qsgd:{self.bits:g}: expected a whole number of bits from 2 to {MAX_BITS}")

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        bits = int(self.bits)
        unit = quantisation_step(norm(x), max_level(bits))
        codes, after = encode_levels(x, unit, bits, memory[0])
        return (codes, unit / (1 + self.variance(x.numel())) if self.biased else unit), (after,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        codes, unit = payload
        return decode_levels(codes, unit, int(self.bits), like)

    def variance(self, count: int) -> float:
        """Return the variance bound w for vectors of `count` elements."""
        s = max_level(int(self.bits))
        return min(count / s**2, sqrt(count) / s)


def biased(bits: float) -> Qsgd:
    """Return the contractive variant, for error feedback: E|C(x) - x|^2 <= w / (1 + w) |x|^2."""
    return Qsgd(bits, biased=True)
