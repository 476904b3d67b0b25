"""Parse --emulate: each stage's forward and backward time and the size of its weights, or the name of a profile."""

import math
from typing import NamedTuple

from pipeline.core.limits import MAX_EMULATED, check_limit
from pipeline.errors import UserError


class Emulation(NamedTuple):
    """A stage's milliseconds per micro-batch, and its megabytes (10^6 bytes) of weights."""

    forward_ms: float
    backward_ms: float
    param_mb: float = 1.0


def names_profile(text: str | None) -> bool:
    """Return whether a value of --emulate is the name of a profile file."""
    return text is not None and text.lower().endswith(".json")


def parse_emulate(text: str) -> Emulation:
    """Parse 'FORWARD_MS,BACKWARD_MS[,PARAMETERS_MB]', or raise `UserError`.

    >>> parse_emulate("2,3")
    Emulation(forward_ms=2.0, backward_ms=3.0, param_mb=1.0)
    """
    try:
        emulation = Emulation(*map(float, text.split(",")))
    except ValueError, TypeError:
        raise UserError(
            f"--emulate {text}: expected a profile FILE.json, or the forward and backward times in milliseconds, "
            "optionally followed by the weight size in MB (default: 1), as in 2,3 or 2,3,10"
        ) from None
    if not all(math.isfinite(number) for number in emulation) or min(emulation) < 0 or emulation.param_mb == 0:
        raise UserError(f"--emulate {text}: expected times of 0 or more and a size above 0 MB, as in 2,3 or 2,3,10")
    check_limit("--emulate", max(emulation), MAX_EMULATED)
    return emulation
