"""A block under `torch.compile`: for fixed shapes first, and for dynamic ones once that block meets another shape.

Torch's own rule looks at a class's code, so it would make all blocks of a class dynamic as soon as two differ in width.
It would also run a full batch on the dynamic code that a short one has asked for.
"""

from collections.abc import Callable
from typing import Any

import torch

from pipeline.core import patches
from pipeline.models.tensor_access import tensors_in
from pipeline.torch_internals import compiled_frames, import_dynamo

MAX_VARIANTS = 128  # per class of block: widths x train or eval x fixed or dynamic
MAX_FIXED_SHAPES = 2
STEADY_CALLS = 64  # a shape that comes this often in a row gets fixed code too, as after a short first batch
MAX_FIXED_COMPILATIONS = 6  # more come from a Python number that keeps changing, which dynamic code takes as an input


class CompiledBlock:
    """Calls a module or a function in compiled form. Blocks of one class share their code."""

    def __init__(self, block: Callable[..., Any], *, backend: str | Callable[..., Any]) -> None:
        config = import_dynamo().config  # beyond the limit, which those blocks share too, they would run uncompiled
        patches.RECOMPILE_LIMIT.set(config, recompile_limit=max(config.recompile_limit, MAX_VARIANTS))
        self._fixed = torch.compile(block, dynamic=False, backend=backend)
        self._dynamic = torch.compile(block, dynamic=True, backend=backend)
        self._fixed_shapes: list[list[torch.Size]] = []
        self._fixed_compilations = 0
        self._last_shapes: list[torch.Size] = []
        self._repeats = 0

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        shapes = [tensor.shape for tensor in tensors_in((args, kwargs))]
        if self._fixed_compilations >= MAX_FIXED_COMPILATIONS or not self._is_fixed(shapes):
            return self._dynamic(*args, **kwargs)
        before = compiled_frames()
        result = self._fixed(*args, **kwargs)
        self._fixed_compilations += compiled_frames() > before
        return result

    def _is_fixed(self, shapes: list[torch.Size]) -> bool:
        self._repeats = self._repeats + 1 if shapes == self._last_shapes else 1
        self._last_shapes = shapes
        if shapes in self._fixed_shapes:
            return True
        is_steady = self._repeats == STEADY_CALLS and len(self._fixed_shapes) < MAX_FIXED_SHAPES
        if self._fixed_shapes and not is_steady:
            return False
        self._fixed_shapes.append(shapes)
        return True
