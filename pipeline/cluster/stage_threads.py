"""The stages of one pipeline when they are threads of one process, and so have no process group."""

import threading
from typing import Any, TypeVar

from pipeline.errors import PeerLost, UserError

T = TypeVar("T")


class StageThreads:
    """Lets the threads of a pipeline see each other's objects; they share one instance."""

    def __init__(self, stages: int, *, timeout_s: float) -> None:
        self._values: list[Any] = [None] * stages
        self._barrier = threading.Barrier(stages, timeout=timeout_s)
        self._timeout_s = timeout_s

    def gather(self, stage: int, value: T | UserError) -> list[T]:
        """Return the value of every stage, not copied. All stages call it.

        Raises:
            UserError: a stage has passed this error as its value.
            PeerLost: a stage has not called in time.
        """
        self._values[stage] = value
        self._wait(stage)
        values = list(self._values)
        self._wait(stage)  # the next call would overwrite the values
        for gathered in values:
            if isinstance(gathered, UserError):
                raise UserError(str(gathered))
        return values

    def _wait(self, stage: int) -> None:
        try:
            self._barrier.wait()
        except threading.BrokenBarrierError:
            raise PeerLost(f"stage {stage} waited {self._timeout_s:g} s for the other stages' threads") from None
