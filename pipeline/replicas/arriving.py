"""A vector that comes from its first number on, while somebody uses what is there: `early_gradients` for the way back.

x    | there | there | there | as it was ...      put(slice) ──►
                             ^ wait(n) has returned for all n up to here
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Condition

import torch
from torch import Tensor

from pipeline.replicas.background import Background


class Arriving:
    """x, (n,), for one thread that fills it and others that read; what never comes stays as it was."""

    def __init__(self, x: Tensor) -> None:
        self.x = x
        self._at = 0  # where the next numbers go
        self._there = 0
        self._over = False
        self._changed = Condition()
        self._work: Future[None]

    def bring(self, work: Callable[[], object], background: Background) -> None:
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
