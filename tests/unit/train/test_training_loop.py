"""The trainer's loop, and that the simulators drive the replicas through the same calls."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest import mock

import pytest

from pipeline.errors import Fenced
from pipeline.loading.epochs import Segments, StepSchedule
from pipeline.simulation.events.worker import VirtualWorker
from pipeline.train.loop.fit_loop import FitLoop

SEGMENT = ["begin_segment", "train_segment", "final_sync", "on_sync_point", "next_segment"]
WHOLE_RUN = ["initial_sync", *SEGMENT, *SEGMENT]


class RecordingReplicas:
    """Records every call, and raises `Fenced` in call number `fenced_at`."""

    def __init__(self, fenced_at: int) -> None:
        self.segment = 0
        self.owes_batches = False
        self.fenced_at = fenced_at
        self.calls: list[str] = []
        self.sync_points: list[int] = []  # the segments whose sync point has been completed

    def __getattr__(self, name: str) -> Callable[..., None]:
        def call(*args: Any) -> None:
            self.calls.append(name)
            if len(self.calls) == self.fenced_at + 1:
                raise Fenced("declared lost")
            if name == "on_sync_point":
                self.sync_points.extend(args)
            self.segment += name == "next_segment"

        return call

    @contextmanager
    def rejoin_if_fenced(self) -> Iterator[None]:
        try:
            yield
        except Fenced:
            self.calls.append("rejoin")

    def close(self) -> None:
        return None


@pytest.mark.parametrize("fenced_at", range(len(SEGMENT) + 1))
def test_trainer_and_simulator_make_the_same_calls_wherever_a_pipeline_is_fenced(fenced_at: int) -> None:
    expected = [*WHOLE_RUN[: fenced_at + 1], "rejoin", *SEGMENT, *SEGMENT]
    for loop in (FitLoop.run, VirtualWorker.train):
        replicas = RecordingReplicas(fenced_at)
        worker: Any = mock.Mock(
            replicas=replicas,
            train_segment=replicas.train_segment,
            on_sync_point=replicas.on_sync_point,
            training_time=nullcontext,
            _splits_with_kept_feeds=tuple,
            segments=Segments(
                step_schedule=StepSchedule(batches_per_epoch=5, epochs=2), pipelines=1, global_batches_per_epoch=5
            ),
        )
        loop(worker)
        assert replicas.calls == expected
        is_repeated = WHOLE_RUN[fenced_at] == "next_segment"
        assert replicas.sync_points == ([0, 0, 1] if is_repeated else [0, 1])
        assert replicas.segment == 2
