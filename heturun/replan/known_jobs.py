"""Turn the copies of job records that a start has found into one claim for each job, for `start_rule.py`.

The records of earlier releases lack some facts. They are filled in here, so that the rule knows one kind of record.
"""

import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from heturun.launch.journal_file import NAME as JOURNAL_NAME
from heturun.replan.host.state import KEY_LINK, saved_states
from heturun.replan.host.stored_job import Claim, StoredJob, job_name, job_to_continue
from heturun.replan.host.survey import claim_of, snapshot_manifest
from heturun.replan.start_rule import Checkpoint, Command, Directory
from pipeline.checkpointing.job_link import JobLink, read_link
from pipeline.checkpointing.manifest import from_text

# Matches the line of a journal that announces a job.
ANNOUNCED_JOB = re.compile(r" note +(?:adopted the )?job (\w+-\w+) (?:is new|continues|has no|of an)")


def known_jobs(command: Command, directory: Directory, claims: Iterable[Claim], *, is_repeated: bool) -> list[Claim]:
    """Return one claim for each job, with its newest record. `has_record` is False for a job known only by the link.

    Args:
        is_repeated: whether the journal shows that the same script and options have trained, and were interrupted.
    """
    copies: dict[tuple[str, str], list[Claim]] = {}
    for claim in claims:
        copies.setdefault((claim.digest, claim.job.run), []).append(claim)
    merged = {identity: _merge(group) for identity, group in copies.items()}
    linked_step = None
    if directory.link is not None:
        identity = (directory.link.key_digest, directory.link.run)
        merged[identity] = _with_link(merged.get(identity), directory.link)
        linked_step = merged[identity].job.step
        if command.is_trainer and not directory.link.key_file:  # 0.11.0 found a Trainer's job only by its key
            merged[identity] = merged[identity]._replace(job=replace(merged[identity].job, is_linked=True))

    jobs = []
    for claim in merged.values():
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
        jobs.append(claim._replace(job=job))
    return jobs


def _merge(copies: Sequence[Claim]) -> Claim:
    job = job_to_continue(copy.job for copy in copies)
    assert job is not None
    step = max(job.step, *(copy.snapshot_step for copy in copies))
    host = job.host or next((copy.job.host for copy in copies if copy.job.host), "")
    with_key = next((copy for copy in copies if copy.key_file), copies[0])
    return with_key._replace(
        job=replace(job, step=step, host=host),
        holders=tuple(dict.fromkeys(holder for copy in copies for holder in copy.holders)),
        key=next((copy.key for copy in copies if copy.key is not None), None),
        checkpoint_run=max(copy.checkpoint_run for copy in copies),
        is_in_use=any(copy.is_in_use for copy in copies),
    )


def _with_link(claim: Claim | None, link: JobLink) -> Claim:
    """Complete a job's claim from its link."""
    if claim is None:
        stub = StoredJob(run=link.run, started_at=link.started_at, is_linked=not link.key_file)
        claim = Claim(link.key_digest, stub, has_record=False)
    job = claim.job
    job = replace(
        job,
        saved=True,
        step=max(job.step, link.step),
        directory=job.directory or link.directory,
        host=job.host or link.host,
        origin=link.origin if job.origin is None else job.origin,
        checkpoint=link.checkpoint if job.checkpoint is None else job.checkpoint,
    )
    return claim._replace(job=job, key_file=claim.key_file or link.key_file)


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


def names_in(path: Path) -> frozenset[str]:
    """Return the names of the job that a directory's link refers to, and of the last job in its journal."""
    names = []
    with suppress(OSError):  # the directory has no journal
        names = ANNOUNCED_JOB.findall((path / JOURNAL_NAME).read_text(encoding="utf-8", errors="replace"))[-1:]
    link = read_link(path)
    if link is not None:
        names.append(job_name(link.key_digest, link.run))
    return frozenset(names)


def with_names(command: Command, directory: Directory, jobs: Sequence[Claim]) -> Directory:
    """Find out which jobs this directory names, and which are still named by another directory of their own."""
    if not command.directory:
        return directory
    names = {claim.name for claim in jobs if _names(Path(command.directory), claim)}
    elsewhere = {
        claim.name
        for claim in jobs
        if _is_other(claim.job.directory, command.directory) and _names(Path(claim.job.directory), claim)
    }
    return replace(directory, names=frozenset(names), elsewhere=frozenset(elsewhere))


def _names(path: Path, claim: Claim) -> bool:
    """Return whether a directory names a job: by its link or, if the job never got one, by its journal."""
    link = read_link(path)
    if link is not None and link.run == claim.job.run:
        return True
    return not claim.job.has_link and claim.name in names_in(path)


def _is_other(recorded: str, directory: str) -> bool:
    with suppress(OSError):  # one of the two does not exist
        return not os.path.samefile(recorded, directory)
    return recorded not in ("", directory)
