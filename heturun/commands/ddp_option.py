"""What `--ddp` changes in a launch: every worker gets torchrun's variables, and --compressor adds an entry module."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from pipeline.core.all_reduce_codecs import INT8
from pipeline.core.extra_arguments import STARTED_FOR
from pipeline.core.python_command import DDP_ENTRY, launcher_in, with_entry, with_plain_module_option
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.launch.process_plan import ProcessPlan

RUN_ID = "TORCHELASTIC_RUN_ID"  # torch and Lightning recognise a torchrun worker by this variable
DEFAULT_COLUMNS = 80

_SET_BY_LOGIN = ("HOME", "USER", "LOGNAME", "SHELL", "PWD")
_FOR_FIXED_RANKS = ("invite", "replan", "replan_after", "listen", "relay", "min_replicas")
_ACCELERATE_SETTINGS = (
    ". Accelerate then reads no config file, so pass its settings as ACCELERATE_* variables, such as --env "
    "ACCELERATE_MIXED_PRECISION=bf16"
)


def apply_ddp(options: Namespace) -> None:
    """Check the options of a launch under --ddp, and set the options that --ddp implies.

    Raises:
        UserError: an option or the command is incompatible with --ddp.
    """
    _check_options(options)
    _check_command(options.command)
    if options.compressor is not None:
        # other hosts have this Python at the same path
        python = "python3" if options.print == "k8s" else sys.executable
        options.command = with_entry(options.command, DDP_ENTRY, python=python)
    if options.print == "k8s":  # the pods set the variables of each rank
        options.env = [f"{RUN_ID}=heturun", *options.env]


def _check_options(options: Namespace) -> None:
    for name in ("trainer", "split"):
        if getattr(options, name):
            raise UserError(f"--ddp and --{name} are mutually exclusive; use only one of them")
    for name in _FOR_FIXED_RANKS:
        value = getattr(options, name)
        if value is not None and value is not False:
            raise UserError(
                f"--{name.replace('_', '-')} cannot be used with --ddp, since a DDP program needs a fixed set of "
                "ranks; remove it, or use heturun.fit or --trainer instead of --ddp"
            )
    if options.compressor not in (None, INT8):
        raise UserError(
            f"--compressor {options.compressor} is not supported with --ddp; use int8, or remove the option"
        )
    if options.servers is not None:
        raise UserError("--servers cannot be used with --ddp, since DDP uses no parameter server; remove --servers")
    if options.launcher == "threads":
        raise UserError(
            "--launcher threads runs a single process, but --ddp needs one per rank; remove --launcher threads"
        )
    if options.print == "slurm" and options.config is None and options.workers is None:
        raise UserError("--print slurm with --ddp cannot infer the number of workers; pass -c FILE.yml or -w N")


def _check_command(command: Sequence[str]) -> None:
    if not command:
        return
    launcher = launcher_in(with_plain_module_option(command))
    if launcher is not None:
        settings = _ACCELERATE_SETTINGS if launcher.startswith("accelerate") else ""
        raise UserError(
            f"--ddp: the command starts its own launcher ({launcher}), but heturun starts the ranks; "
            f"pass the program directly, as in heturun -w 2 --ddp python3 train.py{settings}"
        )
    if command[0].endswith(".py") and shutil.which(command[0]) is None:
        raise UserError(
            f"--ddp: {command[0]} was not found here; if it exists only on the workers, write python3 {command[0]}"
        )


def as_ddp_job(plan: ProcessPlan) -> ProcessPlan:
    """Add torchrun's variables to a plan that has no layout, except the variables that `worker/ddp_rank.py` sets."""
    hosts = [node.host for node in plan.nodes]
    defaults = {
        "MASTER_ADDR": None,  # values in a host's shell belong to another job
        "MASTER_PORT": None,
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
    }
    shared = {
        "GROUP_WORLD_SIZE": str(len(hosts)),
        "ROLE_NAME": "default",
        "ROLE_WORLD_SIZE": str(len(plan.processes)),
        "TORCHELASTIC_MAX_RESTARTS": "0",
        "TORCHELASTIC_RESTART_COUNT": "0",
        RUN_ID: secrets.token_hex(8),
        STARTED_FOR: None,
    }
    processes = []
    for process in plan.processes:
        own = {"GROUP_RANK": str(hosts.index(process.host)), "ROLE_RANK": str(process.rank)}
        processes.append(replace(process, env={**process.env, **own}))
    return replace(plan, is_ddp=True, processes=tuple(processes), env={**defaults, **plan.env, **shared}, notes=())


def with_note_on_variables(plan: ProcessPlan, environ: Mapping[str, str]) -> ProcessPlan:
    """Return the plan with a note that some variables stay on this host, naming any that the script mentions."""
    if len(plan.nodes) == 1 or plan.allocation is not None:  # srun passes all variables on
        return plan
    quoted_words: set[str] = set()
    for script in (word for word in plan.command if word.endswith(".py")):
        with suppress(OSError):
            text = Path(plan.directory, script).read_text(errors="replace")
            quoted_words.update(re.findall(r"""["'](\w+)["']""", text))
    on_all_hosts = {*plan.env, *plan.processes[0].env, *_SET_BY_LOGIN}
    on_all_hosts |= set.intersection(*(set(node.env) for node in plan.nodes))
    mentioned = sorted(quoted_words & environ.keys() - on_all_hosts)

    note = "this shell's PATH, NCCL_*, HF_* and similar variables are forwarded to every host; the others are not"
    if mentioned:
        note += f", including {', '.join(mentioned)}, which the script mentions"
    return replace(plan, notes=(*plan.notes, f"{note}; to forward a variable, pass --env NAME"))


def with_terminals(plan: ProcessPlan) -> ProcessPlan:
    """Return the plan in which a rank's stdout and stderr are terminals where the launcher's are, as under torchrun."""
    terminals = {}
    for descriptor, stream in ((1, "stdout"), (2, "stderr")):
        if os.isatty(descriptor):
            terminals[stream] = os.get_terminal_size(descriptor).columns or DEFAULT_COLUMNS
    if not terminals:
        return plan
    kind = {name: os.environ.get(name) for name in ("TERM", "COLORTERM")}
    return replace(plan, terminals=terminals, env={**kind, **plan.env})
