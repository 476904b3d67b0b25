"""Expand `~` and `$NAME` in the value of an option, since no shell sees a preset or a keyword argument."""

import os
import re
from collections.abc import Mapping

_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})", re.ASCII)


def expand_path(path: str, environment: Mapping[str, str]) -> str:
    """Return a path with a leading `~` and its variables expanded. A variable that is unset or empty stays.

    >>> expand_path("$SCRATCH/${USER}-1/$OTHER", {"SCRATCH": "/fast", "USER": "ann"})
    '/fast/ann-1/$OTHER'
    """
    return _VARIABLE.sub(lambda match: environment.get(match[1] or match[2]) or match[0], os.path.expanduser(path))


def unset_variables(path: str, environment: Mapping[str, str]) -> list[str]:
    """Return the names of the variables that `expand_path` leaves in a path."""
    names = [plain or in_braces for plain, in_braces in _VARIABLE.findall(path)]
    return [name for name in names if not environment.get(name)]
