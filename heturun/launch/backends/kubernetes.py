"""The Kubernetes manifest of `--print k8s`: one pod per host, whose workers `heturun.launch.pod` runs.

Secret                  the job's key, and the variables that hold credentials
Service                 headless, so that pods have DNS names: heturun-a1b2c3-0.heturun-a1b2c3 is the first
PersistentVolumeClaim   for --checkpoint, unless a --volume holds that directory
Job                     indexed: pod i runs the workers of host i; if one pod is lost, all fail and are replaced

The objects are deleted by a common label: a printed object cannot name the Job as its owner, as the Job has no UID yet.
"""

import math
import posixpath
import re
import shlex
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import yaml

from heturun.launch.credentials import is_credential, secrets_in
from heturun.launch.process_plan import Process, ProcessPlan
from heturun.launch.script_options import ScriptOptions
from pipeline.core.config.base import FIT
from pipeline.core.config.output import DEFAULT_GRACE_S, GRACE_VARIABLE
from pipeline.core.extra_arguments import ADDED_ARGS, arguments_in
from pipeline.core.io.formatting import plural
from pipeline.core.options.paths import unset_variables
from pipeline.errors import UserError
from pipeline.placement import Device, Placement

IMAGE = "heturun:latest"  # built from the project's Dockerfile
WORKING_DIRECTORY = "/heturun"  # working directory of that image
LABEL = "app.kubernetes.io/instance"
PORT = 29400
RESTARTS = 6
CHECKPOINT_STORAGE = "50Gi"
EXIT_S = 5  # time that a pod needs to exit after the workers' grace period
# Cores and GiB requested for each worker.
CPU_WORKER = (1, 2)
GPU_WORKER = (4, 8)
USAGE_ERROR = 2
UNSUPPORTED_OPTIONS = {  # heturun options that pods cannot honour, and the alternative
    "min_replicas": "a lost pod restarts the whole job; remove the option",
    "log_dir": "kubectl logs shows what each pod has printed; remove the option",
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


@dataclass(frozen=True, kw_only=True)
class PodOptions:
    """The launcher's options for the manifest; None selects the default.

    Attributes:
        volumes: existing claims to mount, as CLAIM:PATH.
        cpus, memory: the requests of each pod, as Kubernetes quantities.
        forwarded: variables that `--env NAME` took from the shell; they are treated as credentials.
    """

    image: str | None = None
    volumes: Sequence[str] = ()
    cpus: str | None = None
    memory: str | None = None
    max_restarts: int | None = None
    forwarded: Collection[str] = ()

    def __post_init__(self) -> None:
        if self.image is not None and not re.fullmatch(r"\S+", self.image):
            raise UserError(f"--image {self.image!r}: expected a name such as registry.example.org/heturun:1")
        if self.cpus is not None and not re.fullmatch(r"(?=.*[1-9])([0-9]+m|[0-9]+(\.[0-9]+)?)", self.cpus):
            raise UserError(f"--pod-cpus {self.cpus}: expected a positive number of cores, such as 8 or 500m")
        if self.memory is not None and not re.fullmatch(r"(?=.*[1-9])[0-9]+(\.[0-9]+)?[MGT]i?", self.memory):
            raise UserError(f"--pod-memory {self.memory}: expected a size above 0 with a unit, such as 64Gi or 512Mi")


class Manifest(NamedTuple):
    """The YAML text, and what the user should know about it."""

    text: str
    notes: tuple[str, ...]


class _Mount(NamedTuple):
    claim: str
    path: str


def check_options(options: Mapping[str, Any]) -> None:
    """Raise `UserError` for an option that has no effect in pods."""
    for name, instead in UNSUPPORTED_OPTIONS.items():
        if options[name]:
            raise UserError(f"--print k8s cannot be combined with --{name.replace('_', '-')}: {instead}")


def manifest(plan: ProcessPlan, *, env: Mapping[str, str], key: str, options: PodOptions) -> Manifest:
    """Return the manifest of a job.

    Args:
        env: variables for every process.
        key: the job's key in hexadecimal.

    Raises:
        UserError: the hosts have different process counts, or the command could not be started a second time.
    """
    script_options = _options_with_keywords(plan)
    command, added = _restartable_command(plan, script_options)
    plan = _with_cuda_devices(replace(plan, options=script_options))
    pods = _pods(plan)
    env = {**env, **added}
    name = f"heturun-{sha256(key.encode()).hexdigest()[:6]}"  # unique, so that jobs can coexist
    hidden = {}
    public = {}
    for variable, value in env.items():
        if variable in options.forwarded or is_credential(variable, value):
            hidden[variable] = value
        elif variable != "HETURUN_KEY":
            public[variable] = value
    hidden["HETURUN_KEY"] = key
    if plan.placement is not None:
        public["HETURUN_PLACEMENT"] = with_pod_gpus(plan.placement).to_json()
    mounts = _mounts(options.volumes)
    checkpoint = plan.options.checkpoint
    _check_written_out(plan.options.written_checkpoint)
    secrets = {_QuotedText(variable): _QuotedText(value) for variable, value in hidden.items()}
    service = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": {"job-name": name}}
    objects = [_object("v1", "Secret", name, stringData=secrets), _object("v1", "Service", name, spec=service)]
    if checkpoint is not None and not _is_mounted(checkpoint, mounts):
        mounts.append(_Mount(name, _in_pod(checkpoint)))
        access = "ReadWriteMany" if len(pods) > 1 else "ReadWriteOnce"
        claim = {"accessModes": [access], "resources": {"requests": {"storage": CHECKPOINT_STORAGE}}}
        objects.append(_object("v1", "PersistentVolumeClaim", name, spec=claim))
    template = {"metadata": {"labels": {LABEL: name}}, "spec": _pod(plan, command, name, public, mounts, options)}
    restarts = RESTARTS if options.max_restarts is None else options.max_restarts
    objects.append(_object("batch/v1", "Job", name, spec={**_job(len(pods), restarts), "template": template}))
    hints = [f"to delete the job: kubectl delete job,service,secret -l {LABEL}={name}"]
    if any(mount.claim == name for mount in mounts):
        hints.append(f"the checkpoints stay in the persistent volume claim {name} until you delete that too")
    documents = (yaml.dump(resource, Dumper=_ManifestDumper, sort_keys=False, width=math.inf) for resource in objects)
    text = "".join(f"# {line}\n" for line in hints) + "---\n".join(documents)
    return Manifest(text, (*_notes(plan, pods, mounts), *hints))


def with_pod_gpus(placement: Placement) -> Placement:
    """Renumber each host's GPUs from 0, since a pod sees only the GPUs that it was given."""
    used = {device for row in placement.rows for device in row if device.kind == "gpu"}

    def renumber(device: Device) -> Device:
        before = sum(other.host == device.host and other.index < device.index for other in used)
        return replace(device, index=before) if device.kind == "gpu" else device

    return replace(placement, rows=tuple(tuple(map(renumber, row)) for row in placement.rows))


def _with_cuda_devices(plan: ProcessPlan) -> ProcessPlan:
    """Give each worker a GPU under `--device cuda`, if neither a layout nor the cluster file has named its device."""
    if plan.options.device != "cuda":
        return plan
    workers = (replace(p, device=f"gpu{p.local_rank}") if p.device == "-" else p for p in plan.processes)
    return replace(plan, processes=tuple(workers))


def _pods(plan: ProcessPlan) -> list[tuple[Process, ...]]:
    """Return the workers of each pod; pod 0 has rank 0."""
    on_host = Counter(process.host for process in plan.processes)
    if len(set(on_host.values())) > 1:
        counts = ", ".join(f"{host} {count}" for host, count in on_host.items())
        raise UserError(f"--print k8s: every host needs the same number of processes, but found {counts}")
    if plan.server_copies > 1:
        raise UserError(
            f"--print k8s: --server-replicas {plan.server_copies} needs several parameter servers, but the manifest "
            "has only one, on pod 0; remove the option"
        )
    return [plan.on(host) for host in on_host]


def _object(version: str, kind: str, name: str, **content: Any) -> dict[str, Any]:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {LABEL: name}}, **content}


def _job(pods: int, restarts: int) -> dict[str, Any]:
    """Return the Job's spec without the pod template. Every restart costs one failure of each pod."""
    return {
        "completionMode": "Indexed",
        "completions": pods,
        "parallelism": pods,
        "backoffLimit": pods * restarts,
        "backoffLimitPerIndex": restarts,  # else the delay of a restart doubles with every pod, not every restart
        "maxFailedIndexes": 0,
        "podReplacementPolicy": "Failed",  # a terminating pod may still be writing the checkpoint
        "podFailurePolicy": {
            "rules": [
                {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
                {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [USAGE_ERROR]}},
            ]
        },
    }


def _pod(
    plan: ProcessPlan,
    command: Sequence[str],
    name: str,
    env: Mapping[str, str],
    mounts: Sequence[_Mount],
    options: PodOptions,
) -> dict[str, Any]:
    pods = _pods(plan)
    grace_s = _grace_s(plan)
    gpu_ranks = _on_gpus(plan, plan.processes)
    starts = ["python3", "-m", "heturun.launch.pod", "--leader", f"{name}-0.{name}:{PORT}", "--grace", f"{grace_s:g}"]
    starts += ["--gpu-ranks", _ranks(gpu_ranks)] if gpu_ranks else []
    starts += ["--ranks", *map(_ranks, pods), "--", *command]
    claims = {claim: f"volume-{i}" for i, claim in enumerate(dict.fromkeys(mount.claim for mount in mounts))}
    container = {
        "name": "workers",
        "image": _QuotedText(options.image or IMAGE),
        "imagePullPolicy": "IfNotPresent",  # a locally built image is in no registry
        "command": ["bash", "-c", _unexpanded(f"exec {shlex.join(starts)}")],
        "envFrom": [{"secretRef": {"name": name}}],
        "env": [{"name": _QuotedText(key), "value": _QuotedText(_unexpanded(value))} for key, value in env.items()],
        "resources": _resources(plan, pods, options),
        "volumeMounts": [
            {"name": "shm", "mountPath": "/dev/shm"},  # DataLoader workers need shared memory
            *({"name": claims[mount.claim], "mountPath": _QuotedText(mount.path)} for mount in mounts),
        ],
    }
    if not posixpath.isabs(plan.options.checkpoint or "/"):
        container["workingDir"] = WORKING_DIRECTORY  # else checkpoints would miss their volume
    volumes = [
        {"name": volume, "persistentVolumeClaim": {"claimName": _QuotedText(claim)}} for claim, volume in claims.items()
    ]
    return {
        "subdomain": name,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": math.ceil(grace_s) + EXIT_S,
        "enableServiceLinks": False,  # service links would add variables named HETURUN_*
        "containers": [container],
        "volumes": [{"name": "shm", "emptyDir": {"medium": "Memory"}}, *volumes],
    }


def _ranks(workers: Sequence[Process]) -> str:
    return ",".join(str(worker.rank) for worker in workers)


def _on_gpus(plan: ProcessPlan, workers: Sequence[Process]) -> list[Process]:
    on_cpus = plan.options.device == "cpu"
    return [worker for worker in workers if worker.device.startswith("gpu") and not on_cpus]


def _gpus(plan: ProcessPlan, workers: Sequence[Process]) -> int:
    return len({worker.device for worker in _on_gpus(plan, workers)})  # workers may share a GPU


def _resources(plan: ProcessPlan, pods: Sequence[Sequence[Process]], options: PodOptions) -> dict[str, Any]:
    """Return what the most demanding pod needs. Only GPUs are limited: a CPU limit would throttle the workers."""
    on_gpus = max(len(_on_gpus(plan, pod)) for pod in pods)
    on_cpus = len(pods[0]) - on_gpus
    gpus = max(_gpus(plan, pod) for pod in pods)
    cores, gib = (on_cpus * cpu + on_gpus * gpu for cpu, gpu in zip(CPU_WORKER, GPU_WORKER, strict=True))
    requests = {"cpu": _QuotedText(options.cpus or cores), "memory": _QuotedText(options.memory or f"{gib}Gi")}
    return {"requests": requests, **({"limits": {"nvidia.com/gpu": gpus}} if gpus else {})}


def _grace_s(plan: ProcessPlan) -> float:
    text = plan.options.grace or plan.env.get(GRACE_VARIABLE) or str(DEFAULT_GRACE_S)
    try:
        if 0 <= float(text) < math.inf:
            return float(text)
    except ValueError:
        pass
    raise UserError(f"--grace {text}: expected 0 or more seconds")


def _options_with_keywords(plan: ProcessPlan) -> ScriptOptions:
    """Return the command's options together with the literal keyword arguments of a call of `fit`."""
    script = plan.training_script
    if script is None or FIT not in script.tasks:
        return plan.options
    call = script.api_call()
    command_line = plan.command if call.reads_command_line else ()
    return ScriptOptions.parse(command_line, plan.env, call=call)


def _restartable_command(plan: ProcessPlan, options: ScriptOptions) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return a command and further variables that serve both the first start and every restart."""
    script = plan.training_script
    if script is None:
        return plan.command, {}
    checkpoint = options.checkpoint
    named = options.resume_from
    if checkpoint and named and _in_pod(named) != _in_pod(checkpoint):
        raise UserError(
            f"--print k8s: with --resume {named}, a restarted job would not continue from --checkpoint {checkpoint}; "
            f"pass --checkpoint {named}, or --init {named} to load only the weights"
        )
    resume = ["--resume"] if checkpoint and not options.resumes else []
    if FIT not in script.tasks:
        return (*plan.complete_command, *resume), {}
    layout = options.placement
    if layout != plan.options.placement and layout is not None:
        raise UserError(f"--print k8s needs the script's layout on the command line too; pass --placement {layout}")
    # The flags go in a variable, since the script may parse argv itself.
    return plan.command, {ADDED_ARGS: shlex.join([*arguments_in(plan.env, ADDED_ARGS), *resume])}


def _check_written_out(checkpoint: str | None) -> None:
    """Refuse a --checkpoint that a pod might expand to a directory other than the volume's mount point."""
    if checkpoint is not None and (checkpoint.startswith("~") or unset_variables(checkpoint, {})):
        raise UserError(
            f"--print k8s: --checkpoint {checkpoint} contains ~ or a variable, so it may resolve outside the volume",
            remedy="pass the full path",
        )


def _mounts(volumes: Sequence[str]) -> list[_Mount]:
    mounts: list[_Mount] = []
    for text in volumes:
        claim, _, path = text.partition(":")
        if not re.fullmatch(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?", claim) or not re.fullmatch(r"/[^:]+", path):
            raise UserError(
                f"--volume {text}: expected a PersistentVolumeClaim and an absolute path, such as imagenet:/data"
            )
        if _in_pod(path) in ("/dev/shm", *(mount.path for mount in mounts)):
            raise UserError(f"--volume {text}: another volume is mounted at {path}; choose another path")
        mounts.append(_Mount(claim, _in_pod(path)))
    return mounts


def _in_pod(path: str) -> str:
    return posixpath.normpath(posixpath.join(WORKING_DIRECTORY, path))


def _is_mounted(path: str, mounts: Sequence[_Mount]) -> bool:
    return any(PurePosixPath(_in_pod(path)).is_relative_to(mount.path) for mount in mounts)


def _notes(plan: ProcessPlan, pods: Sequence[Sequence[Process]], mounts: Sequence[_Mount]) -> list[str]:
    notes = []
    if secrets_in(plan.command):
        notes.append("anyone who can list the pods can read the token in their command; forward it with --env NAME")
    if plan.training_script is not None and plan.training_script.uses_trainer:
        notes.append("put output_dir on a volume; a restarted job continues only if the script resumes from there")
    elif plan.is_ddp:
        notes.append("a restarted job continues only if the program saves to a --volume, and resumes from there")
    elif plan.options.checkpoint is None:
        notes.append(
            "no --checkpoint DIR; without checkpoints on a volume, a lost pod restarts training from the beginning"
        )
    elif not plan.options.resumes:
        added = plan.training_script is not None
        notes.append(f"restarts need --resume: {'it was added' if added else 'add it, unless the script sets it'}")
    for option, path in plan.options.outputs.items():
        if not _is_mounted(path, mounts):
            notes.append(f"{option} {path} is not on a volume and will be lost with its pod; pass --volume CLAIM:PATH")
    if len(gpus := {_gpus(plan, pod) for pod in pods}) > 1:
        notes.append(
            f"all pods are identical, so each reserves {plural(max(gpus), 'GPU')}, although some use only {min(gpus)}"
        )
    if plan.options.device != "cpu" and any(process.device in ("auto", "-") for process in plan.processes):
        notes.append("no GPU is reserved; for GPUs pass --device cuda, or `gpus:` in a cluster file")
    if plan.cluster.servers > 1:
        notes.append("`servers` has no effect: pod 0 runs the coordinator and the only parameter server")
    return notes
