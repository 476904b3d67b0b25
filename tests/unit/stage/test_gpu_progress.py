"""A GPU's progress counts the operations that it has reached, and not those that its host has queued."""

from contextlib import nullcontext

import pytest
import torch

from pipeline.stage import gpu_progress
from pipeline.stage.gpu_progress import GpuProgress


class Event:
    def __init__(self, stream):
        self.stream = stream
        self.position = 0

    def query(self):
        return self.position <= self.stream.reached


class Stream:
    """Has queued `recorded` events, of which the GPU has reached the first `reached`."""

    device = None

    def __init__(self):
        self.recorded = 0
        self.reached = 0
        self.events = set()

    def record_event(self, event):
        self.recorded += 1
        event = event or Event(self)
        event.position = self.recorded
        self.events.add(event)
        return event

    def query(self):
        return self.reached == self.recorded


@pytest.mark.parametrize(
    ("reached", "progress"),
    [(20, (False, {"a": 10, "b": 10})), (15, (True, {"a": 8, "b": 7})), (12, (True, {"a": 6, "b": 6}))],
)
def test_only_the_operations_that_the_gpu_has_reached_count_and_events_are_reused(monkeypatch, reached, progress):
    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    monkeypatch.setattr(gpu_progress, "MAX_EVENTS", 4)
    stream = Stream()
    gpu = GpuProgress(stream)
    for group in "ab" * 10:
        gpu.mark(group)
    stream.reached = reached
    assert gpu.read() == progress
    assert len(stream.events) == 8
