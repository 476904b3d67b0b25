"""A block under `torch.compile`: for fixed shapes first, and for dynamic ones once that block meets another shape.

Torch's own rule looks at a class's code, so it would make all blocks of a class dynamic as soon as two differ in width.
It would also run a full batch on the dynamic code that a short one has asked for.
"""

from collections.abc import Callable
from typing import Any

import torch

from pipeline.core import patches
from pipeline.models.tensor_access import tensors_in
from pipeline.torch_internals import compiled_frames, import_dynamo, is_in_dispatch_mode

MAX_VARIANTS = 128  # per class of block: widths x train or eval x fixed or dynamic
MAX_FIXED_SHAPES = 2
STEADY_CALLS = 64  # a shape that comes this often in a row gets fixed code too, as after a short first batch
MAX_FIXED_COMPILATIONS = 6  # more come from a Python number that keeps changing, which dynamic code may take as input
MAX_DYNAMIC_COMPILATIONS = 8  # torch's own limit; dynamic code too is fixed to a module's integers and dropout's rate


def raise_recompile_limit() -> None:
    """Let each class have `MAX_VARIANTS`; beyond the limit, which its blocks share, they would run uncompiled."""
    config = import_dynamo().config
    patches.RECOMPILE_LIMIT.set(config, recompile_limit=max(config.recompile_limit, MAX_VARIANTS))


def shapes_of(arguments: Any) -> list[torch.Size]:
    return [tensor.shape for tensor in tensors_in(arguments)]


class CompiledBlock:
    """Calls a module or a function in compiled form. Blocks of one class share their code.

    Once a block has compiled too often, it runs the code that it has where that fits, and is eager otherwise.

    Args:
        exhausted: the classes, each with "fixed" or "dynamic", of which a block has reached that limit. A stage's
            blocks share this set, or the next block of the class would go on compiling.
    """

    def __init__(
        self,
        block: Callable[..., Any],
        *,
        backend: str | Callable[..., Any],
        exhausted: set[tuple[type, str]] | None = None,
    ) -> None:
        raise_recompile_limit()
        self._class = type(block)
        self._calls = {
            "fixed": torch.compile(block, dynamic=False, backend=backend),
            "dynamic": torch.compile(block, dynamic=True, backend=backend),
        }
        self._without_compiling = import_dynamo().run(block)
        self._compilations_left = {"fixed": MAX_FIXED_COMPILATIONS, "dynamic": MAX_DYNAMIC_COMPILATIONS}
        self._exhausted = set() if exhausted is None else exhausted
        self._fixed_shapes: list[list[torch.Size]] = []
        self._last_shapes: list[torch.Size] = []
        self._repeats = 0

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        has_old_code = (self._class, "fixed") in self._exhausted and shapes_of((args, kwargs)) in self._fixed_shapes
        if has_old_code and is_in_dispatch_mode():  # a trial of CUDA graphs that were captured from it
            return self._without_compiling(*args, **kwargs)
        is_fixed = (self._class, "fixed") not in self._exhausted and self._is_fixed(shapes_of((args, kwargs)))
        kind = "fixed" if is_fixed else "dynamic"
        if (self._class, kind) in self._exhausted:
            return self._without_compiling(*args, **kwargs)
        before = compiled_frames()
        result = self._calls[kind](*args, **kwargs)
        self._compilations_left[kind] -= compiled_frames() > before
        if not self._compilations_left[kind]:
            self._exhausted.add((self._class, kind))
        return result

    def _is_fixed(self, shapes: list[torch.Size]) -> bool:
        if is_in_dispatch_mode() and self._fixed_shapes:  # the trials of CUDA graphs must meet the same code each time
            return shapes in self._fixed_shapes
        self._repeats = self._repeats + 1 if shapes == self._last_shapes else 1
        self._last_shapes = shapes
        if shapes in self._fixed_shapes:
            return True
        is_steady = self._repeats == STEADY_CALLS and len(self._fixed_shapes) < MAX_FIXED_SHAPES
        if self._fixed_shapes and not is_steady:
            return False
        self._fixed_shapes.append(shapes)
        return True
