"""Gradients that leave while the backward still runs: it finishes the last parameters first.

parameters     0 1 2 3 4 5                  their gradients as one vector
final so far         3 4 5                  from where 3 begins on it may leave; 2 may come before 3, and waits

A vector that comes from its first number on, while somebody uses what is there: `early_gradients` for the way back.

x    | there | there | there | as it was ...      put(slice) ──►
                             ^ wait(n) has returned for all n up to here
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Condition

import torch
from torch import Tensor, nn

from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.flat_params import StageVector
from pipeline.stage.weights import Weights

LEAST = 1 << 16  # numbers that are worth a message


class EarlyGradients:
    """Hands over the end of the vector of gradients whenever enough more of it is final.

    Args:
        late: parameters that receive more gradient after the backward (tied ones). send: is called in the background
            with the vector and the number from which on it is final.
    """

    def __init__(
        self,
        weights: Weights,
        vector: StageVector,
        *,
        late: frozenset[str],
        send: Callable[[Tensor, int], None],
        background: BackgroundRunner,
    ) -> None:
        self._weights, self._vector, self._late, self._send = weights, vector, late, send
        self._background = background
        self._parts = vector.parts
        self._places = {part.name: place for place, part in enumerate(self._parts)}
        self._flat, self._last = vector.empty(), vector.empty()
        self._views = vector.parameters(self._flat)
        self._open = False
        self._missing: set[int] = set()
        self._sent = 0  # from there on it has left
        self._under_way: list[Future[None]] = []
        weights.on_new_leaf(self._watch)

    def _watch(self, index: int, leaf: nn.Parameter) -> None:
        name = self._weights.slots[index].name
        if name not in self._late:
            leaf.register_post_accumulate_grad_hook(  # type: ignore[no-untyped-call]
                lambda parameter: self._arrived(name, parameter.grad)
            )

    def open(self) -> None:
        """The next backward is the last one before the update: its gradients are final.

        Of the update before this one there may be some left to use, but none of the one before that.
        """
        self._open, self._missing = True, set(range(len(self._parts)))
        self._flat, self._last = self._last, self._flat
        self._views = self._vector.parameters(self._flat)
        self._sent = self._flat.numel()

    @torch.no_grad()
    def _arrived(self, name: str, gradient: Tensor | None) -> None:
        if not self._open or gradient is None:
            return
        self._views[name].copy_(gradient)
        self._missing.discard(self._places[name])
        last = max(self._missing, default=-1)
        start = self._parts[last + 1].start if last + 1 < len(self._parts) else self._flat.numel()
        if self._sent - start >= LEAST:
            self._sent = start  # by its turn more may be final, and then leaves with it
            self._under_way.append(self._background.start(lambda: self._send(self._flat, self._sent)))

    @torch.no_grad()
    def finish(self) -> Tensor:
        """All gradients, (weights,), when what was sent has arrived; raises what went wrong there."""
        slots, gradients = self._weights.slots, self._weights.gradients
        for slot, gradient in zip(slots, gradients, strict=True):
            if self._places[slot.name] in self._missing:
                view = self._views[slot.name]
                view.zero_() if gradient is None else view.copy_(gradient)
        self.wait()
        return self._flat

    def wait(self) -> None:
        """The same for whoever has all gradients elsewhere."""
        self._open, under_way, self._under_way = False, self._under_way, []
        for sent in under_way:
            sent.result()


EarlyGradientsFactory = Callable[[Callable[[Tensor, int], None]], EarlyGradients]  # of its `send`


class IncomingVector:
    """x, (n,), for one thread that fills it and others that read; what never comes stays as it was."""

    def __init__(self, x: Tensor) -> None:
        self.x = x
        self._at = 0  # where the next numbers go
        self._there = 0
        self._over = False
        self._changed = Condition()
        self._work: Future[None]

    def fill_with(self, work: Callable[[], object], background: BackgroundRunner) -> None:
        """Has it filled by `work`, whose waits have deadlines, before anybody waits for it."""

        def carry_out() -> None:
            try:
                work()
            finally:
                with self._changed:
                    self._over = True
                    self._changed.notify_all()

        self._work = background.start(carry_out)

    def begin(self) -> None:
        """What comes next are the first numbers, perhaps once more."""
        self._at = 0

    @torch.no_grad()
    def put(self, numbers: Tensor) -> None:
        """The next numbers, (m,); those that were there already are left alone, since somebody may use them."""
        start, self._at = self._at, self._at + numbers.numel()
        if self._at > self._there:
            self.x[start : self._at].copy_(numbers)
            with self._changed:
                self._there = self._at
                self._changed.notify_all()

    def complete(self, whole: Tensor | None) -> None:
        """Takes what has not come this way from a vector that begins with all of x, if there is one."""
        if whole is not None:
            self._at = self._there
            self.put(whole[self._there : self.x.numel()])

    def wait(self, count: int) -> None:
        """Returns when the first numbers, so many, are there, or nothing more will come; raises what went wrong."""
        with self._changed:
            self._changed.wait_for(lambda: self._there >= count or self._over)
        if self._there < count:
            self._work.result()
