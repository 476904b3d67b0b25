"""Ask a worker for the job's directory, and whether the job resumes, if the command does not show both.

The command runs once on the launcher's host, as rank 0 of the user's layout, and contacts no other rank. It answers and
exits where it would join the job (`pipeline/core/named_directory.py`). `start_rule.py` decides only after that.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from heturun.agent.main import GRACE_S
from heturun.launch.backends.launchers import TAIL_LINES, tied
from heturun.launch.cluster_config import Node
from heturun.launch.process_plan import ProcessPlan, shown
from heturun.replan.host.assignment import JobShape
from heturun.replan.host.probe import lone_worker_environment
from heturun.replan.host.state import saved_states
from heturun.replan.host.stored_job import record_beside
from heturun.replan.saved_work import StartRefused, options_of
from heturun.replan.services import host_config, own_node
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.core.config.base import FIT
from pipeline.core.extra_arguments import NAMES_DIRECTORY, TRIAL, is_switched_on
from pipeline.core.io.tmp_cleaners import spared_by_cleaners
from pipeline.core.named_directory import NamedDirectory
from pipeline.placement import Placement

ENTRY_POINTS = "heturun.fit, heturun.Trainer or a built-in script"
POLL_S = 0.05
REMIND_S = 120.0  # interval between two notes about a script that is slow to start
FLAGS = frozenset({"--checkpoint", "--resume"})
SETS_DIRECTORY = re.compile(r"""\b(checkpoint|resume)\s*=|["']--(checkpoint|resume)\b""")


def ask_for_directory(
    plan: ProcessPlan, note: Callable[[str], object], *, afresh: bool, key_file: Path | None = None
) -> NamedDirectory | None:
    """Return what a worker names; None if the command's text decides, as it must if this host has no worker.

    Raises:
        StartRefused: the command has failed, and continuing without its directory might pass over saved work; or
            it does not use heturun.
    """
    own = own_node(plan)
    if not own.workers or is_switched_on(plan.env, TRIAL) or shows_directory(plan):
        return None
    note("starting the script once, to learn its checkpoint directory")
    with tempfile.TemporaryDirectory(prefix="heturun.naming.") as directory, spared_by_cleaners(directory):
        answer = Path(directory, "answer.json")
        log = Path(directory, "output")
        status = _run(plan, {**_environment(plan, own), NAMES_DIRECTORY: str(answer)}, answer, log, note)
        with suppress(OSError, ValueError):  # the command has not answered
            return NamedDirectory(*json.loads(answer.read_text()))
        output = _last_lines(log)
    if status == 0 and plan.training_script is None:  # it has done all its work, and must not do it again
        sys.stderr.writelines(f"{line}\n" for line in output)
        raise StartRefused(why_not_replanned(plan))
    if status == 0:  # the workers will end without training too
        return None

    failure = f"the script exited with status {status} before heturun could determine its checkpoint directory"
    has_local_job = any(state.job and state.job.directory and state.job.saved for state in saved_states())
    # A command without a directory would continue the key file's job, which may be another experiment's.
    has_keyed_job = key_file is not None and record_beside(key_file).exists()
    if not afresh and (has_local_job or has_keyed_job):
        sys.stderr.writelines(f"{line}\n" for line in output)
        raise StartRefused(
            f"{failure}, so heturun cannot tell whether to resume an unfinished job; "
            "fix the error above, or pass --start-afresh to ignore existing snapshots"
        )
    note(f"warning: {failure}, so resuming this job needs a key file")  # the workers report the error, or restart
    return None


def why_not_replanned(plan: ProcessPlan) -> str:
    """Return the error for a program that has ended without using heturun."""
    return (
        f"--replan: {shown(plan.command):.80} exited without training through {ENTRY_POINTS}; "
        "use one of them, or remove --replan"
    )


def shows_directory(plan: ProcessPlan) -> bool:
    """Return whether a command shows --checkpoint and --resume, or its script leaves both to heturun's flags."""
    script = plan.training_script
    options = options_of(plan)
    if options is None:
        return script is None or not script.uses_trainer
    shows_both = options.flags.keys() >= FLAGS
    if script is None:
        return shows_both
    source = _source(plan)
    if FIT not in script.tasks:
        return shows_both or not SETS_DIRECTORY.search(source)
    if "Trainer" in source or FLAGS & script.own_flags():  # such flags need not mean what heturun's do
        return False
    call = script.api_call()
    if shows_both and call.reads_command_line:
        return True
    return not call.has_own_flags and not {"checkpoint", "resume", "**"} & {*call.unknown}


def _source(plan: ProcessPlan) -> str:
    script = plan.training_script
    if script is not None:
        with suppress(OSError):  # under --trainer, this host may lack the source
            return script.path.read_text(errors="replace")
    return ""


def _environment(plan: ProcessPlan, own: Node) -> dict[str, str]:
    """Return the variables of rank 0 in the first attempt, since the directory's name may depend on WORLD_SIZE."""
    attempt = Attempt(number=0, job=0, resumes=False)
    shape = JobShape.of(replace(plan, env={**plan.env, VARIABLE: attempt.to_json()}))
    workers = shape.placement.workers()
    device = next((workers[process.rank].device for process in plan.on(own.host)), None)
    config = host_config(plan, own)
    if "MASTER_PORT" in {**os.environ, **config.env} or "init_process_group" in _source(plan):
        # The script's own process group would wait for the other ranks.
        attempt = replace(attempt, first_pipelines=shape.placement.num_pipelines)
        shape = replace(shape, placement=Placement("1x1", ((workers[0].device,),)), layout=attempt)
        config = replace(config, workers=1)
    return lone_worker_environment(config, shape, device)


def _run(plan: ProcessPlan, env: dict[str, str], answer: Path, log: Path, note: Callable[[str], object]) -> int:
    """Run the command until it has answered or ended, and return its status. As for a worker, there is no deadline."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            tied(plan.command),
            cwd=plan.directory,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        remind_at = time.monotonic() + REMIND_S
        while process.poll() is None and not answer.exists():
            time.sleep(POLL_S)
            if time.monotonic() >= remind_at:
                remind_at += REMIND_S
                last_line = "".join(_last_lines(log)[-1:]) or "no output"
                note(f"still waiting for the script to start {ENTRY_POINTS}; last output: {last_line}")
        with suppress(subprocess.TimeoutExpired):  # its threads may keep it alive
            process.wait(GRACE_S)
    finally:
        with suppress(ProcessLookupError):  # the command has left no process behind
            os.killpg(process.pid, signal.SIGKILL)
    return process.wait()


def _last_lines(log: Path) -> list[str]:
    lines = log.read_text(errors="replace").splitlines()
    return [line for line in lines if line.strip()][-TAIL_LINES:]
