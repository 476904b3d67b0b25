"""Find the changes to a model that a replay would miss: of attributes, hooks, variables and tensors' addresses."""

from collections.abc import Iterable

from torch import Tensor

from pipeline.models.python_state import PythonState, Reachable


class ModelWatch:
    """The Python state that a forward can reach, as it was when this object was made.

    Args:
        versioned: the parameters whose address changes with the version of the weights.
    """

    def __init__(self, reachable: Reachable, versioned: Iterable[Tensor]) -> None:
        self._python_state = PythonState(reachable.holders)
        self._versioned = list(versioned)
        skipped = set(map(id, self._versioned))
        others = [named for key, named in reachable.tensors.items() if key not in skipped and _is_plain(named[1])]
        self._names = [name for name, _ in others]
        self._others = [tensor for _, tensor in others]
        self._memory = [tensor.detach() for tensor in self._others]  # a graph in flight may still read a replaced one
        self._places = list(map(_place, self._others))
        self._training = list(map(_training, self._versioned))

    def change(self) -> str | None:
        """Return the name of something that has changed, or None."""
        for name in self._python_state.changes():
            return name
        for name, tensor, place in zip(self._names, self._others, self._places, strict=True):
            if _place(tensor) != place:
                return name
        if list(map(_training, self._versioned)) != self._training:
            return "a parameter's hooks or requires_grad"
        return None


def _is_plain(tensor: Tensor) -> bool:
    return (tensor.is_cuda or tensor.is_cpu) and not tensor.is_sparse and not tensor.is_inference()


def _place(tensor: Tensor) -> tuple[int, bool, int]:
    """Describe what a graph has fixed of a tensor. That includes the values of one in host memory."""
    return tensor.data_ptr(), tensor.requires_grad, tensor._version if tensor.is_cpu else 0


def _training(parameter: Tensor) -> tuple[bool, int, int]:
    hooks = parameter._backward_hooks or ()
    later_hooks = parameter._post_accumulate_grad_hooks or ()
    return parameter.requires_grad, len(hooks), len(later_hooks)
