"""Local SGD with signs: after H updates of their own, replicas tell each other which way every weight has gone.

Lin, Stich, Patel, Jaggi, "Don't Use Large Mini-Batches, Use Local SGD", ICLR 2020, and the local_sign_sgd and
local_ef_sign_sgd of its program, where a is what all had after the last exchange:

    p_i <- a - x_i  (+ e_i) ;  a <- a - mean(C(p_i)) ;  x_i <- a  (;  e_i <- p_i - C(p_i))
                                                        C(p) = |p|_1 / n  sign(p), of each parameter

All must have the same a. Whoever has missed an exchange, because a member was lost, has an old one: so everybody also
says which it has, and where they differ all take the mean of their weights, in full.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.sync.all_gather import all_gather
from pipeline.sync.comm_ops import CommGenerator, ReplicaContext, average, locate
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.per_parameter import buckets
from pipeline.sync.compression.sign import ScaledSign
from pipeline.sync.config import SyncConfig
from pipeline.sync.model_averaging.local_sgd import LocalSteps, exchanges
from pipeline.sync.model_averaging.outer_optimizers import ANCHOR
from pipeline.sync.protocol import ERROR, BaseSynchroniser, Part, Partners

STREAM = "directions"
WORDS = {2: torch.int16, 4: torch.int32, 8: torch.int64}  # by the bytes of a number


class SignWithoutFeedback(ScaledSign):
    """The scaled sign where nobody wants to know what it leaves out."""

    @property
    def biased(self) -> bool:
        return False


class LocalSign(BaseSynchroniser):
    """Exchanges signs after some `steps`; e_i is kept if the sign is `biased`."""

    partners: Partners = "all"
    even: bool = True

    def __init__(self, sign: ScaledSign, *, steps: LocalSteps) -> None:
        self._sign, self._steps, self.every = sign, steps, steps.every
        self._parts: Sequence[Part] = ()
        self._anchor: Tensor | None = None  # a, (weights,)
        self._coder: ErrorFeedbackCodec | None = None
        self._error: Tensor | None = None  # (weights,), before there is a coder; None: nothing was left out yet

    @property
    def remembers(self) -> frozenset[str]:
        return frozenset({ANCHOR, ERROR} if is_biased(self._sign) else {ANCHOR})

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        self._parts, self._anchor, self._coder, self._error = parts, x.clone(), None, None

    def scope(self, step: int) -> str | None:
        return "" if self._steps.after(step) else None

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the group"
        if len(group.members) == 1:
            return x
        anchor = self._anchor
        assert anchor is not None, "it has heard of the weights"
        coder = self._coder = self._coder or self._begun(anchor)
        before, rest = coder.memories, x[len(anchor) :]  # what follows the weights is only ever averaged
        try:
            moved = yield from self._moved(coder, anchor, anchor - x[: len(anchor)], group)
            if moved is None:
                coder.memories = before
                return (yield from self.settle(x, group))
            if len(rest):
                rest = yield from average(group, rest)
        except GroupBroken:
            coder.memories = before
            return x
        self._anchor = moved
        return torch.cat([moved, rest])

    def _moved(
        self, coder: ErrorFeedbackCodec, anchor: Tensor, p: Tensor, group: Group
    ) -> CommGenerator[Tensor | None]:
        """The next a; None if the members have different ones."""
        mine = (yield from locate()).pipeline
        said = yield from all_gather(group, (fingerprint(anchor), *coder.encode(p)), STREAM, mine=mine)
        if len({int(which) for which, *_ in said}) > 1:
            return None
        total = torch.zeros_like(anchor)
        for _, *given in said:
            coder.add(tuple(given), total)
        return anchor - total.div_(len(said))

    def settle(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        mean = yield from average(group, x)
        if self._anchor is not None:
            self._anchor = mean[: len(self._anchor)].clone()
        return mean

    def _begun(self, x: Tensor) -> ErrorFeedbackCodec:
        parts = self._parts or (Part("x", x.shape, 0),)
        return ErrorFeedbackCodec(self._sign, x, buckets(parts), error=self._error, named=parts)

    def state(self) -> dict[str, Tensor]:
        error = self._error if self._coder is None else self._coder.error()
        found = {ANCHOR: self._anchor, ERROR: error}
        return {name: tensor for name, tensor in found.items() if tensor is not None}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        anchor, error = tensors.get(ANCHOR), tensors.get(ERROR)
        self._anchor = self._anchor if anchor is None else anchor.clone()
        self._coder, self._error = None, None if error is None else error.clone()


def fingerprint(x: Tensor) -> Tensor:
    """A number by which to know x, (n,), again, () int64: the sum of its bits as whole numbers, in whatever order."""
    return x.view(WORDS[x.dtype.itemsize]).sum(dtype=torch.int64)


def local_sign_sgd(settings: SyncConfig) -> LocalSign:
    return LocalSign(SignWithoutFeedback(), steps=exchanges(settings, of="local_sign_sgd"))


def local_ef_sign_sgd(settings: SyncConfig) -> LocalSign:
    return LocalSign(ScaledSign(), steps=exchanges(settings, of="local_ef_sign_sgd"))
