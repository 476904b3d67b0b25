"""Keeps streams waiting for NCCL's transfers under `Hardware(ideal_host=True)`.

To an ideal host, a transfer is complete as soon as its end is known, however far ahead that is. Since torch 2.15,
`wait` does nothing for a complete transfer, so a computation would start before its input has arrived.
"""

from collections.abc import Callable
from typing import Any, NamedTuple
from unittest import mock

import torch
import torch.distributed as dist

from tests.cuda_stand_in.runtime import Launch, launches


class _Transfer(NamedTuple):
    work: dist.Work
    end: torch.cuda.Event

    def is_completed(self) -> bool:
        return self.work.is_completed()

    def wait(self) -> None:
        self.work.wait()
        self.end.wait()


def call_with_waits(function: Callable[..., Any], *args: Any) -> Any:
    """Return `function(*args)`, in which every `wait` for a batch of transfers holds up the current stream."""
    launch_batch = dist.batch_isend_irecv
    launched: list[Launch] = []

    def launch_and_mark(operations: list[dist.P2POp]) -> list[_Transfer]:
        works = launch_batch(operations)
        launched.extend(launches(len(launched)))
        end = torch.cuda.ExternalStream(launched[-1].stream).record_event()
        return [_Transfer(work, end) for work in works]

    with mock.patch.object(dist, "batch_isend_irecv", launch_and_mark):
        return function(*args)
