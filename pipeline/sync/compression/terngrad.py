"""TernGrad: stochastic quantisation to zero, or plus or minus the vector's largest magnitude.

Wen, Xu, Yan, Wu, Wang, Chen, Li, "TernGrad: Ternary Gradients to Reduce Communication in Distributed Deep Learning",
NeurIPS 2017, without its clipping:

    C(x) = m sign(x) b,  m = max |x|,  P(b = 1) = |x| / m           E|C(x) - x|^2 = m |x|_1 - |x|_2^2
"""

from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.ops.chunking import max_abs
from pipeline.sync.compression.ops.stochastic_rounding import decode_levels, encode_levels, quantisation_step
from pipeline.sync.compression.protocol import RandomCompressor


class TernGrad(RandomCompressor):
    """Payload: two-bit codes 0, 1 and 2 for -1, 0 and 1, and m as a float32: ceil(n / 4) + 4 bytes."""

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        scale = quantisation_step(max_abs(x), 1)
        codes, after = encode_levels(x, scale, 2, memory[0])
        return (codes, scale), (after,)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        codes, scale = payload
        return decode_levels(codes, scale, 2, like)
