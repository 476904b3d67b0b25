"""What a compressor is: pure functions that make a vector small, and a vector again.

    x (n,) ── encode ──► payload ── decode ──► C(x) (n,)      the same bits for all who decode it, the sender too

The payload is what goes over the wire, and no byte more: a compressor that counts bits packs them.
"""

from __future__ import annotations

from typing import Protocol

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload


class Compressor(Protocol):
    """Compresses one parameter, or whatever else is one vector.

    All payloads have as many tensors, of the same types, and their sizes follow from the parameter's shape: so those of
    several parameters can lie end to end.

    Attributes:
        biased: C(x) is not x on average, but nearer to x than 0 is, or as near: so what is left out has to be added to
            the next x (`error_feedback`). Else nothing has to: with that, errors that chance makes would only add up.
    """

    @property
    def biased(self) -> bool: ...

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        """Its memory before the first x, in the shape of the parameter; () of one that remembers nothing.

        All that it draws follows from `seed`, and nothing that a receiver has to know.
        """

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        """The payload for x, (n,) of finite numbers, which is not written; and the memory for the next x.

        The payload is memory of its own: x may be written when this has returned.
        """

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        """C(x), of the size, type and device of `like`, (n,); the payload may lie on another device."""


class StatelessCompressor:
    """The part of those compressors that remember nothing."""

    @property
    def biased(self) -> bool:
        return True

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        return ()


class RandomCompressor:
    """The part of those that draw: their memory is the state of `chance`, (), int64."""

    @property
    def biased(self) -> bool:
        return False

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        return (torch.tensor(seed, device=x.device),)
