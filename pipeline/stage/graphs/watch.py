"""Find the changes to a model that a replay would miss: of attributes, hooks, variables and tensors' addresses."""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.models.python_state import PythonState, Reachable
from pipeline.stage.graphs.named_state import MAX_ELEMENTS, Computed, NamedState, fingerprint
from pipeline.torch_internals import compiled_frames

_HOOK_KINDS = ("forward_pre_hooks", "forward_hooks", "backward_pre_hooks", "backward_hooks")


class StageState:
    """All that a stage's passes can reach: the state of its modules, and whatever the user's code names.

    Args:
        reachable: the state of the stage's modules and of its loss.
        code: name -> a function that the passes call besides the modules.
        elsewhere: the ids of the modules that other stages run.

    Attributes:
        holders, tensors, arrays: as in `Reachable`.
        further_holders: the holders that `reachable` lacks.
        writable: the tensors that a kernel may write without saying so: buffers, and those that the code names.
        opaque: the name of something that the code reads and that cannot be compared, or None.
    """

    def __init__(self, reachable: Reachable, code: Mapping[str, Any], elsewhere: Collection[int] = ()) -> None:
        tables = {f"global_{kind}": vars(torch.nn.modules.module)[f"_global_{kind}"] for kind in _HOOK_KINDS}
        hooks = {f"{name}[{key}]": hook for name, table in tables.items() for key, hook in table.items()}
        named = NamedState(reachable.modules, {**code, **hooks}, elsewhere)
        outside = Reachable(None, named.modules, functions=False)
        self.reachable = reachable
        self.further_holders = named.holders | outside.holders | tables
        self.computed = named.computed
        self.tensors = named.tensors | outside.tensors | reachable.tensors
        self.arrays = named.arrays | outside.arrays | reachable.arrays
        self.opaque = named.opaque
        modules = [module for _, module in (reachable.modules | outside.modules).values()]
        tensors = [buffer for module in modules for buffer in module.buffers(recurse=False)]
        # Operators declare their other writes, which a trial then undoes; the kernels of compiled code do not.
        may_hide_writes = compiled_frames() > 0 and any(name.endswith("_") for name in named.names)
        tensors += (tensor for _, tensor in named.tensors.values() if may_hide_writes or tensor.numel() <= MAX_ELEMENTS)
        if may_hide_writes:
            tensors += (tensor for _, tensor in self.tensors.values() if type(tensor) is nn.Parameter)
        self.writable = [tensor for tensor in tensors if _is_ordinary(tensor) and not tensor.requires_grad]

    def save_further(self) -> Callable[[], None]:
        """Return a function that restores the Python state that a `ForwardState` of `reachable` leaves out."""
        python_state = PythonState(self.further_holders)
        arrays = [(array, array.copy()) for _, array in self.arrays.values() if _is_small(array)]
        memories = [(tensor, tensor.data) for _, tensor in self.tensors.values() if _is_ordinary(tensor)]
        values = [(computed, computed.value()) for computed in self.computed]

        def restore() -> None:
            python_state.restore()
            for tensor, memory in memories:
                if tensor.data_ptr() != memory.data_ptr() and not tensor.requires_grad:
                    tensor.data = memory
            for array, before in arrays:
                if array.tobytes() != before.tobytes():
                    np.copyto(array, before)
            for computed, value in values:
                if computed.write is not None and fingerprint(computed.value()) != fingerprint(value):
                    with suppress(AttributeError, TypeError):  # it can only be read
                        computed.write(value)

        return restore


class ModelWatch:
    """The state that a stage's passes can reach, as it was when this object was made.

    Args:
        versioned: the parameters whose address changes with the version of the weights.
    """

    def __init__(self, state: StageState, versioned: Iterable[Tensor]) -> None:
        self._python_states = PythonState(state.reachable.holders), PythonState(state.further_holders)
        self._versioned = list(versioned)
        skipped = set(map(id, self._versioned))
        others = [named for key, named in state.tensors.items() if key not in skipped and _is_plain(named[1])]
        self._names = [name for name, _ in others]
        self._others = [tensor for _, tensor in others]
        self._memory = [tensor.detach() for tensor in self._others]  # a graph in flight may still read a replaced one
        self._places = list(map(_place, self._others))
        self._training = list(map(_training, self._versioned))
        on_host = [*state.arrays.values(), *(named for named in others if named[1].is_cpu)]
        computed = [*state.computed, *(Computed(name, partial(_itself, value)) for name, value in on_host)]
        self._values = [(each, fingerprint(each.value())) for each in computed]

    def change(self) -> str | None:
        """Return the name of something that has changed, or None."""
        for python_state in self._python_states:
            for name in python_state.changes():
                return name
        for name, tensor, place in zip(self._names, self._others, self._places, strict=True):
            if _place(tensor) != place:
                return name
        for computed, before in self._values:
            if fingerprint(computed.value()) != before:
                return computed.name
        if list(map(_training, self._versioned)) != self._training:
            return "a parameter's hooks or requires_grad"
        return None


def _itself(value: Any) -> Any:
    return value


def _is_small(array: np.ndarray[Any, Any]) -> bool:
    return array.size <= MAX_ELEMENTS


def _is_plain(tensor: Tensor) -> bool:
    return (tensor.is_cuda or tensor.is_cpu) and tensor.layout is torch.strided and not tensor.is_inference()


def _is_ordinary(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and _is_plain(tensor)


def _place(tensor: Tensor) -> tuple[int, bool, int]:
    """Describe what a graph has fixed of a tensor. That includes the values of one in host memory."""
    return tensor.data_ptr(), tensor.requires_grad, tensor._version if tensor.is_cpu else 0


def _training(parameter: Tensor) -> tuple[bool, int, int]:
    hooks = parameter._backward_hooks or ()
    later_hooks = parameter._post_accumulate_grad_hooks or ()
    return parameter.requires_grad, len(hooks), len(later_hooks)
