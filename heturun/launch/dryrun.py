"""What --dry-run prints: every process, where it would run, and the exact command; and what a stage needs of memory.

Helpers come last; the coordinator starts only if the job asks for it, as --preduce and its like do. Memory is known to
the training scripts, which are asked for it here, by their own --dry-run, in the place of rank 0.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence

from heturun.agent.main import explain_spawn_error
from heturun.launch.hosts import is_local_without_dns
from heturun.launch.process_plan import ProcessPlan, shown
from pipeline.errors import UserError

COLUMNS = ("rank", "host", "role", "local rank", "device", "stage", "pipeline", "command")


def table(plan: ProcessPlan) -> str:
    """Aligned columns, one line per process, then the notes."""
    command = shown(plan.command)
    rows = [
        (str(p.rank), p.host, "worker", str(p.local_rank), p.device, str(p.stage), str(p.pipeline), command)
        for p in plan.processes
    ]
    for helper in plan.helpers:
        does = shown(helper.role.command) + (" (if the job asks for it)" if helper.role.asked else "")
        rows.append((str(helper.rank), helper.host, helper.name, "-", "-", "-", "-", does))
    return "\n".join([*aligned([COLUMNS, *rows]), *plan.notes])


def memory(plan: ProcessPlan) -> int:
    """Has the training say what its stages need, below the table; its exit status: not 0 if it will not fit."""
    if plan.placement is None:
        return 0
    script = plan.training_script
    if script is None or not script.calls_train:  # any other program might ignore --dry-run and start working
        print(
            "heturun: memory was not checked: that needs a script that passes sys.argv to parse_resnet or parse_bert "
            "and calls train",
            file=sys.stderr,
        )
        return 0
    first = plan.processes[0]
    changes = {**plan.env, **first.env, "MASTER_ADDR": "127.0.0.1", "HETURUN_CONTROL": None}
    if not any(is_local_without_dns(node.host, node.address) for node in plan.nodes if node.host == first.host):
        changes["HETURUN_ELSEWHERE"] = "1"  # whose memory is not this machine's
    env = {name: value for name, value in {**os.environ, **changes}.items() if value is not None}
    try:
        return subprocess.run([*plan.complete_command, "--dry-run"], cwd=plan.directory, env=env).returncode
    except OSError as error:
        raise UserError(explain_spawn_error(error, plan.command, plan.directory)) from None


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Rows as lines, each column as wide as its widest cell."""
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
