"""A job's record, from which a new launcher continues it. Every member has a copy; another is next to the key file."""

import hmac
import json
import posixpath
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from pipeline.checkpointing.job_link import LINK_FILE, read_link
from pipeline.cluster.relay.protocol import is_service_name
from pipeline.cluster.secure.channel import split_address
from pipeline.core.io.atomic_write import atomic_replace, write_bytes
from pipeline.core.io.safe_parse import parse_json


@dataclass(frozen=True, kw_only=True)
class StoredJob:
    """What a new launcher needs to continue a job. `job_migrations.py` completes the records of earlier releases.

    Attributes:
        run: a random name, which distinguishes this job from other jobs with the same key.
        started_at: when the job began, in seconds since the epoch.
        saved: whether the job has taken a snapshot, which a new launcher must wait for.
        step: the step of the newest snapshot; 0 if unknown.
        attempt: the highest attempt number.
        port: the launcher's port.
        members: the address of each member's service; under --relay, its name.
        description: the relaunch loop's JSON values.
        reference: the model, data and options that a newcomer must have; see `heturun.replan.host.probe`.
        version: the version of the launcher under which `reference` was published.
        is_linked: whether the job has no key file, and is found through its directory (`start_rule.py`).
        directory: the job's --checkpoint directory or its Trainer's output_dir, on the launcher's host; or "".
        host: the launcher's host name; "" if unknown.
        origin: the real path that the job's first command gave to --resume, or ""; None if unknown.
        checkpoint: the name of the directory's newest checkpoint when the launcher began, or ""; None if unknown.
        has_link: whether the directory has been given the link file that names the job.
        abandoned: the key digests of the directory's earlier jobs, whose snapshots are deleted when this job finishes.
    """

    run: str
    started_at: float = 0.0
    saved: bool = False
    step: int = 0
    attempt: int = 0
    port: int = 0
    members: tuple[str, ...] = ()
    description: Mapping[str, Any] | None = None
    reference: Mapping[str, Any] | None = None
    version: str = ""
    is_linked: bool = False
    directory: str = ""
    host: str = ""
    origin: str | None = None
    checkpoint: str | None = None
    has_link: bool = True
    abandoned: tuple[str, ...] = ()

    @property
    def is_relayed(self) -> bool:
        return any(map(is_service_name, self.members))

    @property
    def last_checkpoint(self) -> str | None:
        """The name of the last checkpoint that the job has written or found; "" for none, None if it is unknown."""
        written = (self.description or {}).get("checkpoint")
        return self.checkpoint if written is None else posixpath.basename(str(written))

    def to_values(self) -> dict[str, Any]:
        return asdict(self)

    @staticmethod
    def from_values(values: Mapping[str, Any]) -> StoredJob:
        """The inverse of `to_values`; raises `KeyError`, `TypeError` or `ValueError` for other values."""
        job = msgspec.convert(values, StoredJob)
        for address in values["members"]:
            split_address(address)
        return job


class Claim(NamedTuple):
    """A copy of a job's record, with the key and the snapshots that were found with it.

    Attributes:
        digest: the digest of the job's key.
        found_on: the host that has the copy, and the file `key_file` with the key.
        holders: the hosts that have a part of a snapshot.
        snapshot_step: the step of the newest such part.
        checkpoint_run: the run id that the snapshots share with the job's checkpoints; "" if it is unknown.
        is_in_use: whether a service runs in the state directory.
        has_record: False if the job is known only from a directory's link file.
    """

    digest: str
    job: StoredJob
    found_on: str = ""
    holders: tuple[str, ...] = ()
    snapshot_step: int = 0
    checkpoint_run: str = ""
    key: bytes | None = None
    key_file: str = ""
    is_in_use: bool = False
    has_record: bool = True

    @property
    def name(self) -> str:
        return job_name(self.digest, self.job.run)

    def to_values(self) -> dict[str, Any]:
        return {**self._asdict(), "job": self.job.to_values(), "key": None if self.key is None else self.key.hex()}

    @staticmethod
    def from_values(values: Mapping[str, Any]) -> Claim:
        """The inverse of `to_values`; raises `KeyError`, `TypeError` or `ValueError` for other values."""
        key = None if values["key"] is None else bytes.fromhex(values["key"])
        claim = Claim(**values)
        return claim._replace(job=StoredJob.from_values(values["job"]), holders=tuple(claim.holders), key=key)


def key_digest(key: bytes) -> str:
    """Return the digits that stand for a key in names and records, without revealing it."""
    return hmac.digest(key, b"state directory", "sha256").hex()[:16]


def job_name(digest: str, run: str) -> str:
    """Return the name of a job in messages and in `heturun jobs`.

    >>> job_name("3fa29c1b77aa0011", "9f01c2ab55660022")
    '3fa29c1b-9f01'
    """
    return f"{digest[:8]}-{run[:4]}"


def job_to_continue(records: Iterable[StoredJob]) -> StoredJob | None:
    """Return the newest record of the job that began last. Jobs that have saved take precedence over the others."""
    records = list(records)
    saved_runs = {job.run for job in records if job.saved}
    records = [replace(job, saved=job.run in saved_runs) for job in records]
    return max(records, key=lambda job: (job.saved, job.started_at, job.attempt), default=None)


def record_beside(key_file: Path) -> Path:
    """Return where a launcher records that the job of a key file is unfinished."""
    return Path(f"{key_file}.unfinished")


def write_record(path: Path, job: StoredJob, digest: str) -> None:
    """Write the record of a job whose key has this digest; raises `UserError` if it cannot be written."""
    with atomic_replace(str(path), path) as temporary:
        temporary.touch(mode=0o600)
        write_bytes(temporary, json.dumps({**job.to_values(), "key_digest": digest}).encode())


def read_record(path: Path, digest: str) -> StoredJob | None:
    """Return the job in a file; None if the file is missing or damaged, or belongs to another key."""
    try:
        values = parse_json(path.read_bytes())
        job = StoredJob.from_values(values)
    except OSError, KeyError, TypeError, ValueError:
        return None
    if values.get("key_digest", digest) != digest:
        return None
    return job


def remove_record(path: Path, digest: str, run: str) -> None:
    """Remove a file if it is the record of this job."""
    job = read_record(path, digest)
    if job is not None and job.run == run:
        with suppress(OSError):  # a launcher that still finds the record names the remedy
            path.unlink()


def remove_link(job: StoredJob) -> None:
    """Remove the file in a job's --checkpoint directory, if it still names this job."""
    link = read_link(Path(job.directory)) if job.directory else None
    if link is not None and link.run == job.run:
        with suppress(OSError):  # a launcher that still finds the link names the remedy
            Path(job.directory, LINK_FILE).unlink()
