"""A Gloo barrier whose deadline moves while ranks make start-up progress.

Gloo's own timeouts are fixed, and break the group when they pass. So a thread waits without one, and the caller keeps
the deadline. A peer that exits is still noticed at once.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from pipeline.cluster.progress import ProgressDeadline
from pipeline.core.limits import MAX_TIMEOUT_S

_TAG, _UNUSED_TAG = 2**30, 2**30 + 1  # above those of the transports
_FOR_EVER = timedelta(seconds=MAX_TIMEOUT_S)
_WAKE_S = 5.0


def barrier(group: Any, timeout_s: float) -> None:
    """Return when all ranks of a Gloo group have called it.

    Raises:
        RuntimeError: a rank has gone away, or none has made progress for `timeout_s`. The group is then unusable.
    """
    peers = range(1, group.size()) if group.rank() == 0 else range(1)
    token, errors = torch.zeros(1, dtype=torch.uint8, device="cpu"), list[RuntimeError]()

    def meet() -> None:
        try:
            for transfer in (group.recv, group.send) if group.rank() == 0 else (group.send, group.recv):
                for peer in peers:
                    transfer([token], peer, _TAG).wait(_FOR_EVER)
        except RuntimeError as error:
            errors.append(error)

    deadline, thread = ProgressDeadline(timeout_s), threading.Thread(target=meet, name="barrier", daemon=True)
    thread.start()
    try:
        thread.join(deadline.poll_s)
        while thread.is_alive():
            if deadline.expired():
                raise dist.DistError("timed out")
            thread.join(deadline.poll_s)
    except BaseException:
        for peer in peers:  # a wait that times out closes the group's connections, which wakes the thread
            with suppress(RuntimeError):
                group.recv([token], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))
        thread.join(_WAKE_S)
        raise
    if errors:
        raise errors[0]
