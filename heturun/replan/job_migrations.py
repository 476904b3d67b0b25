"""Fill in what the job records of earlier releases lack, so that `start_rule.py` knows one kind of record."""

import os
from dataclasses import replace
from pathlib import Path

from heturun.replan.host.state import KEY_LINK, saved_states
from heturun.replan.host.stored_job import Claim, StoredJob
from heturun.replan.host.survey import claim_of, snapshot_manifest
from heturun.replan.start_rule import Checkpoint, Command, Directory
from pipeline.checkpointing.manifest import from_text


def with_missing_facts(
    claim: Claim, command: Command, directory: Directory, *, linked_step: int | None, is_repeated: bool
) -> Claim:
    """Return a claim with its job's link, first checkpoint, origin and directory.

    Args:
        linked_step: the step of the job that the directory's link names, if there is one.
        is_repeated: whether the journal shows that the same script and options have trained, and were interrupted.
    """
    job = claim.job
    if job.checkpoint is None and not job.is_linked:
        # Up to 0.9.0, a key file's job got no link, and ran alongside the linked job; the further one counts.
        is_behind = linked_step is not None and job.step <= linked_step and claim.digest != command.key_digest
        job = replace(job, has_link=is_behind)
    if job.checkpoint is None:
        job = replace(job, checkpoint=_first_checkpoint(job, directory.newest))
    if job.origin is None:
        job = replace(job, origin=_origin(command, directory.newest, is_repeated=is_repeated))
    if not job.directory and claim.name in directory.names:
        job = replace(job, directory=command.directory)
    return claim._replace(job=job)


def _first_checkpoint(job: StoredJob, newest: Checkpoint | None) -> str:
    """Return the checkpoint that a job of 0.9.0 or earlier has found. A key file's job gets the benefit of a doubt."""
    if newest is None or (job.is_linked and newest.written_at >= job.started_at):
        return ""
    return newest.name


def _origin(command: Command, newest: Checkpoint | None, *, is_repeated: bool) -> str:
    """Return what a job without a recorded origin began from: the command's, unless that is a new roll-back."""
    is_jobs_own = is_repeated or (newest is not None and newest.origin == command.origin)
    return "" if command.rolls_back and not is_jobs_own else command.origin


def claims_without_directory(command: Command, directory: Directory, working_directory: str) -> list[Claim]:
    """Return this host's jobs whose record has no directory, although their snapshots show the command's.

    Up to 0.10.0, the launcher did not know a directory that the script computes. A relative path proves little, so such
    a job counts as the directory's only if it has written the newest checkpoint too; else it merely gets a warning.
    """
    claims = []
    for state in saved_states():
        job = state.job
        is_found_already = state.digest == command.key_digest or state.name in directory.names
        if job is None or job.directory or job.is_linked or is_found_already:
            continue
        try:
            manifest = from_text(snapshot_manifest(state))
        except ValueError:  # this host has no manifest of the job
            continue
        path = manifest.values.get("settings", {}).get("checkpoint")
        if not path or os.path.realpath(Path(working_directory, path)) != command.directory:
            continue
        is_proved = directory.newest is not None and directory.newest.run == manifest.run
        has_key_file = (state.path / KEY_LINK).is_symlink()
        job = replace(job, directory=command.directory, host=command.host, is_linked=not has_key_file)
        claims.append(claim_of(state, replace(job, has_link=not is_proved), with_key=True))
    return claims
