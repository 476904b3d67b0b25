"""What makes vectors small before they are sent, one compressor per file; their names stand in `catalogue.py`."""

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
    """The compressor of that name: one of the table, as "sign" or "top-k:0.01", or FILE.py:NAME.

    The user's own is a function or class that makes one.

    Raises:
        UserError: an unknown one, a number that it cannot have, or something else in a file of the user's own.
    """
    if is_plugin(given):
        made = load_plugin(given, option="--compressor", offered={"settings": settings})()
        if not callable(getattr(made, "encode", None)):
            raise UserError(
                f"--compressor {given} gives {made!r:.60}, which cannot encode; see "
                "pipeline/sync/compression/protocol.py"
            )
        own: Compressor = made
        return own
    name, number = read_compressor(given)
    make = load(COMPRESSORS[name])
    compressor: Compressor = make() if number is None else make(number)
    return compressor
