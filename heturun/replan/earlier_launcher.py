"""Ask whether the launcher of a job still runs it, before a command continues that job.

A launcher that is frozen or cut off does not answer. Its job may be taken over, and its hosts then stop obeying it.
"""

import ipaddress
import socket
from contextlib import suppress
from enum import Enum, auto

from heturun.agent.main import LOOPBACK
from heturun.replan.admission import in_parallel
from heturun.replan.host import requests
from heturun.replan.host.stored_job import StoredJob
from pipeline.cluster.secure import channel as wire

WHICH_JOB = "which job"  # the request; its reply has the launcher's "run", and whether it "is_ending"
ANSWER_S = 3.0


class Answer(Enum):
    SILENT = auto()
    ENDING = auto()  # the launcher has been signalled, and its workers are saving
    RUNNING = auto()


def ask_launcher(job: StoredJob, key: bytes) -> Answer:
    """Return what the launcher that has written a job's record answers."""

    def ask(host: str) -> wire.ControlMessage | None:
        with suppress(OSError):
            return requests.call(wire.join_address(host, job.port), key, {"type": WHICH_JOB}, timeout_s=ANSWER_S)
        return None

    for reply in filter(None, in_parallel(ask, _hosts(job))):
        if reply.get("run") == job.run:
            return Answer.ENDING if reply.get("is_ending") else Answer.RUNNING
    return Answer.SILENT


def _hosts(job: StoredJob) -> set[str]:
    """Return where the launcher may be reached. Its host's name need not resolve, but that host is also a member."""
    if not job.port:
        return set()
    if job.host == socket.gethostname():
        return {LOOPBACK}
    hosts = {job.host} - {""}
    for member in job.members:
        host, _ = wire.split_address(member)
        with suppress(ValueError):  # a relayed member has no address
            if not ipaddress.ip_address(host).is_loopback:
                hosts.add(host)
    return hosts
