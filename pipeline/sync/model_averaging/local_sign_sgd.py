"""Local SGD with sign compression: every H updates, replicas exchange the scaled sign of their weight change.

Lin, Stich, Patel, Jaggi, "Don't Use Large Mini-Batches, Use Local SGD", ICLR 2020; local_sign_sgd and local_ef_sign_sgd
in the authors' code. The anchor a holds the common weights after the last exchange:

    p_i <- a - x_i  (+ e_i) ;  a <- a - mean(C(p_i)) ;  x_i <- a  (;  e_i <- p_i - C(p_i))
                                                        C(p) = |p|_1 / n  sign(p), per parameter

All replicas must have the same anchor, but a replica that missed an exchange because of a failure has a stale anchor.
So each message carries a fingerprint of the anchor; if fingerprints differ, all average their uncompressed weights.

Where it runs: `Mixer` (`replicas/mixers.py`) drives `mix`. Every replica gathers all payloads, and averages them here.
"""

from collections.abc import Mapping, Sequence
from typing import override

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, all_gather, average, locate
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.per_parameter import buckets
from pipeline.sync.compression.sign import ScaledSign
from pipeline.sync.config import AveragingConfig
from pipeline.sync.model_averaging.local_sgd import LocalSteps, exchanges
from pipeline.sync.model_averaging.outer_optimizers import ANCHOR
from pipeline.sync.protocol import ERROR, BaseSynchroniser, Part, Partners

STREAM = "directions"
INT_OF_SIZE = {2: torch.int16, 4: torch.int32, 8: torch.int64}  # element size in bytes -> integer dtype


class SignWithoutFeedback(ScaledSign):
    """The scaled sign, declared unbiased so that no error feedback is applied."""

    @property
    @override
    def biased(self) -> bool:
        return False


class LocalSign(BaseSynchroniser):
    """Exchanges signs on the schedule `steps`; keeps the residual e_i if the compressor is `biased`."""

    partners: Partners = "all"
    equal_batches: bool = True

    def __init__(self, sign: ScaledSign, *, steps: LocalSteps) -> None:
        self._sign = sign
        self._steps = steps
        self.every = steps.every
        self._parts: Sequence[Part] = ()
        self._anchor: Tensor | None = None  # a, (weights,)
        self._codec: ErrorFeedbackCodec | None = None
        self._error: Tensor | None = None  # e_i, (weights,), until the codec exists; None: 0

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        return frozenset({ANCHOR, ERROR} if is_biased(self._sign) else {ANCHOR})

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        self._parts = parts
        self._anchor = x.clone()
        self._codec = None
        self._error = None

    @override
    def scope(self, step: int) -> str | None:
        return "" if self._steps.after(step) else None

    @override
    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        if len(group.members) == 1:
            return x
        anchor = self._anchor
        assert anchor is not None, "begin() must be called before mix()"
        if self._codec is None:
            self._codec = self._make_codec(anchor)
        codec = self._codec
        before = codec.memories
        rest = x[len(anchor) :]  # the rest of x is averaged uncompressed
        try:
            next_anchor = yield from self._next_anchor(codec, anchor, anchor - x[: len(anchor)], group)
            if next_anchor is None:
                codec.memories = before
                return (yield from self.final_average(x, group))
            if len(rest):
                rest = yield from average(group, rest)
        except GroupBroken:
            codec.memories = before
            return x
        self._anchor = next_anchor
        return torch.cat([next_anchor, rest])

    def _next_anchor(
        self, codec: ErrorFeedbackCodec, anchor: Tensor, p: Tensor, group: Group
    ) -> CommGenerator[Tensor | None]:
        """Return the next anchor, or None if the members' anchors differ."""
        mine = (yield from locate()).pipeline
        payloads = yield from all_gather(group, (fingerprint(anchor), *codec.encode(p)), STREAM, mine=mine)
        if len({int(checksum) for checksum, *_ in payloads}) > 1:
            return None
        total = torch.zeros_like(anchor)
        for _, *payload in payloads:
            codec.add(tuple(payload), total)
        return anchor - total.div_(len(payloads))

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        mean = yield from average(group, x)
        if self._anchor is not None:
            self._anchor = mean[: len(self._anchor)].clone()
        return mean

    def _make_codec(self, x: Tensor) -> ErrorFeedbackCodec:
        parts = self._parts or (Part("x", x.shape, 0),)
        return ErrorFeedbackCodec(self._sign, x, buckets(parts), error=self._error, named=parts)

    @override
    def state(self) -> dict[str, Tensor]:
        error = self._error if self._codec is None else self._codec.error()
        tensors = {ANCHOR: self._anchor, ERROR: error}
        return {name: tensor for name, tensor in tensors.items() if tensor is not None}

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        anchor = tensors.get(ANCHOR)
        error = tensors.get(ERROR)
        self._anchor = self._anchor if anchor is None else anchor.clone()
        self._codec = None
        self._error = None if error is None else error.clone()


def fingerprint(x: Tensor) -> Tensor:
    """Return a checksum of x, (n,), as () int64: the sum of its bit patterns, which no summation order changes."""
    return x.view(INT_OF_SIZE[x.dtype.itemsize]).sum(dtype=torch.int64)


def local_sign_sgd(settings: AveragingConfig) -> LocalSign:
    return LocalSign(SignWithoutFeedback(), steps=exchanges(settings, of="local_sign_sgd"))


def local_ef_sign_sgd(settings: AveragingConfig) -> LocalSign:
    return LocalSign(ScaledSign(), steps=exchanges(settings, of="local_ef_sign_sgd"))
