"""What `--split` changes in a launch: the workers' command, and the layout."""

from __future__ import annotations

import secrets
from argparse import Namespace
from dataclasses import replace
from typing import TYPE_CHECKING

from pipeline.core.extra_arguments import SPLIT_SEED
from pipeline.errors import UserError

if TYPE_CHECKING:
    from pipeline.placement import Placement

_ALTERNATIVES = "use --trainer for a Trainer program, or heturun.fit"


def _check(options: Namespace) -> None:
    """Raise `UserError` for options that are incompatible with --split."""
    if options.trainer:
        raise UserError("--split and --trainer are mutually exclusive; use only one of them")
    if options.replan or getattr(options, "invite", None):
        raise UserError(
            f"--split cannot be used with --replan: your script cannot adapt to a change of hosts; {_ALTERNATIVES}"
        )
    for name in ("servers", "min_replicas"):
        if getattr(options, name) is not None:
            flag = f"--{name.replace('_', '-')}"
            raise UserError(f"--split runs one pipeline, so {flag} does not apply; for replicas, {_ALTERNATIVES}")
    if options.max_restarts:
        raise UserError(
            "--split does not support --max-restarts; restart the program yourself, using its own resume option"
        )
    if options.launcher == "threads":
        raise UserError(
            "--launcher threads runs a single process, but --split needs one per stage; remove --launcher threads"
        )


def apply_split(options: Namespace) -> None:
    """Check the options of a launch under --split, and set the options that --split implies."""
    _check(options)
    if options.print:
        return
    options.env = [*options.env, f"{SPLIT_SEED}={secrets.randbits(32)}"]


def with_program_on_first_host(pipeline: Placement) -> Placement:
    """Reverse a pipeline through all workers, since the last stage runs the program and writes its files."""
    return replace(pipeline, rows=pipeline.rows[::-1])
