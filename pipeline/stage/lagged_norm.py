"""Gradient clipping and loss scaling without a barrier, from norms that are S updates old (S workers).

With q(w, n) the squared norm of worker w's unscaled gradient in update n:

    clipping     worker w divides by the root of q(w, n) + the sum of q(v, n - S) over the other workers v
    overflow     worker w skips update n if q(w, n) is not finite; the others keep using its last finite q
    loss scale   update n's scale follows from which q(v, m) were finite for m <= n - S, so all workers agree on it

The lag is fixed by the program (`schedules/passes.py`), not by when messages arrive, so runs repeat. At a drain
all outstanding norms are received. Before the first ones arrive, the other workers count as 0.

Between GPUs, unless the loss is scaled, the clipping stays on the device (`clip`). The host reads q(w, n) only before
update n + 1, and sends it then, so the GPU's queue never runs empty.

A spike is thus clipped where it occurs, and also shortens the other workers' step S updates later. A tied weight counts
at its owner. Replicas that combine gradients clip and skip alike; otherwise each pipeline goes by its own norms.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.stage.stage import Stage
from pipeline.transport.device_wait import DEFAULT_WAITER, DeviceWaiter
from pipeline.transport.protocol import Transport

CHANNEL = "N"


class _Sent(NamedTuple):
    """An update for which the other workers' norms have not been received yet."""

    microbatch: int
    square: float
    loss_scale: float


class LaggedNorm:
    """One worker's side of the lagged rule.

    Attributes:
        squares: per worker, this one included, the last finite squared norm that all workers know of.
    """

    def __init__(
        self, stage: Stage, transport: Transport, *, position: int, workers: int, waiter: DeviceWaiter = DEFAULT_WAITER
    ) -> None:
        self._waiter = waiter
        self._unsent: tuple[Tensor, Any] | None = None  # the last update's squares, and the event of their copy
        self._stage = stage
        self._transport = transport
        self._others = [worker for worker in range(workers) if worker != position]
        self._sent = deque[_Sent]()
        self.squares = [0.0] * workers

    def send_and_clip(self, microbatch: int) -> bool:
        """Send this update's norm, and unscale and clip its gradients; return False to skip it (overflow)."""
        updater = self._stage.updater
        square = self._send(microbatch, updater.gradient_squares())
        return updater.unscale_and_clip(exact_sum([square, *(self.squares[worker] for worker in self._others)]))

    def clip(self) -> None:
        """Clip this update's gradients without waiting for the device, and keep its norm for `send`."""
        updater = self._stage.updater
        squares = updater.gradient_squares()
        updater.clip_on_device(squares.sum() + exact_sum(self.squares[worker] for worker in self._others))
        on_host = squares.to("cpu", non_blocking=True)
        self._unsent = on_host, torch.cuda.current_stream(squares.device).record_event() if squares.is_cuda else None

    def send(self, microbatch: int) -> None:
        """Send the norm that `clip` has kept, of the update that ended with `microbatch`."""
        assert self._unsent is not None
        squares, copied = self._unsent
        self._unsent = None
        if copied is not None:
            self._waiter.wait_event(copied, "an earlier backward pass")
        self._send(microbatch, squares)

    def _send(self, microbatch: int, squares: Tensor) -> float:
        square = exact_sum(squares.tolist())
        self._sent.append(_Sent(microbatch, square, self._stage.updater.scaler.scale))
        message = (torch.tensor([square], dtype=torch.float64, device="cpu"),)
        for worker in self._others:
            self._transport.send(worker, CHANNEL, microbatch, message)
            self._transport.post(worker, CHANNEL, self._sent[0].microbatch)
        return square

    def receive(self, microbatch: int) -> None:
        """Receive the other workers' norms of the update that ended with `microbatch`, and adapt the loss scale."""
        sent = self._sent.popleft()
        squares = [sent.square] * len(self.squares)
        for worker in self._others:
            squares[worker] = float(self._transport.recv(worker, CHANNEL, microbatch)[0])
        self.squares = [new if math.isfinite(new) else old for new, old in zip(squares, self.squares, strict=True)]
        self._stage.updater.adapt_loss_scale(all(map(math.isfinite, squares)), used=sent.loss_scale)

    def restore(self, squares: Sequence[float]) -> None:
        """Continue from stored `squares`; if they come from another number of workers, divide their sum equally."""
        workers = len(self.squares)
        self.squares = list(squares) if len(squares) == workers else [exact_sum(squares) / workers] * workers


def exact_sum(squares: Iterable[float]) -> float:
    """Return the sum, rounded once, so that it does not depend on the order or grouping of its terms."""
    try:
        return math.fsum(squares)
    except OverflowError:  # the squares are finite, but their sum is not
        return math.inf
