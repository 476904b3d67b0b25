"""Error feedback: wrappers that make a biased compressor send its error later.

EF14 (Seide et al., Interspeech 2014) adds the residual to the next input:

    p <- x + e,  send C(p),  e <- p - C(p)

EF21 (Richtarik, Sokolov, Fatkhullin, NeurIPS 2021) has both ends accumulate what is sent:

    send C(x - h),  h <- h + C(x - h)
"""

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
    """EF14. State: the residual e, (n,); a spare buffer for the next e, so e stays intact; the compressor's state.

    A stateless compressor may offer a fused `encode_with_error(x, e, spare)`, which writes the next e and returns the
    payload, or None for vectors that it does not support.
    """

    compressor: Compressor

    biased = False

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        error = torch.zeros(x.numel(), dtype=x.dtype, device=x.device)
        return (error, torch.empty_like(error), *self.compressor.init(x, seed))

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        error, spare, *inner = memory
        fused = getattr(self.compressor, "encode_with_error", None)
        if fused and (payload := fused(x, error, spare)):
            return payload, (spare, error, *inner)
        p = torch.add(x, error, out=spare)
        payload, after = self.compressor.encode(p, tuple(inner))
        return payload, (p.sub_(self.decode(payload, p)), error, *after)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return self.compressor.decode(payload, like)


@dataclass(frozen=True)
class Ef21Feedback:
    """EF21. State: h, (n,), and the compressor's state. A receiver gets h by summing what `decode` returns."""

    compressor: Compressor

    biased = False

    def init(self, x: Tensor, seed: int = 0) -> Payload:
        return (torch.zeros(x.numel(), dtype=x.dtype, device=x.device), *self.compressor.init(x, seed))

    def encode(self, x: Tensor, memory: Payload) -> tuple[Payload, Payload]:
        estimate, *inner = memory
        difference = x - estimate
        payload, after = self.compressor.encode(difference, tuple(inner))
        return payload, (estimate + self.decode(payload, difference), *after)

    def decode(self, payload: Payload, like: Tensor) -> Tensor:
        return self.compressor.decode(payload, like)


class ErrorFeedbackCodec(PerParameterCodec):
    """A `PerParameterCodec` that applies error feedback (EF14) if its compressor is biased.

    Args:
        error: the initial residual, (n,), if any.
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
        if self._biased:
            super().__init__(compressor, x, parts, seed=seed, named=named, feedback=ErrorFeedback)
        else:
            super().__init__(compressor, x, parts, seed=seed, named=named)
        self._zeros = partial(torch.zeros, x.shape, dtype=x.dtype, device=x.device)
        if self._biased and error is not None:
            for part, (residual, *_) in zip(self.parts, self.memories, strict=True):
                residual.copy_(part_view(error, part))

    def error(self) -> Tensor | None:
        """Return a copy of the residual, (n,); None if the compressor needs no feedback."""
        if not self._biased:
            return None
        error = self._zeros()
        for part, (residual, *_) in zip(self.parts, self.memories, strict=True):
            write_back(error, part, part_view(error, part).copy_(residual))
        return error


def is_biased(compressor: Compressor) -> bool:
    """Return whether a compressor needs error feedback; a plug-in without a `biased` attribute does."""
    return getattr(compressor, "biased", True)
