"""A forward that fails on one stage: its error reaches the program, or all stages undo it."""

import random
import traceback
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from pipeline.models.nested import Node, decode
from pipeline.split.attributes import Attributes
from pipeline.split.link import class_name, encode, find_subclass, not_sendable
from pipeline.split.refusal import refusal

SAVED_BYTES = 64 << 10  # a buffer up to this size, such as BatchNorm's, is copied before a call that may be undone


def describe_error(error: Exception, stage: int) -> Node:
    """Describe an error by the names of its classes, and by its values; values that are objects become text."""
    args = error.args
    if isinstance(error, OSError):  # an OSError's `args` lack the file names
        args = tuple(OSError.__reduce__(error)[1])
    return {
        "classes": [class_name(kind) for kind in type(error).__mro__],
        "values": encode([args, vars(error)], str, str),
        "trace": f"on stage {stage}:\n{''.join(traceback.format_exception(error))}",
    }


def rebuild_error(node: Node) -> Exception:
    """Return an error of the first of the described classes that this process has."""
    kinds = (find_subclass(Exception, name) for name in node["classes"])
    kind: Any = next(filter(None, kinds), RuntimeError)
    args, attributes = decode(node["values"], not_sendable)
    error: Exception = kind.__new__(kind, *args)  # the class's `__init__` may take other arguments
    with suppress(TypeError):
        next(base for base in kind.__mro__ if base.__module__ == "builtins").__init__(error, *args)
    vars(error).update(attributes)
    error.__cause__ = RuntimeError(node["trace"])
    return error


class Undo:
    """One stage's state before a call that the program repeats locally if the stages cannot follow it."""

    def __init__(self, attributes: Attributes, device: torch.device) -> None:
        self._attributes = attributes
        self._device = device
        self._python_state = attributes.agreed
        self._generators = random.getstate(), np.random.get_state(), torch.get_rng_state()
        self._gpu_generator = torch.cuda.get_rng_state(device) if device.type == "cuda" else None
        self._values: list[tuple[Tensor, Tensor]] = []
        self._versions: list[tuple[str, Tensor, int]] = []
        for name, tensor in attributes.tensors.values():
            if type(tensor) not in (Tensor, torch.nn.Parameter) or tensor.is_inference():
                continue
            is_buffer = type(tensor) is Tensor and tensor.layout is torch.strided and tensor.is_contiguous()
            if is_buffer and tensor.nbytes <= SAVED_BYTES:
                self._values.append((tensor, tensor.detach().clone()))
            else:
                self._versions.append((name, tensor, tensor._version))

    def restore(self) -> None:
        for name, tensor, version in self._versions:
            if tensor._version != version:
                raise refusal(
                    f"a call of the split model failed after modifying {name.strip()}, so it cannot be retried in the "
                    "script's process; make sure that every call runs the same layers as the first"
                )
        for tensor, value in self._values:
            tensor.data.copy_(value)
        self._python_state.restore()
        self._attributes.look()
        python_state, numpy_state, torch_state = self._generators
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
        if self._gpu_generator is not None:
            torch.cuda.set_rng_state(self._gpu_generator, self._device)
