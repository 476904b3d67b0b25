"""Decide which vectors go through the Numba kernels (`numba_kernels.py`) instead of tensor operations.

Loading Numba and compiling a kernel takes a second or two, which small models and GPU jobs are spared. Once a long
vector has paid that cost, short vectors use the kernels too, since one call replaces a dozen operations.
"""

import sys
from importlib import import_module
from types import ModuleType

import torch
from torch import Tensor

LEAST = 1 << 16  # fewest elements for which the kernels are loaded
KERNEL_MODULE = "pipeline.sync.compression.ops.numba_kernels"


def numba_kernels_for(x: Tensor) -> ModuleType | None:
    """Return the kernel module if x, (n,), is a contiguous float32 CPU vector that is long enough, else None."""
    supported = x.is_cpu and x.dtype is torch.float32 and x.is_contiguous() and not x.requires_grad
    worth = x.numel() >= (2 if KERNEL_MODULE in sys.modules else LEAST)  # a shorter vector may have any stride
    return import_module(KERNEL_MODULE) if supported and worth else None
