"""Ternary quantisation: two bits per element like `two_bit.py`, with a threshold and scale derived from the data.

Li, Zhang, Liu, "Ternary Weight Networks", 2016, equations 5 and 6, applied to gradients:

    C(x) = a sign(x) where |x| >= D, else 0      D = 0.7 mean |x|,  a = mean of all |x_i| >= D

On Gaussian inputs the squared error is a fifth of |x|^2; the scaled sign's error is more than a third.
"""

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.chunking import l1_norm, pieces
from pipeline.sync.compression.protocol import StatelessCompressor
from pipeline.sync.compression.two_bit import decode_signs, encode_signs


class Ternary(StatelessCompressor):
    """Payload: the words of `TwoBit`, and the scale a as a float32."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        threshold = 0.7 * float(l1_norm(x)) / max(1, x.numel())
        total = count = torch.zeros((), dtype=torch.float64, device=x.device)
        for piece in pieces(x):
            magnitudes = piece.abs()
            large = magnitudes >= threshold
            total = total + (magnitudes * large).sum(dtype=torch.float64)
            count = count + large.sum()
        return (encode_signs(x, threshold), (total / count.clamp(min=1)).to(torch.float32)), memory

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        words, scale = payload
        return decode_signs(words, scale, like)
