"""Gloo operations with a `ProgressDeadline`, which moves while other ranks make progress.

Gloo fixes an operation's timeout when it begins. So the operation gets no timeout, and the ticker's thread watches the
deadline. When the deadline passes, that thread closes the group's connections, as Gloo's own timeout would.
"""

from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.core.progress import BOARD, TICKER, ProgressDeadline

_FOR_EVER = timedelta(seconds=MAX_TIMEOUT_S)
_UNUSED_TAG = 2**30 + 1
_CPU = torch.device("cpu")


class GlooWait:
    """A context for waits on a group. It yields the timeout to give to `Work.wait`.

    Args:
        group: None for a rank that is alone. The group's NCCL operations keep torch's timeout.
        of_collectives: whether the body launches collectives, which take their timeout from the group.

    Raises:
        RuntimeError: the deadline has passed. The group is then unusable.
    """

    def __init__(self, group: dist.ProcessGroup | None, timeout_s: float, *, of_collectives: bool = True) -> None:
        # without a progress board, Gloo's timeout suffices
        self._group: Any = group if BOARD.values is not None else None
        self._timeout_s = timeout_s
        self._of_collectives = of_collectives
        self._deadline = ProgressDeadline(timeout_s)
        self._wake_ups = 0

    def __enter__(self) -> timedelta:
        if self._group is None:
            return timedelta(seconds=self._timeout_s)
        if self._of_collectives:
            self._group._get_backend(_CPU).set_timeout(_FOR_EVER)
        TICKER.add(self._check)
        return _FOR_EVER

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._group is None:
            return
        TICKER.remove(self._check)
        if self._of_collectives:
            self._group._get_backend(_CPU).set_timeout(timedelta(seconds=self._timeout_s))
        if self._wake_ups and isinstance(error, RuntimeError):
            raise dist.DistError("timed out") from None

    def _check(self) -> None:
        if self._wake_ups or self._deadline.expired():
            self._wake_ups += 1
            # With several network interfaces, the tag chooses the interface whose connections close.
            _close_connections(self._group, tag=_UNUSED_TAG + self._wake_ups)


def _close_connections(group: Any, *, tag: int) -> None:
    """Make the waits of other threads on a Gloo group fail, by a receive that times out."""
    token = torch.zeros(1, dtype=torch.uint8, device="cpu")
    for peer in range(group.size()):
        if peer != group.rank():
            with suppress(RuntimeError):
                group.recv([token], peer, tag).wait(timedelta(milliseconds=1))
