"""Which vectors go through compiled loops (`loops.py`) in place of one tensor operation after another.

Loading Numba and compiling a loop take a second or two, which jobs of small models and jobs on GPUs are spared. Who
has paid that for a long vector has them for short ones too, where one call takes the place of a dozen.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType

import torch
from torch import Tensor

LEAST = 1 << 16  # numbers
LOOPS = "pipeline.sync.compression.ops.numba_kernels"


def numba_kernels_for(x: Tensor) -> ModuleType | None:
    """The module `loops`, if x, (n,), is worth it and lies as they need it."""
    suits = x.is_cpu and x.dtype is torch.float32 and x.is_contiguous() and not x.requires_grad
    worth = x.numel() >= (2 if LOOPS in sys.modules else LEAST)  # fewer than two may have any stride
    return import_module(LOOPS) if suits and worth else None
