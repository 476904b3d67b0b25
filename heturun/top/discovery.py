"""Find this user's jobs on this machine and connect to their status servers."""

import json
import os
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from heturun.launch.supervisor.job_view import JobView
from heturun.launch.supervisor.status_server import FILE
from pipeline.cluster.secure import channel
from pipeline.errors import UserError

CONNECT_S = channel.HANDSHAKE_S
OTHER_VERSION = "that job was started with another version of heturun; run that version's `heturun top`"


class JobEndpoint(NamedTuple):
    """A job's status endpoint. `pid` is the launcher's; `key` grants access only to the status."""

    pid: int
    command: str
    address: str
    key: bytes


def find_jobs(places: Iterable[str] | None = None) -> list[JobEndpoint]:
    """Return the endpoints in this user's job directories, sorted by pid. Killed jobs may be among them."""
    jobs = set()  # a killed job may have had the pid of a running one
    for place in dict.fromkeys((tempfile.gettempdir(), "/tmp") if places is None else places):
        for directory in Path(place).glob("heturun-*"):
            job = _read(directory)
            if job is not None:
                jobs.add(job)
    return sorted(jobs)


def _read(directory: Path) -> JobEndpoint | None:
    """Read a job directory's endpoint; return None if the directory belongs to another user or has no endpoint."""
    try:
        if directory.lstat().st_uid != os.geteuid():
            return None
        values = json.loads((directory / FILE).read_text(encoding="utf-8"))
        key = bytes.fromhex(values["key"])
        return JobEndpoint(int(values["pid"]), values["command"], values["address"], key)
    except OSError, ValueError, KeyError, TypeError:  # the job has just ended, or this is another kind of directory
        return None


class StatusClient:
    """Client of one job's status server."""

    def __init__(self, job: JobEndpoint) -> None:
        self.job = job
        self._channel = channel.connect(job.address, job.key, timeout_s=CONNECT_S)

    def poll(self) -> JobView | None:
        """Return the job's current view, or None if the job has ended."""
        try:
            self._channel.send({"type": "status_request"})
        except OSError:
            return None
        reply = self._channel.receive()
        if reply is None:
            return None
        try:
            return JobView.from_values(reply)
        except KeyError, TypeError, ValueError:
            raise UserError(OTHER_VERSION) from None

    def close(self) -> None:
        self._channel.close()


def attach(pid: int | None, jobs: Sequence[JobEndpoint]) -> StatusClient:
    """Connect to the job whose launcher has this pid or, without a pid, to the only job.

    Raises:
        UserError: there is no such job, the job does not answer, or there are several jobs.
    """
    clients = []
    has_older_job = False
    silent_job = None
    for job in jobs:
        if pid in (None, job.pid):
            try:
                clients.append(StatusClient(job))
            except channel.OtherProtocol:
                has_older_job = True
            except TimeoutError:
                silent_job = job
            except OSError:  # a killed job leaves its directory behind
                continue
    if len(clients) == 1:
        return clients[0]
    for client in clients:
        client.close()
    if clients:
        listed = "\n".join(f"    heturun top {client.job.pid}    {client.job.command}" for client in clients)
        raise UserError(f"{len(clients)} jobs are running here; choose one:\n{listed}")
    if silent_job is not None:
        raise UserError(
            f"the job with process {silent_job.pid} has not answered for {CONNECT_S:g} s; "
            "it may be suspended or its machine may be overloaded; try again"
        )
    if has_older_job:
        raise UserError(OTHER_VERSION)
    which = "" if pid is None else f" with process {pid}"
    raise UserError(
        f"no job of yours{which} is running on this machine; "
        "run this where heturun or heturun join runs, as the same user and with the same TMPDIR"
    )
