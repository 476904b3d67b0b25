"""The Kubernetes manifest of `--print k8s`: one pod per host, with torchrun starting the processes.

Secret    the job's key
Service   headless, so that pods have DNS names: heturun-a1b2c3-0.heturun-a1b2c3 is the first
Job       indexed: pod i runs the processes of host i; all pods stop when one fails
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from hashlib import sha256
from itertools import groupby
from typing import Any

import yaml

from heturun.launch.process_plan import ProcessPlan, shown
from pipeline.errors import UserError

IMAGE = "heturun:latest"  # built from the project's Dockerfile
PORT = 29500
UNSUPPORTED_OPTIONS = {  # heturun options that torchrun cannot honour, and the alternative
    "max_restarts": "a lost pod ends the job; leave it out, and give the training --checkpoint and --resume",
    "min_replicas": "pass it to the training script instead",
    "log_dir": "kubectl logs shows what each pod has printed; leave it out",
}


class _QuotedText(str):
    """User text that must be quoted: Kubernetes parses more scalars as numbers or booleans than PyYAML (1e-3, y)."""


class _ManifestDumper(yaml.SafeDumper):
    """Writes `_QuotedText` in double quotes."""


_ManifestDumper.add_representer(
    _QuotedText, lambda dumper, text: dumper.represent_scalar("tag:yaml.org,2002:str", str(text), style='"')
)


def _unexpanded(text: str) -> str:
    """Escape what Kubernetes expands in commands and variables: it turns $$ into $, and $(NAME) into a value.

    >>> _unexpanded("$HOME $(A) $$")
    '$HOME $$(A) $$$$'
    """
    return re.sub(r"\$\$+|\$(?=\()", lambda dollars: 2 * dollars[0], text)


def check_options(options: Mapping[str, Any]) -> None:
    """Raise `UserError` for an option that has no effect in pods."""
    for name, instead in UNSUPPORTED_OPTIONS.items():
        if options[name]:
            raise UserError(f"--print k8s cannot be combined with --{name.replace('_', '-')}: {instead}")


def manifest(plan: ProcessPlan, *, env: Mapping[str, str], key: str) -> str:
    """Return the manifest as YAML.

    Args:
        env: variables for every process.
        key: the job's key in hexadecimal.

    Raises:
        UserError: the hosts have different process counts, or a host's ranks are not consecutive.
    """
    on_host = Counter(process.host for process in plan.processes)
    if len(set(on_host.values())) > 1:
        counts = ", ".join(f"{host} {count}" for host, count in on_host.items())
        raise UserError(f"--print k8s: every host needs the same number of processes, but found {counts}")
    if len(list(groupby(process.host for process in plan.processes))) > len(on_host):
        raise UserError(
            "--print k8s: a pod's ranks must be consecutive, but this layout has pipelines that cross hosts; give a "
            "--placement in which every pipeline stays on its host"
        )
    name = f"heturun-{sha256(key.encode()).hexdigest()[:6]}"  # unique, so that jobs can coexist
    meta = {"name": name}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "stringData": {"HETURUN_KEY": _QuotedText(key)}}
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": meta,
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": {"job-name": name}},
    }
    pods = len(on_host)
    job = {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": meta,
        "spec": {
            "completionMode": "Indexed",
            "completions": pods,
            "parallelism": pods,
            "backoffLimit": 0,
            "template": {"spec": _pod(plan, env, name, pods=pods, each=len(plan.processes) // pods)},
        },
    }
    documents = [secret, service, job]
    return "---\n".join(
        yaml.dump(document, Dumper=_ManifestDumper, sort_keys=False, width=1000) for document in documents
    )


def _pod(plan: ProcessPlan, env: Mapping[str, str], name: str, *, pods: int, each: int) -> dict[str, Any]:
    used = {(process.host, process.device) for process in plan.processes if process.device.startswith("gpu")}
    gpus = max(Counter(host for host, _ in used).values(), default=0)  # workers may share one
    threads = "" if "OMP_NUM_THREADS" in env else "env -u OMP_NUM_THREADS "  # torchrun always sets it to 1
    starts = (
        f'exec torchrun --nnodes {pods} --node-rank "$JOB_COMPLETION_INDEX" --nproc-per-node {each} '
        f"--master-addr {name}-0.{name} --master-port {PORT} --no-python {threads}{shown(plan.complete_command)}"
    )
    container = {
        "name": "workers",
        "image": IMAGE,
        "imagePullPolicy": "IfNotPresent",  # a locally built image is in no registry
        "command": ["bash", "-c", _unexpanded(starts)],
        "envFrom": [{"secretRef": {"name": name}}],
        "env": [
            {"name": _QuotedText(variable), "value": _QuotedText(_unexpanded(value))} for variable, value in env.items()
        ],
        "volumeMounts": [{"name": "shm", "mountPath": "/dev/shm"}],  # DataLoader workers need it
        **({"resources": {"limits": {"nvidia.com/gpu": gpus}}} if gpus else {}),
    }
    return {
        "subdomain": name,
        "restartPolicy": "Never",
        "containers": [container],
        "volumes": [{"name": "shm", "emptyDir": {"medium": "Memory"}}],
    }
