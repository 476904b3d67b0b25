"""Any model as a list of blocks: the splitter (`replay/`), losses and profiling. Architectures are in `pipeline.zoo`.

torch is imported only when it is needed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pipeline.core.lazy_import import exports

if TYPE_CHECKING:
    from pipeline.models.layered import Block, LayeredModel, build_whole

__all__ = ["Block", "LayeredModel", "build_whole"]
__getattr__ = exports(__name__, dict.fromkeys(__all__, "pipeline.models.layered"))
