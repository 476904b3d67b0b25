"""Finds the parameters that no replica used in an update, as DDP's `find_unused_parameters` does.

The optimiser skips them: no weight decay, no momentum step. Which parameters a replica used travels inside the
messages that its synchroniser sends anyway, so finding out costs no round trip.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import product
from typing import Any, TypeVar

import torch
from torch import Tensor

from pipeline.sync.comm_ops import Average, CommGenerator, Exchange, Request
from pipeline.sync.protocol import BaseSynchroniser, Part

T = TypeVar("T")


class UnusedParameters:
    """Tracks the parameters of one update that neither this replica nor any of its partners used.

    Args:
        parts: all parameters of the stage, in the same order on every replica.
        names: the names of the parameters that have no gradient on this replica.
    """

    def __init__(self, parts: Sequence[Part], names: Collection[str]) -> None:
        self._parts = parts
        self._unused = {index for index, part in enumerate(parts) if part.name in names}
        self._saved: dict[tuple[str, Part], Tensor] = {}

    @property
    def parts(self) -> list[Part]:
        """The parameters that are unused as far as is known now."""
        return [self._parts[index] for index in sorted(self._unused)]

    def attach(self, generator: CommGenerator[T]) -> CommGenerator[T]:
        """Run `generator` unchanged, with usage flags appended to its averages and numbered exchanges."""
        try:
            request = next(generator)
            while True:
                try:
                    answer = yield from self._forward(request)
                except Exception as error:  # a lost member is for the synchroniser to handle
                    request = generator.throw(error)
                else:
                    request = generator.send(answer)
        except StopIteration as end:
            result: T = end.value
            return result

    def _forward(self, request: Request) -> CommGenerator[Any]:
        if isinstance(request, Average):
            return (yield from self._average(request))
        if isinstance(request, Exchange) and request.number is not None:
            return (yield from self._exchange(request))
        return (yield request)

    def _average(self, request: Average) -> CommGenerator[Tensor]:
        """Append a flag per parameter, 1 if used and 0 if not: its mean is 0 only if no replica used the parameter."""
        count = request.x.numel()
        used = request.x.new_ones(len(self._parts))
        if self._unused:
            used[sorted(self._unused)] = 0
        mean: Tensor = yield request._replace(x=torch.cat((request.x, used)))
        if self._unused:
            shares = mean[count:].tolist()
            self._unused = {index for index in self._unused if not shares[index]}
        return mean[:count]

    def _exchange(self, request: Exchange) -> CommGenerator[Mapping[int, Any]]:
        """Append the indices of the unused parameters; usually there are none."""
        unused_here = torch.tensor(sorted(self._unused), dtype=torch.int32)
        answers = yield request._replace(
            payloads={peer: (*payload, unused_here) for peer, payload in request.payloads.items()}
        )
        for answer in answers.values():
            self._unused.intersection_update(answer[-1].tolist())
        return {peer: answer[:-1] for peer, answer in answers.items()}

    def save_state(self, sync: BaseSynchroniser) -> None:
        """Copy the synchroniser's state of the unused parameters (momenta, residuals) before the update."""
        if self._unused:
            state = sync.state()
            self._saved = {(key, part): _slice_of(state[key], part).clone() for key in state for part in self.parts}

    def restore_state(self, sync: BaseSynchroniser) -> None:
        """Restore the saved state of parameters that no replica used, so that `sync` skips them like the optimiser."""
        if not self._unused:
            return
        state = sync.state()
        changed = set[str]()
        for key, part in product(state, self.parts):
            now = _slice_of(state[key], part)
            before = self._saved[key, part] if (key, part) in self._saved else torch.zeros_like(now)
            if not torch.equal(now, before):
                now.copy_(before)
                changed.add(key)
        if any(sync.state()[key] is not state[key] for key in changed):  # `state()` returned copies, not live tensors
            sync.load_state(state)

    def keep_zeros_of(self, gradient: Tensor) -> None:
        """Count a parameter as used if the combined gradient, (weights,), has a non-zero value for it."""
        self._unused = {index for index in self._unused if not _slice_of(gradient, self._parts[index]).any()}


def _slice_of(vector: Tensor, part: Part) -> Tensor:
    return vector[part.start : part.start + part.shape.numel()]
