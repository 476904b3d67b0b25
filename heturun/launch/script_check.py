"""Find conflicting flags and a missing --data of the built-in scripts, before workers start on other hosts.

The flags are parsed in a child process, which has the workers' variables and does not import torch. Unless a worker
runs on this host, mistakes that may concern the files or variables of another host are left to the workers.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING

from heturun.launch.hosts import is_local_without_dns
from pipeline.core.project_files import project_root
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.launch.process_plan import ProcessPlan

TIMEOUT_S = 30.0
IMAGENET_VARIABLES = ("IMAGENET_TRAIN_ROOT", "IMAGENET_VAL_ROOT")  # they may replace --data
KIND_OF_DATA = {"resnet": "images", "bert": "tokens"}


def check_built_in_script(plan: ProcessPlan) -> None:
    """Raise `UserError` if a job with remote hosts runs an unchanged built-in script with flags that cannot work."""
    script = plan.training_script
    local_nodes = [node for node in plan.nodes if is_local_without_dns(node.host, node.address)]
    if script is None or len(local_nodes) == len(plan.nodes):
        return
    task = next((task for task in KIND_OF_DATA if _is_unchanged(Path(plan.directory, script.path), task)), None)
    if task is None:
        return
    working_here = [node for node in local_nodes if plan.on(node.host)]
    variables = {**os.environ, **plan.env, **(working_here or plan.nodes)[0].env}
    env = {name: value for name, value in variables.items() if value is not None}
    command = [sys.executable, "-m", __name__, task, str(len(working_here)), *plan.command[script.position + 1 :]]
    with suppress(subprocess.TimeoutExpired):
        done = subprocess.run(command, cwd=plan.directory, env=env, capture_output=True, text=True, timeout=TIMEOUT_S)
        if done.returncode == 0 and done.stdout:
            raise UserError(done.stdout.strip())


def _is_unchanged(path: Path, task: str) -> bool:
    """Return whether a file is a task's built-in script; an edited copy may add flags, or bring its own data."""
    try:
        return path.read_bytes() == (project_root() / f"train_{task}.py").read_bytes()
    except OSError:
        return False


def mistake_in(task: str, argv: Sequence[str], *, has_worker_here: bool) -> str:
    """Describe why a built-in script will certainly refuse these flags; "" if it may accept them."""
    from pipeline.cli import parse_bert, parse_resnet
    from pipeline.datasets.registry import DATASETS

    printed = StringIO()
    try:
        with redirect_stdout(StringIO()), redirect_stderr(printed):
            settings = parse_resnet(argv) if task == "resnet" else parse_bert(argv)
    except SystemExit as ended:
        error = ended.__context__
        is_conflict = isinstance(error, UserError) and len(error.options) > 1
        return printed.getvalue().splitlines()[-1] if ended.code and (is_conflict or has_worker_here) else ""
    entry = DATASETS[KIND_OF_DATA[task]].get(settings.dataset)
    if entry is None or settings.data is not None or settings.emulate:
        return ""
    lacks_variables = has_worker_here and not any(map(os.environ.get, IMAGENET_VARIABLES))
    if not entry.needs_directory and not (settings.dataset == "imagenet" and lacks_variables):
        return ""
    needed = entry.help.replace("`", "")
    return f"--dataset {settings.dataset} needs its files ({needed}); pass --data, or try --dataset synthetic"


if __name__ == "__main__":
    print(mistake_in(sys.argv[1], sys.argv[3:], has_worker_here=int(sys.argv[2]) > 0), end="")
