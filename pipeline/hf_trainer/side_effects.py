"""Notice when a script's code does more in an evaluation than return a result.

In the pipeline such code runs once per micro-batch, and runs to its end on the last stage only. What it records would
then be missing on the main rank, and its random numbers would differ from the stock class's.
"""

import random
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from pipeline.models.modes import all_modules
from pipeline.models.python_state import PythonState, Reachable

MAX_COPIED_ELEMENTS = 1 << 20  # a larger tensor or array is assumed to be data, not a running total
_TRANSPARENT = (type(None), int, float, str, list, tuple, dict, set, torch.Tensor, np.ndarray, np.generic)


class SideEffects:
    """Remembers the state that some code, and a model's forward hooks, can reach now.

    Args:
        code: name -> a function, a class or an object.
        owners: name -> an object whose attributes the code may set; the attributes' values are not searched.
        other_models: further models, such as a teacher; they are not searched either.
    """

    def __init__(
        self,
        model: nn.Module,
        device: torch.device,
        code: Mapping[str, Any],
        owners: Mapping[str, object],
        other_models: Sequence[nn.Module],
    ) -> None:
        self._models = [model, *other_models]
        of_code = Reachable(None, code, skip=self._models)
        attributes = {name: vars(owner) for name, owner in owners.items()}
        self._holders = of_code.holders | attributes
        self._of_code = PythonState(self._holders)
        self._tensors = [
            (name, tensor, tensor._version, tensor.detach().clone())
            for name, tensor in of_code.tensors.values()
            if not tensor.is_meta and not tensor.is_inference() and tensor.numel() <= MAX_COPIED_ELEMENTS
        ]
        self._arrays = [
            (name, array, array.copy()) for name, array in of_code.arrays.values() if array.size <= MAX_COPIED_ELEMENTS
        ]

        self._hooks: list[Any] = []
        for module in all_modules(model):
            self._hooks += [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]
        of_hooks = self._reach_hooks()
        self._of_hooks = PythonState(of_hooks.holders)
        self._kept_by_hooks = _activations_in(of_hooks)

        # Records grow long over many evaluations.
        long_lists = [*of_code.long_lists.values(), *of_hooks.long_lists.values()]
        self._lengths = [(name, values, len(values)) for name, values in long_lists]

        generators = {"torch": torch.default_generator, "numpy": np.random.mtrand._rand, "random": random._inst}
        if device.type == "cuda":
            generators["cuda"] = torch.cuda.default_generators[device.index]
        self._generators = PythonState(generators)

    def _reach_hooks(self) -> Reachable:
        return Reachable(None, {"hooks": tuple(self._hooks)}, skip=self._models)

    def describe(self) -> str | None:
        """Return the first effect so far, if any. Hooks may count calls and note shapes, as they do in training."""
        changed = list(self._of_code.changes())
        changed += [name for name, tensor, version, _ in self._tensors if tensor._version != version]
        changed += [name for name, array, before in self._arrays if array.tobytes() != before.tobytes()]
        changed += [name for name, values, length in self._lengths if len(values) != length]
        if changed:
            return f"the evaluation code changes {changed[0]}"
        if _activations_in(self._reach_hooks()).keys() - self._kept_by_hooks.keys():
            return "a forward hook keeps activations"
        if self._generators.changes():
            return "the evaluation code draws random numbers"
        return None

    def has_stored_an_object(self) -> bool:
        """Whether the code has stored, in a dict or an attribute, an object whose later changes may go unnoticed."""
        places = [(self._holders[name], key) for name, key in self._of_code.changes().values() if key is not None]
        return any(not isinstance(dict.get(holder, key), _TRANSPARENT) for holder, key in places)

    def undo(self) -> None:
        """Restore the state."""
        self._of_code.restore()
        self._of_hooks.restore()
        self._generators.restore()
        for _, values, length in self._lengths:
            del values[length:]
        for _, tensor, version, value in self._tensors:
            if tensor._version != version:
                tensor.detach().copy_(value)
        for _, array, before in self._arrays:
            if array.tobytes() != before.tobytes():
                array[...] = before


def _activations_in(reached: Reachable) -> dict[int, Any]:
    """Return the tensors, arrays and lists of floats by their ids. No id is reused while the result is held."""
    lists = [holder for holder in reached.holders.values() if isinstance(holder, list)]
    float_lists = {id(values): values for values in lists if values and isinstance(values[0], float)}
    return {**reached.tensors, **reached.arrays, **float_lists}
