"""Expand the paths among a run's options, on the host that uses them."""

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pipeline.checkpointing.directory import find_latest
from pipeline.core.options.flags import as_typed
from pipeline.core.options.paths import expand_path, unset_variables
from pipeline.errors import UserError
from pipeline.precedence import FLAGS_BY_FIELD


def with_expanded_paths(
    values: Mapping[str, Any], environment: Mapping[str, str], *, from_preset: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Return options with `~` and `$NAME` expanded in their paths.

    Raises:
        UserError: a path of the preset has an unset variable, or checkpoints are stored only under the unexpanded path.
    """
    expanded = dict(values)
    for name, path in values.items():
        if not isinstance(path, str) or not FLAGS_BY_FIELD[name].takes_path:
            continue
        unset = unset_variables(path, environment)
        if unset and name in from_preset:
            problem = f"{as_typed(name, path)}: the variable {unset[0]} is not set"
            remedy = "set it on every host, or write the full path"
            if name in ("checkpoint", "resume") and _has_checkpoints(path):
                remedy += f", and move the checkpoints in {_quoted(path)} there"
            raise UserError(problem, remedy=remedy, options=(name,))
        expanded[name] = expand_path(path, environment)
    for name in ("checkpoint", "resume"):
        if values.get(name):
            _check_no_checkpoints_left_behind(name, values[name], expanded[name])
    return expanded


def _check_no_checkpoints_left_behind(name: str, literal: str, expanded: str) -> None:
    """Refuse to start afresh where release 0.5.0, which expanded nothing, has saved under the literal name."""
    if literal == expanded or not _has_checkpoints(literal) or _has_checkpoints(expanded):
        return
    raise UserError(
        f"{as_typed(name, literal)} expands to {expanded}, which has no checkpoint, but an earlier release left "
        f"checkpoints in {_quoted(literal)}",
        remedy=f"move that directory's contents to {shlex.quote(expanded)} (quoted as shown), or use another path",
        options=(name,),
    )


def _has_checkpoints(directory: str) -> bool:
    try:
        return find_latest(directory) is not None
    except OSError:  # the run reports an unreadable directory when it needs that directory
        return False


def _quoted(path: str) -> str:
    """Return a path in a form that a shell does not expand."""
    return shlex.quote(str(Path(path).absolute()))
