"""How far a GPU has got through its NCCL operations, for hang reports.

Hosts run ahead, so all have queued the same operations when one GPU hangs, and all then wait. Only the GPUs differ:

    queued on every host     1 ── backward ── 2 ── backward ── 3         a compute-stream event before each operation
    a healthy GPU            ● ────────────── ● ────────────── ●         has begun 3
    the one that hangs       ● ───── x        ○                ○         has begun 1
"""

from collections import deque
from typing import Any, override

import torch

from pipeline.core.actions import Action, Op
from pipeline.core.observers import Observer

MAX_EVENTS = 4096  # events per group, far more than a host can run ahead; later marks reuse the events


class GpuProgress(Observer):
    """Marks the operations that a worker queues on `stream`, its compute stream. Any thread may read the progress."""

    ops = frozenset(op for op in Op if op.traits.is_exchange)
    observes_validation = True

    def __init__(self, stream: Any, *, worker: int = 0, pipeline: int = 0) -> None:
        self._stream = stream
        self._worker = worker
        self._pipeline = pipeline
        self._marks: dict[str, deque[tuple[int, Any]]] = {}  # by group: each operation's number, and its event

    @override
    def before(self, action: Action) -> None:
        first, second = sorted((self._worker, action.peer))
        self.mark(f"stages {first} and {second} in pipeline {self._pipeline}")

    def mark(self, group: str) -> None:
        """Record that an operation is queued next. All ranks that take part in it must give the same `group`."""
        if group not in self._marks:
            self._marks[group] = deque()
        marks = self._marks[group]
        number = marks[-1][0] + 1 if marks else 1
        event = None
        if len(marks) == MAX_EVENTS:
            _, event = marks.popleft()
        marks.append((number, self._stream.record_event(event)))

    def read(self) -> tuple[bool, dict[str, int]]:
        """Return whether the GPU has unfinished work, and how many operations of each group it has begun."""
        with torch.cuda.device(self._stream.device):  # another thread would create a context on GPU 0
            is_busy = not self._stream.query()
            return is_busy, {group: _begun(marks.copy()) for group, marks in self._marks.copy().items()}


def _begun(marks: deque[tuple[int, Any]]) -> int:
    for number, event in reversed(marks):
        if event.query():
            return int(number)
    return marks[0][0] - 1 if marks else 0
