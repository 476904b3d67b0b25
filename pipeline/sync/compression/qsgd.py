"""QSGD: every number as a multiple of a part of the vector's length, up or down by chance.

Alistarh, Grubic, Li, Tomioka, Vojnovic, "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding",
NeurIPS 2017, with codes of b bits in place of Elias':

    C(x) = |x|_2 / s  xi(s x / |x|_2)        s = 2^(b-1) - 1, xi(a) one of the two whole numbers beside a, E[xi(a)] = a
    E|C(x) - x|^2 <= w |x|^2                 w = min(n / s^2, sqrt(n) / s); ceil(n b / 8) + 4 bytes

ChocoSGD's `--quantize_level L` has s = 2^L - 1, and a sign beside its L bits: that is b = L + 1 here.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt

from torch import Tensor

from pipeline.errors import UserError
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.chunking import norm
from pipeline.sync.compression.ops.stochastic_rounding import decode_levels, encode_levels, most, quantisation_step
from pipeline.sync.compression.protocol import RandomCompressor

MOST_BITS = 17  # of ChocoSGD's level 16


@dataclass(frozen=True)
class Qsgd(RandomCompressor):
    """Payload: the codes, level + s, packed; |x|_2 / s as a float32. `biased`: C(x) / (1 + w) instead."""

    bits: float
    biased: bool = False

    def __post_init__(self) -> None:
        if self.bits not in range(2, MOST_BITS + 1):
            raise UserError(f"--compressor qsgd:{self.bits:g}: expected whole bits, from 2 to {MOST_BITS}")

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        bits = int(self.bits)
        unit = quantisation_step(norm(x), most(bits))
        codes, after = encode_levels(x, unit, bits, memory[0])
        return (codes, unit / (1 + self.variance(x.numel())) if self.biased else unit), (after,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        codes, unit = payload
        return decode_levels(codes, unit, int(self.bits), like)

    def variance(self, count: int) -> float:
        """w, for vectors of so many numbers."""
        s = most(int(self.bits))
        return min(count / s**2, sqrt(count) / s)


def biased(bits: float) -> Qsgd:
    """The form for error feedback: E|C(x) - x|^2 <= w / (1 + w) |x|^2."""
    return Qsgd(bits, biased=True)
