"""Which options about machines that are not there go together."""

from __future__ import annotations

from typing import Any

from pipeline.errors import UserError
from pipeline.hetero.emulator.spec import parse_emulate
from pipeline.hetero.parse import parse_profile


def check_simulated(settings: Any) -> None:
    """Raises `UserError` unless it is written correctly; files are read where training begins."""
    if settings.hetero is not None:
        parse_profile(settings.hetero)
    if settings.emulate is not None:
        parse_emulate(settings.emulate)
        if settings.compile:
            raise UserError("--compile with --emulate: waiting cannot be compiled; give one")
