"""Overlap communication with computation: send gradients during the backward, and use a vector while it arrives.

The backward finishes the last parameters first, so `EarlyGradients` sends the flat gradient from its end:

    parameters     0 1 2 3 4 5
    final so far         3 4 5        may be sent; 2 waits for 3 if it is final first

The next forward needs the first parameters first, so `IncomingVector` is filled from its start:

    x    | new | new | new | old ...      put(values) ──►
                           ^ wait(n) has returned for all n up to here
"""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from threading import Condition

import torch
from torch import Tensor

from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.flat_params import StageVector
from pipeline.stage.weights import Weights

LEAST = 1 << 16  # the fewest elements that are worth a message


class EarlyGradients:
    """Sends the tail of the flat gradient during the backward, whenever enough more of it is final.

    Args:
        late: names of the (tied) parameters that receive more gradient after the backward.
        send: called in the background with the vector and the offset from which it is final.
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
        self._weights = weights
        self._vector = vector
        self._send = send
        self._background = background
        self._parts = vector.parts
        self._indices = {part.name: place for place, part in enumerate(self._parts)}
        self._flat = vector.empty()
        self._previous = vector.empty()
        self._views = vector.parameters(self._flat)
        self._open = False
        self._missing: set[int] = set()
        self._sent = 0  # the offset from which the gradient has been sent
        self._pending: list[Future[None]] = []
        for index, slot in enumerate(weights.slots):
            if slot.name not in late:
                weights.on_gradient(index, partial(self._arrived, slot.name))

    def open(self) -> None:
        """Start sending: the next backward is the last before the update, so its gradients are final.

        Two buffers alternate, because the previous update's gradient may still be in use.
        """
        self._open = True
        self._missing = set(range(len(self._parts)))
        self._flat, self._previous = self._previous, self._flat
        self._views = self._vector.parameters(self._flat)
        self._sent = self._flat.numel()

    @torch.no_grad()
    def _arrived(self, name: str, parameter: Tensor) -> None:
        gradient = parameter.grad
        if not self._open or gradient is None:
            return
        self._views[name].copy_(gradient)
        self._missing.discard(self._indices[name])
        last = max(self._missing, default=-1)
        start = self._parts[last + 1].start if last + 1 < len(self._parts) else self._flat.numel()
        if self._sent - start >= LEAST:
            self._sent = start  # more of the gradient may be final when the send runs, and is sent too
            self._pending.append(self._background.start(lambda: self._send(self._flat, self._sent)))

    @torch.no_grad()
    def finish(self) -> Tensor:
        """Wait for the pending sends, and return the whole flat gradient, (weights,); raises their errors."""
        slots = self._weights.slots
        gradients = self._weights.gradients
        for slot, gradient in zip(slots, gradients, strict=True):
            if self._indices[slot.name] in self._missing:
                view = self._views[slot.name]
                if gradient is None:
                    view.zero_()
                else:
                    view.copy_(gradient)
        self.wait()
        return self._flat

    def wait(self) -> None:
        """Wait for the pending sends, for callers that do not need the flat gradient."""
        self._open = False
        pending = self._pending
        self._pending = []
        for sent in pending:
            sent.result()


EarlyGradientsFactory = Callable[[Callable[[Tensor, int], None]], EarlyGradients]  # takes the `send` callback


class IncomingVector:
    """A vector `x`, (n,), that one thread fills from its start while others read; elements that never arrive stay."""

    def __init__(self, x: Tensor) -> None:
        self.x = x
        self._offset = 0  # the offset of the next values
        self._arrived_count = 0
        self._ended = False
        self._changed = Condition()
        self._work: Future[None]

    def fill_with(self, work: Callable[[], object], background: BackgroundRunner) -> None:
        """Start `work`, which fills the vector, in the background; call this before `wait`. `work` must have a
        deadline.
        """

        def run() -> None:
            try:
                work()
            finally:
                with self._changed:
                    self._ended = True
                    self._changed.notify_all()

        self._work = background.start(run)

    def begin(self) -> None:
        """Restart at the first element, as when a request is retried."""
        self._offset = 0

    @torch.no_grad()
    def put(self, values: Tensor) -> None:
        """Append the next values, (m,). Elements that arrived before are not rewritten: they may be in use."""
        start = self._offset
        self._offset = self._offset + values.numel()
        if self._offset > self._arrived_count:
            self.x[start : self._offset].copy_(values)
            with self._changed:
                self._arrived_count = self._offset
                self._changed.notify_all()

    def complete(self, whole: Tensor | None) -> None:
        """Fill the elements that have not arrived from the start of `whole`, if it is given."""
        if whole is not None:
            self._offset = self._arrived_count
            self.put(whole[self._arrived_count : self.x.numel()])

    def wait(self, count: int) -> None:
        """Wait until the first `count` elements have arrived or the transfer has ended; raises its error."""
        with self._changed:
            self._changed.wait_for(lambda: self._arrived_count >= count or self._ended)
        if self._arrived_count < count:
            self._work.result()
