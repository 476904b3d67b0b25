"""Compressors for gradients and weights; `registry.py` lists them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pipeline.core.plugins import is_plugin, load_plugin
from pipeline.core.registry import load
from pipeline.errors import UserError
from pipeline.sync.compression.registry import COMPRESSORS, read_compressor

if TYPE_CHECKING:
    from pipeline.sync.compression.protocol import Compressor
    from pipeline.sync.config import SyncConfig

__all__ = ["COMPRESSORS", "make_compressor"]


def make_compressor(given: str, settings: SyncConfig) -> Compressor:
    """Build a compressor from a registry name such as "sign" or "top-k:0.01", or from a `FILE.py:NAME` plug-in.

    Raises:
        UserError: the name is unknown, its argument is invalid, or the plug-in is no compressor.
    """
    if is_plugin(given):
        made = load_plugin(given, option="--compressor", offered={"settings": settings})()
        if not callable(getattr(made, "encode", None)):
            raise UserError(
                f"--compressor {given} returns {made!r:.60}, which has no `encode` method; "
                "see pipeline/sync/compression/protocol.py"
            )
        plugin: Compressor = made
        return plugin
    name, number = read_compressor(given)
    make = load(COMPRESSORS[name])
    compressor: Compressor = make() if number is None else make(number)
    return compressor
