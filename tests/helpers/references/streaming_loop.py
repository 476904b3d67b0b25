"""Streaming DiLoCo and SparseLoCo as one plain PyTorch loop over all replicas; it shares no code with heturun."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor


def int8(x: Tensor) -> Tensor:
    blocks = [(block, block.abs().max().clamp(min=1e-30) / 127) for block in x.float().split(256)]
    return torch.cat([(block / unit).round() * unit for block, unit in blocks]).to(x.dtype)


def top_k(x: Tensor, fraction: float = 1 / 64, values: Callable[[Tensor], Tensor] = torch.clone) -> Tensor:
    largest = x.abs().topk(max(1, round(fraction * len(x)))).indices.sort().values
    return torch.zeros_like(x).index_copy(0, largest, values(x[largest]))


def fragments_of(parameters: Sequence[Tensor], count: int) -> list[list[tuple[int, slice]]]:
    """Return the (parameter, elements) of each fragment; a parameter or a row is where its middle is."""
    total = sum(parameter.numel() for parameter in parameters)
    start = 0
    fragments = [{} for _ in range(count)]
    for index, parameter in enumerate(parameters):
        width = parameter[0].numel() if parameter.numel() > total / count else parameter.numel()
        for first in range(0, parameter.numel(), width):
            spans = fragments[int((start + first + width / 2) * count / total)]
            spans[index] = slice(spans[index].start if index in spans else first, first + width)
        start += parameter.numel()
    return [list(spans.items()) for spans in fragments]


class StreamingLoop:
    """Call `after_update` when all replicas have made an update, and `end_segment` at each sync point.

    Args:
        replicas: the trained parameters of each replica, which start out equal.
        samples: each replica's samples per update.
    """

    def __init__(
        self,
        replicas,
        *,
        steps,
        fragments=1,
        overlap=0,
        compress=torch.clone,
        sparse=False,
        samples=None,
        outer_momentum=0.9,
        outer_rate=0.7,
    ):
        self.outer_momentum = outer_momentum
        self.outer_rate = outer_rate
        self.x = [[parameter.data.view(-1) for parameter in parameters] for parameters in replicas]
        self.fragments = fragments_of(replicas[0], fragments)
        self.anchor = [weights.clone() for weights in self.x[0]]
        self.momentum = [torch.zeros_like(weights) for weights in self.x[0]]
        self.errors = [[torch.zeros_like(weights) for weights in x] for x in self.x]
        self.steps = steps
        self.overlap = overlap
        self.compress = compress
        self.sparse = sparse
        self.samples = samples or [1] * len(replicas)
        self.updates = [[0] * len(replicas) for _ in self.fragments]
        self.step = 0
        self.pending = []

    def after_update(self, only=None):
        """`only` lists the replicas that have made a surplus update at the end of a segment, which has no round."""
        for counts in self.updates:
            for replica in only or range(len(counts)):
                counts[replica] += 1
        if only:
            return
        self.step += 1
        self._apply(self.step - self.overlap)
        for number in range(len(self.fragments)):
            if (self.step - (number + 1) * self.steps // len(self.fragments)) % self.steps == 0:
                self._send(number)
        self._apply(self.step - self.overlap)

    def end_segment(self):
        self._apply(self.step)
        for number, counts in enumerate(self.updates):
            if any(counts):
                self._send(number)
        self._apply(self.step)
        for x in self.x:
            for weights, anchor in zip(x, self.anchor, strict=True):
                weights.copy_(anchor)

    def _send(self, number):
        weights = [count * samples for count, samples in zip(self.updates[number], self.samples, strict=True)]
        self.updates[number] = [0] * len(self.x)
        for index, span in self.fragments[number]:
            sent = [x[index][span].clone() for x in self.x]
            mean = 0
            for sent_weights, errors, weight in zip(sent, self.errors, weights, strict=True):
                if not weight:
                    continue
                change = self.anchor[index][span] - sent_weights
                if self.sparse:
                    change = 0.95 * errors[index][span] + change
                    errors[index][span] = change - self.compress(change)
                mean = mean + weight / sum(weights) * self.compress(change)
            self.pending.append((self.step, index, span, sent, mean))

    def _apply(self, step):
        while self.pending and self.pending[0][0] <= step:
            _, index, span, sent, mean = self.pending.pop(0)
            if self.sparse:
                self.anchor[index][span] -= mean
            else:
                self.momentum[index][span] = self.outer_momentum * self.momentum[index][span] + mean
                self.anchor[index][span] -= self.outer_rate * (mean + self.outer_momentum * self.momentum[index][span])
            for x, sent_weights in zip(self.x, sent, strict=True):
                x[index][span] += self.anchor[index][span] - sent_weights
