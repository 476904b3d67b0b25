"""A host as the launcher knows it, and the checks that a new host must pass before the job admits it."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from heturun.launch.cluster_config import GpuSpec, Node
from heturun.launch.hosts import LOCAL
from heturun.replan.host import requests
from heturun.replan.host.assignment import ip_address, name, number
from heturun.replan.host.stored_job import StoredJob, job_name
from pipeline.cluster.secure import channel as wire
from pipeline.core.limits import MAX_PROCESSES_PER_HOST


@dataclass(eq=False, kw_only=True)
class Member:
    """A host whose service is connected.

    Attributes:
        ip, port: the address of its service. The launcher's own host may have a loopback address; see `networks.py`.
        machine: a name that the members on one machine share.
        starter: the launcher that has started the host's service; "" if the host has joined by itself.
        directory: the host's state directory.
        stored: the job that the host had stored when it connected.
        saved_step: the step of the host's newest snapshot at that time, if it had a snapshot.
        was_admitted: the host's service has been a member before, under this launcher or another.
        speeds, memory: FLOP/s and bytes for each worker of a host that has joined by itself.
        wants_export: the host has joined with --export.
        leaving: the host has received SIGTERM, and waits to be released.
        disk_problem: why the host could not write to its state directory before the last attempt.
    """

    node: Node
    channel: wire.Channel
    id: str
    ip: str
    port: int = 0
    machine: str
    launcher_ip: str
    starter: str
    directory: str
    stored: StoredJob | None
    was_admitted: bool
    speeds: tuple[float, ...] | None = None
    memory: tuple[float, ...] | None = None
    saved_step: int | None = None
    wants_export: bool = False
    leaving: bool = False
    disk_problem: str | None = None

    @property
    def name(self) -> str:
        return self.node.host

    @property
    def address(self) -> str:
        """The address at which the launcher reaches the host's service without --relay."""
        return wire.join_address(self.ip, self.port)

    def returns_to(self, job: StoredJob) -> bool:
        """Return whether the host's running service has been admitted to this job before."""
        return self.was_admitted and self.stored is not None and self.stored.run == job.run

    @staticmethod
    def of(hello: wire.ControlMessage, channel: wire.Channel) -> Member:
        """Read a service's first message; raises `KeyError`, `TypeError` or `ValueError` if it is malformed."""
        workers = number(hello["workers"], MAX_PROCESSES_PER_HOST)
        gpus = number(hello["gpus"], MAX_PROCESSES_PER_HOST)
        is_counted = gpus or not hello["starter"]  # a cluster file need not give the GPUs
        cards = (GpuSpec(),) * gpus if is_counted else None
        tunnel = hello["tunnel"] and name(hello["tunnel"])
        member = Member(
            node=Node(host=name(hello["name"]), workers=workers, cards=cards, tunnel=tunnel),
            channel=channel,
            id=name(hello["id"]),
            ip=ip_address(hello["address"]),
            machine=name(hello["machine"]),
            launcher_ip=channel.local_address,
            starter=str(hello["starter"]),
            directory=str(hello["directory"]),
            stored=None if hello["job"] is None else StoredJob.from_values(hello["job"]),
            saved_step=None if hello["saved_step"] is None else number(hello["saved_step"]),
            was_admitted=hello["admitted"] is True,
            wants_export=hello.get("wants_export") is True,
        )
        member.set_devices(hello["devices"])
        return member

    def set_devices(self, devices: Sequence[Sequence[float]]) -> None:
        """Record what the host's probe has measured, if it has run."""
        if devices:
            self.speeds, self.memory = (tuple(map(float, column)) for column in zip(*devices, strict=True))
            are_valid = all(0 < value < math.inf for value in self.speeds + self.memory)
            if len(devices) != self.node.workers or not are_valid:
                raise ValueError(f"expected a speed and a memory size for each of the {self.node.workers} workers")


def free_name(wanted: str, hostname: str, taken: Collection[str]) -> str:
    """Return a name for a host that this launcher has not started.

    >>> free_name("w1", "w1", ["w0"]), free_name("w1", "w1", ["w1", "w1-2"]), free_name("localhost", "w0", [])
    ('w1', 'w1-3', 'w0')
    """
    base = hostname if wanted == LOCAL else wanted
    candidate = base
    suffix = 1
    while candidate in taken:
        suffix += 1
        candidate = f"{base}-{suffix}"
    return candidate


def why_other_job(member: Member, job: StoredJob, digest: str) -> str | None:
    """Return why a host with the snapshots of another job under the same key is refused, with the remedies."""
    if member.stored is None or member.stored.run == job.run or member.saved_step is None:
        return None
    brought = job_name(digest, member.stored.run)
    running = job_name(digest, job.run)
    return (
        f"it has step {member.saved_step} of the unfinished job {brought}, but the launcher runs job {running} with "
        f"the same key; to continue {brought}, stop the launcher with Ctrl-C, run `heturun jobs --delete {running}` "
        "wherever that is listed, and start this host before the launcher; to discard it, run `heturun jobs --delete "
        f"{brought}` on this host, and join again"
    )


def why_different(newcomer: Member, reference: Mapping[str, Any]) -> str | None:
    """Have a newcomer run its command once; return how it differs from the job. Raises `OSError` if it has gone."""
    reply = requests.request(newcomer.channel, {"type": "probe", "reference": reference})
    if reply["problem"] is not None:
        return str(reply["problem"])
    newcomer.set_devices(reply["devices"])
    return None


def in_parallel[T](act: Callable[[Any], T], items: Collection[Any]) -> list[T]:
    with ThreadPoolExecutor(max(1, len(items))) as pool:
        return list(pool.map(act, items))
