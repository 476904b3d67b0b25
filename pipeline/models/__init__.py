"""Any model as a list of blocks: the splitter (`replay/`), losses and profiling. Architectures are in `pipeline.zoo`.

torch is imported only when it is needed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pipeline.core.lazy_import import exports

if TYPE_CHECKING:
    from pipeline.models.layered import (
        Block,
        Chain,
        LayeredModel,
        Tensors,
        as_tuple,
        block_seed,
        build_blocks,
        build_whole,
        full_state,
        load_full_state,
        locate,
        named_parameters,
        tie,
    )

__all__ = [
    "Block",
    "Chain",
    "LayeredModel",
    "Tensors",
    "as_tuple",
    "block_seed",
    "build_blocks",
    "build_whole",
    "full_state",
    "load_full_state",
    "locate",
    "named_parameters",
    "tie",
]
__getattr__ = exports(__name__, dict.fromkeys(__all__, "pipeline.models.layered"))
