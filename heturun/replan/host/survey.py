"""Read a host's records of unfinished jobs, for `start_rule.py`. A launcher runs `main` on its cluster's hosts."""

import json
import socket
import sys
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from heturun.replan.host.keys import read_key
from heturun.replan.host.state import KEY_FILE, KEY_LINK, SNAPSHOTS, SavedState, saved_states
from heturun.replan.host.stored_job import Claim, StoredJob
from pipeline.checkpointing.manifest import HEAD_BYTES, head
from pipeline.errors import UserError

LOOPBACK_PREFIXES = ("127.", "[::1]")


def local_claims(directory: str, key_digest: str, names: Collection[str], root: str | None = None) -> list[Claim]:
    """Return this host's records of the jobs that have this directory, this key or one of these names.

    A record comes with its key only if the directory may identify its job. `root` is a further place to look in.
    """
    host = socket.gethostname()
    claims = []
    for state in saved_states(None, None if root is None else Path(root)):
        job = state.job
        if job is None:
            continue
        has_path = bool(directory) and job.directory == directory
        if not (has_path or state.digest == key_digest or state.name in names):
            continue
        if not job.host and _had_launcher(state):
            job = replace(job, host=host)
        is_found_by_path = has_path and (job.host == host or not job.has_link)
        claims.append(claim_of(state, job, with_key=state.name in names or is_found_by_path))
    return claims


def claim_of(state: SavedState, job: StoredJob, *, with_key: bool) -> Claim:
    """Return what one of this host's state directories has of a job."""
    host = socket.gethostname()
    key = None
    if with_key:
        with suppress(UserError):  # another state directory may have the key
            key = read_key(state.path / KEY_FILE, remedy="")
    return Claim(
        state.digest,
        job,
        found_on=host,
        holders=() if state.snapshot is None else (host,),
        snapshot_step=0 if state.snapshot is None else state.snapshot.step,
        checkpoint_run=head(snapshot_manifest(state, HEAD_BYTES)).run,
        key=key,
        key_file=str(state.key_file()),
        is_in_use=key is not None and state.is_in_use(),
    )


def _had_launcher(state: SavedState) -> bool:
    """Return whether a job's launcher has surely run on this host. Releases up to 0.9.0 did not record its host."""
    assert state.job is not None
    members = state.job.members
    is_one_machine = bool(members) and all(address.startswith(LOOPBACK_PREFIXES) for address in members)
    return is_one_machine or (state.path / KEY_LINK).is_symlink()


def snapshot_manifest(state: SavedState, size: int = -1) -> bytes:
    """Return the manifest of one of a job's snapshots, or its first `size` bytes; empty if this host has none."""
    with suppress(OSError):  # a running job has just deleted the snapshot
        for path in (state.path / SNAPSHOTS).glob("*/part-*.manifest"):
            with path.open("rb") as file:
                return file.read(size)
    return b""


def main() -> int:
    """Print the claims on one line; the arguments of `local_claims` come on stdin."""
    claims = local_claims(**json.loads(sys.stdin.readline()))
    print(f"\n{json.dumps([claim.to_values() for claim in claims])}")  # newline: a login script may print first
    return 0
