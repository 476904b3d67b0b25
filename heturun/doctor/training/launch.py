"""Run the training check: one launch for all scenarios, and another for the rest if a scenario ends the workers.

The trial of --nccl-duplex comes last, in processes of its own, since it may hang.
"""

import os
import shlex
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import yaml

from heturun.compare.runner import exit_on_signal, run_heturun
from heturun.doctor.checks import shared
from heturun.doctor.host_info import Inventory
from heturun.doctor.runner import HostReport
from heturun.doctor.training.devices import choose_devices, why_no_nccl, why_not_tried
from heturun.doctor.training.duplex import LIMIT_S, SUBJECT, DuplexTrial, TrialOverdue
from heturun.doctor.training.report import FAILED, NOT_TRIED, Report
from heturun.launch.cluster_config import Cluster
from pipeline.core.extra_arguments import USER_ARGS
from pipeline.core.nccl_kernels import uses_duplex
from pipeline.placement import Device, Placement
from pipeline.selfcheck.scenarios import DUPLEX_SCENARIO, MICROBATCHES, SCENARIOS

MAX_LAUNCHES = 3  # a fault that hangs every scenario would otherwise cost a timeout for each
# No progress bars in the output that a failure shows. The Hub stays reachable, for the kernels of `QuantisedSft`.
VARIABLES = (
    "HF_HUB_DISABLE_TELEMETRY=1",
    "HF_HUB_DISABLE_PROGRESS_BARS=1",
    "HF_DATASETS_DISABLE_PROGRESS_BARS=1",
)
WORKER = (sys.executable, "-m", "heturun.preload", "-m", "pipeline.selfcheck.worker")


def check_training(cluster: Cluster, hosts: Sequence[HostReport], *, identity: Path | None) -> bool:
    """Train on the hosts that have workers, print the report, and return whether the check has passed."""
    began = time.monotonic()
    unreached = Inventory(problem="the host could not be reached")
    inventories = {host.node.host: host.inventory or unreached for host in hosts if host.node.workers}
    devices = choose_devices(cluster, inventories)
    report = Report(devices)
    _print_versions(inventories)

    problems = {host: inventory.problem for host, inventory in inventories.items() if inventory.problem}
    if problems:
        for host, problem in problems.items():
            report.add(FAILED, f"the devices of {host}", problem)
        why_left = "the device check failed"
    else:
        _print_devices(devices, inventories)
        for name, scenario in SCENARIOS.items():
            if reason := why_not_tried(scenario, devices, inventories):
                report.add_scenario(NOT_TRIED, name, reason)
        backend = "nccl"  # "auto" could pass by falling back to another backend
        if reason := why_no_nccl(devices, inventories):
            report.add(NOT_TRIED, "training over NCCL", reason)
            backend = "auto"
        for _ in range(MAX_LAUNCHES):
            if report.pending:
                _run_pending(cluster, devices, report, backend=backend, identity=identity)
        allows_duplex = backend == "nccl" and uses_duplex(True, {**os.environ, **cluster.env})
        if allows_duplex and DUPLEX_SCENARIO in report.batch_s:
            report.measurements.append(_try_duplex(cluster, devices, report.batch_s[DUPLEX_SCENARIO], identity))
        why_left = f"{MAX_LAUNCHES} launches have failed"
    for name in list(report.pending):
        report.add_scenario(NOT_TRIED, name, why_left)
    report.finish(time.monotonic() - began)
    return report.has_passed


def _print_versions(inventories: Mapping[str, Inventory]) -> None:
    by_host = []
    for host, inventory in inventories.items():
        versions = ", ".join(f"{library} {version}" for library, version in inventory.versions.items())
        by_host.append((host, versions or "unknown"))
    print(f"\nversions: {shared(by_host)}", flush=True)


def _print_devices(devices: Sequence[Device], inventories: Mapping[str, Inventory]) -> None:
    names = []
    for device in devices:
        if device.kind == "gpu":
            names.append(f"{device} ({inventories[device.host].gpus[device.index]})")
        else:
            names.append(f"the CPUs of {device.host}")
    print(f"devices: {', '.join(names)}")
    print(f"AxB means A stages x B pipelines; the fit and Trainer tests use {MICROBATCHES} micro-batches\n", flush=True)


def _run_pending(
    cluster: Cluster, devices: Sequence[Device], report: Report, *, backend: str, identity: Path | None
) -> None:
    """Run the pending scenarios until all have a verdict, or the workers have ended."""
    layout = SCENARIOS[report.pending[0]].layout(devices)  # no later scenario has more workers
    status = _launch(cluster, layout, [backend, *report.pending], identity=identity, printed=report.read)
    if status or report.pending:
        report.add_crash(status)


def _try_duplex(cluster: Cluster, devices: Sequence[Device], default_s: float, identity: Path | None) -> str:
    """Run the trial, and return its line for the report."""
    print(f"trying {SUBJECT}, for at most {LIMIT_S} s", flush=True)
    trial = DuplexTrial(default_s, time.monotonic)
    layout = SCENARIOS[DUPLEX_SCENARIO].layout(devices)
    status = None
    with suppress(TrialOverdue):
        status = _launch(cluster, layout, ["nccl", DUPLEX_SCENARIO, "--duplex"], identity=identity, printed=trial.read)
    return trial.describe(status)


def _launch(
    cluster: Cluster,
    layout: Placement,
    arguments: Sequence[str],
    *,
    identity: Path | None,
    printed: Callable[[str], None],
) -> int:
    """Run the workers with these arguments, and return the exit status."""
    with exit_on_signal(), tempfile.TemporaryDirectory(prefix="heturun-") as directory:
        cluster_file = Path(directory, "cluster.yml")
        cluster_file.write_text(_cluster_text(cluster, layout), encoding="utf-8")
        layout_file = Path(directory, "layout.py")
        layout_text = (
            f"from pipeline.placement import Device, pipelines\nmy_device = pipelines(*{layout.pipelines!r})\n"
        )
        layout_file.write_text(layout_text, encoding="utf-8")

        argv = ["-c", str(cluster_file), "--launcher", "ssh"]
        argv += ["--env", f"{USER_ARGS}=--placement {shlex.quote(str(layout_file))}"]
        for variable in VARIABLES:
            argv += ["--env", variable]
        if identity is not None:
            argv += ["-i", str(identity)]
        argv += [*WORKER, directory, *arguments]
        return run_heturun(argv, Path(directory, "log.txt"), printed=printed)


def _cluster_text(cluster: Cluster, layout: Placement) -> str:
    """Return a cluster file with the layout's workers, which may be more than the user's file has."""
    nodes = []
    for host in layout.hosts:
        entry = asdict(cluster.node(host))
        del entry["cards"], entry["servers"]
        entry["workers"] = sum(worker.device.host == host for worker in layout.workers())
        entry["chief"] = host == layout.hosts[0]
        nodes.append({key: value for key, value in entry.items() if value is not None})
    return yaml.safe_dump({"nodes": nodes, "env": dict(cluster.env)})
