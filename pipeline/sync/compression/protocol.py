"""The compressor interface: pure functions that encode a vector as a small payload, and decode it.

    x (n,) ── encode ──► payload ── decode ──► C(x) (n,)      bit-identical for all receivers, and for the sender

The payload is exactly what is sent, so a compressor with sub-byte codes packs them.
"""

from typing import Protocol

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload


class Compressor(Protocol):
    """Compresses one parameter, or any other vector.

    Every payload has the same number of tensors with the same dtypes, and their sizes depend only on the parameter's
    shape, so that the payloads of several parameters can be concatenated.

    Attributes:
        biased: E[C(x)] differs from x, but `|C(x) - x| <= |x|`, so it needs error feedback (`error_feedback.py`).
            Unbiased compressors get none, since it would only accumulate their noise.
    """

    @property
    def biased(self) -> bool: ...

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        """Return the initial state ("memory") for a parameter shaped like x; () if the compressor is stateless.

        All randomness must derive from `seed`, and `decode` must not depend on the state.
        """

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        """Return the payload of x, (n,) and finite, and the next state.

        The method must not modify x, and the payload must not alias x.
        """

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        """Return C(x), (n,), with the size, dtype and device of `like`; the payload may be on another device."""


class StatelessCompressor:
    """Base class of deterministic, biased compressors without state."""

    @property
    def biased(self) -> bool:
        return True

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        return ()


class RandomCompressor:
    """Base class of unbiased random compressors, whose state is the generator state of `ops/rng.py`: () int64."""

    @property
    def biased(self) -> bool:
        return False

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        return (torch.tensor(seed, device=x.device),)
