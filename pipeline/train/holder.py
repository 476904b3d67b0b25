"""What a rank lends to its replicas: copies of its stage's state, and the chance to replace it between two programs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch import Tensor

from pipeline.replicas.flat_state import StageVector
from pipeline.stage.executor import Executor
from pipeline.stage.stage import Stage
from pipeline.train.state import States


class StageHolder:
    """`Held` of a stage.

    Args:
        guard: held while weights or optimiser state change. recall: as that of `Held`.
    """

    def __init__(
        self,
        stage: Stage,
        states: States,
        executor: Executor,
        guard: AbstractContextManager[Any],
        recall: Callable[[], bool],
    ) -> None:
        self._stage, self._states, self._executor, self._guard = stage, states, executor, guard
        self.recall = recall

    def read(self) -> Tensor:
        return StageVector(self._stage, buffers=True).read()

    def write(self, x: Tensor) -> None:
        with self._guard:
            StageVector(self._stage, buffers=True).write(x)

    def give(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        with self._guard:
            return self._stage.snapshot(self._tensors()), self._states.values()

    def take(self, tensors: dict[str, Tensor], values: dict[str, Any]) -> dict[str, Tensor]:
        with self._guard:
            self._states.adopt(tensors, values)
        return self._tensors()

    def _tensors(self) -> dict[str, Tensor]:
        return self._states.tensors() | self._stage.frozen_copies()

    def replaced(self, microbatch: int) -> None:
        self._executor.share_tied_weight(microbatch)
