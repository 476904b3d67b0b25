"""The best validation's weights in host memory, for --load-best-model-at-end without --checkpoint or with --replan."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from pipeline.checkpointing.base_weights import by_reference
from pipeline.checkpointing.frozen_weights import BEST
from pipeline.stage.stage import Stage
from pipeline.stage.weight_average import WeightAverage
from pipeline.stage.weights import parameter_refs
from pipeline.train.saving.stateful import Shapes, weights_with_average


class BestWeights:
    """A copy of one stage's weights. It is a `Stateful`, so that a replica that joins later gets it too.

    Args:
        guard: held while the weights change, or another thread reads the state.
        average: the moving average of the weights, which is copied with them.

    Attributes:
        step: the step at which the copy was made; None if there is no copy.
    """

    name = "best weights"
    shared = True
    kinds = frozenset[str]()

    def __init__(self, stage: Stage, guard: AbstractContextManager[Any], average: WeightAverage | None = None) -> None:
        self._stage = stage
        self._guard = guard
        self._weights = weights_with_average(stage, average)
        self._values: dict[str, dict[str, Any]] = {}  # copy of `self._weights.values()`
        self._copies: dict[str, Tensor] = {}
        self.step: int | None = None

    def keep(self, step: int) -> None:
        """Copy the stage's own and borrowed weights, replacing the earlier copy."""
        with self._guard:
            self._copies.clear()  # first, so that two copies are never in memory
            borrowed = self._stage.state.borrowed_state() | self._stage.state.frozen_copies()
            live = self._weights.tensors() | by_reference(self._stage, borrowed)
            self._copies = self._stage.state.copy_state(live)
            self._values = self._weights.values()
            self.step = step

    def restore(self) -> None:
        """Give the stage the weights of the copy."""
        with self._guard:
            self._weights.copy_from(self._copies, self._values)

    def tensors(self) -> dict[str, Tensor]:
        return {BEST + name: tensor for name, tensor in self._copies.items()}

    def values(self) -> dict[str, Any]:
        return {} if self.step is None else {"step": self.step, "states": self._values}

    def accepts(self, kind: str) -> bool:
        return kind.startswith(BEST)

    def load_targets(self, shapes: Shapes) -> dict[str, Tensor]:
        """Return the tensors to load, without the weights of other stages' modules, which a snapshot also has."""
        stage = self._stage
        offered = [name for name in shapes if name.startswith(BEST)]
        if not offered:
            return {}
        aliases = (f"model.{name}" for name, _, _ in parameter_refs(stage.modules))
        local_names = (*stage.state.model_state(), *stage.state.borrowed_state(), *stage.state.homes(), *aliases)
        local_modules = {BEST + name.rpartition(".")[0] for name in local_names}
        targets = {}
        for name in offered:
            is_weight = name.startswith(f"{BEST}model.")
            module = name.rpartition(".")[0]
            if not is_weight or module in local_modules:
                targets[name] = torch.empty(0, device="meta")
        return targets

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        self._copies = {name.removeprefix(BEST): tensor for name, tensor in tensors.items()}
        self.step = values.get("step")
        self._values = values.get("states", {})
