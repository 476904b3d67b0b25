"""Output of --dry-run: every process with its host and command, and the memory estimate per stage.

Helpers are listed last; the coordinator starts only on demand, e.g. for --preduce. The memory estimate comes from
running the training script here, as rank 0, with its own --dry-run.
"""

import os
import shlex
import subprocess
import sys
from collections.abc import Collection
from dataclasses import replace

from heturun.agent.main import explain_spawn_error
from heturun.launch.cluster_config import Node
from heturun.launch.hosts import is_local_without_dns
from heturun.launch.process_plan import Process, ProcessPlan, shown
from pipeline.cluster.hardware import nvidia
from pipeline.cluster.hardware.gpus import count_gpus, count_rocm_gpus, installed_torch
from pipeline.core.config.base import FIT
from pipeline.core.extra_arguments import ADDED_ARGS, arguments_in
from pipeline.core.io.formatting import align_columns
from pipeline.errors import UserError
from pipeline.placement import shape_gpu_index

COLUMNS = ("rank", "host", "role", "local rank", "device", "stage", "pipeline", "command")


def table(plan: ProcessPlan) -> str:
    """Return a table with one row per process, followed by the plan's notes."""
    command = shown(plan.command)
    rows = [
        (str(p.rank), p.host, "worker", str(p.local_rank), p.device, str(p.stage), str(p.pipeline), command)
        for p in plan.processes
    ]
    helpers = () if plan.is_ddp else plan.helpers
    for helper in helpers:
        helper_command = shown(helper.role.command) + (" (started on demand)" if helper.role.on_demand else "")
        rows.append((str(helper.rank), helper.host, helper.name, "-", "-", "-", "-", helper_command))
    return "\n".join([*align_columns([COLUMNS, *rows]), *plan.notes])


def memory(plan: ProcessPlan) -> int:
    """Have the training script print its memory estimate; return its exit status, nonzero if the model does not fit."""
    if plan.placement is None:
        return 0
    script = plan.training_script
    if script is None or not script.calls_train:  # any other program might ignore --dry-run and start working
        print(
            "heturun: memory was not checked: for an estimate, the script must call heturun.fit or heturun.Pipeline, "
            "or pass sys.argv to parse_resnet or parse_bert and then call train",
            file=sys.stderr,
        )
        return 0
    first = plan.processes[0]
    changes = {
        **plan.env,
        **plan.node(first.host).env,
        **first.env,
        "MASTER_ADDR": "127.0.0.1",
        "HETURUN_CONTROL": None,
    }
    if not any(is_local_without_dns(node.host, node.address) for node in plan.nodes if node.host == first.host):
        changes["HETURUN_ELSEWHERE"] = "1"  # rank 0 is remote, so this machine's memory is irrelevant
    flags = [*plan.complete_command[len(plan.command) :], "--dry-run"]
    if FIT in script.tasks:
        changes[ADDED_ARGS] = shlex.join([*arguments_in(plan.env, ADDED_ARGS), *flags])
        flags = []
    env = {name: value for name, value in {**os.environ, **changes}.items() if value is not None}
    try:
        return subprocess.run([*plan.command, *flags], cwd=plan.directory, env=env).returncode
    except OSError as error:
        raise UserError(explain_spawn_error(error, plan.command, plan.directory)) from None


# Predict the devices that `--device` gives the workers, for `--dry-run` and for Kubernetes' GPU requests.
#
# The workers make the actual choice (pipeline/cluster/hardware/devices.py); the launcher does not import torch.


def with_predicted_devices(plan: ProcessPlan, *, local_hosts: Collection[str]) -> ProcessPlan:
    """Return `plan` with the devices that its command's `--device` selects.

    GPUs are counted on `local_hosts`, and taken from the cluster file for the others. Where their number is unknown,
    `cuda` is assumed to find one per worker, and `auto` is shown as "auto".
    """
    option = plan.options.device
    if plan.placement is None or not (option == "cpu" or (option in ("cuda", "auto") and plan.placement.is_shape)):
        return plan
    gpus_on = {
        node.host: _local_gpus(plan, node, option) if node.host in local_hosts and option != "cpu" else node.gpus
        for node in plan.nodes
    }

    def label(process: Process) -> str:
        local_rank = process.local_rank
        workers = len(plan.on(process.host))
        gpus = gpus_on[process.host]
        if gpus is None and option == "auto":
            return "auto"
        index = shape_gpu_index(option, local_rank, workers=workers, gpus=workers if gpus is None else gpus)
        return f"cpu{local_rank}" if index is None else f"gpu{index}"

    return replace(plan, processes=tuple(replace(planned, device=label(planned)) for planned in plan.processes))


def _local_gpus(plan: ProcessPlan, node: Node, option: str) -> int:
    """Count the GPUs that workers on this machine see; for `auto`, none if the installed torch cannot use them."""
    environ = {name: value for name, value in {**os.environ, **plan.env, **node.env}.items() if value is not None}
    count = count_gpus(environ)
    if not count or option != "auto" or count_rocm_gpus(environ):
        return count
    gpus = nvidia.query_gpus(environ)[: len(plan.processes)]
    capabilities = [gpu.capability for gpu in gpus if gpu.capability]
    driver = gpus[0].driver if gpus else None
    return 0 if nvidia.wheel_problem(installed_torch().cuda, driver, capabilities) else count
