"""Error feedback: compressors around a compressor, which bring later what it leaves out now.

EF14 (Seide et al., Interspeech 2014): it is added to the next x.      EF21 (Richtarik, Sokolov, Fatkhullin, NeurIPS
                                                                       2021): both ends add up what is sent.
    p <- x + e,  send C(p),  e <- p - C(p)                             send C(x - h),  h <- h + C(x - h)

They are for those that are `biased`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.per_parameter import PerParameterCodec, part_view, write_back
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.protocol import Part


@dataclass(frozen=True)
class ErrorFeedback:
    """EF14. Memory: e, (n,); as much room for the next e, so that this one stays whole; the compressor's.

    A compressor without memory may do all of it in one pass: `encode_with_error(x, e, room)` writes the next e and
    gives the payload, or None for vectors with which it cannot.
    """

    compressor: Compressor

    biased = False

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        error = torch.zeros(x.numel(), dtype=x.dtype, device=x.device)
        return (error, torch.empty_like(error), *self.compressor.init(x, seed))

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        error, room, *own = memory
        at_once = getattr(self.compressor, "encode_with_error", None)
        if at_once and (payload := at_once(x, error, room)):
            return payload, (room, error, *own)
        p = torch.add(x, error, out=room)
        payload, after = self.compressor.encode(p, tuple(own))
        return payload, (p.sub_(self.decode(payload, p)), error, *after)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return self.compressor.decode(payload, like)


@dataclass(frozen=True)
class Ef21Feedback:
    """EF21. Memory: h, (n,), and the compressor's. Receivers add up what `decode` gives them; the sum is their h."""

    compressor: Compressor

    biased = False

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        return (torch.zeros(x.numel(), dtype=x.dtype, device=x.device), *self.compressor.init(x, seed))

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        known, *own = memory
        difference = x - known
        payload, after = self.compressor.encode(difference, tuple(own))
        return payload, (known + self.decode(payload, difference), *after)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return self.compressor.decode(payload, like)


class ErrorFeedbackCodec(PerParameterCodec):
    """`PerParameterCodec` that adds what it left out of every part to the next x, if its compressor is biased (EF14).

    Args:
        error: (n,): what was left out before this began, if anything.
    """

    def __init__(
        self,
        compressor: Compressor,
        x: Tensor,
        parts: Sequence[Part] = (),
        *,
        error: Tensor | None = None,
        seed: int = 0,
        named: Sequence[Part] = (),
    ) -> None:
        self._biased = is_biased(compressor)
        super().__init__(ErrorFeedback(compressor) if self._biased else compressor, x, parts, seed=seed, named=named)
        self._nothing = partial(torch.zeros, x.shape, dtype=x.dtype, device=x.device)
        if self._biased and error is not None:
            for part, (own, *_) in zip(self.parts, self.memories, strict=True):
                own.copy_(part_view(error, part))

    def error(self) -> Tensor | None:
        """What was left out so far, (n,), in new memory; None of a compressor that needs no feedback."""
        if not self._biased:
            return None
        error = self._nothing()
        for part, (own, *_) in zip(self.parts, self.memories, strict=True):
            write_back(error, part, part_view(error, part).copy_(own))
        return error


def is_biased(compressor: Compressor) -> bool:
    """Whether it needs feedback; one of the user's own that does not say so does."""
    return getattr(compressor, "biased", True)
