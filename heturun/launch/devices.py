"""Predict the devices that `--device` gives the workers, for `--dry-run` and for Kubernetes' GPU requests.

The workers make the actual choice (pipeline/cluster/devices.py); the launcher does not import torch.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace

from heturun.launch.process_plan import Process, ProcessPlan, value_of
from pipeline.cluster import nvidia
from pipeline.placement import shape_gpu_index


def with_predicted_devices(plan: ProcessPlan, *, local_hosts: Collection[str]) -> ProcessPlan:
    """Return `plan` with the devices that its command's `--device` selects.

    GPUs are counted on `local_hosts`, and taken from the cluster file for the others. Where their number is unknown,
    `cuda` is assumed to find one per worker, and `auto` is shown as "auto".
    """
    option = value_of(plan.command, "--device")
    if plan.placement is None or not (option == "cpu" or (option in ("cuda", "auto") and plan.placement.is_shape)):
        return plan
    gpus_on = {
        node.host: _local_gpus(plan, option) if node.host in local_hosts and option != "cpu" else node.gpus
        for node in plan.nodes
    }

    def label(process: Process) -> str:
        local_rank, workers, gpus = process.local_rank, len(plan.on(process.host)), gpus_on[process.host]
        if gpus is None and option == "auto":
            return "auto"
        index = shape_gpu_index(option, local_rank, workers=workers, gpus=workers if gpus is None else gpus)
        return f"cpu{local_rank}" if index is None else f"gpu{index}"

    return replace(plan, processes=tuple(replace(each, device=label(each)) for each in plan.processes))


def _local_gpus(plan: ProcessPlan, option: str) -> int:
    """Count the GPUs that workers on this machine see; for `auto`, none if the installed torch cannot use them."""
    environ = {name: value for name, value in {**os.environ, **plan.env}.items() if value is not None}
    count = nvidia.count_gpus(environ)
    if not count or option != "auto":
        return count
    gpus = nvidia.query_gpus(environ)[: len(plan.processes)]
    capabilities = [gpu.capability for gpu in gpus if gpu.capability]
    driver = gpus[0].driver if gpus else None
    return 0 if nvidia.wheel_problem(nvidia.installed_torch()[1], driver, capabilities) else count
