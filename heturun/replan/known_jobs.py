"""Turn the copies of job records that a start has found into one claim for each job, for `start_rule.py`."""

import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from heturun.launch.journal_file import NAME as JOURNAL_NAME
from heturun.replan.host.stored_job import Claim, StoredJob, job_name, job_to_continue
from heturun.replan.job_migrations import with_missing_facts
from heturun.replan.start_rule import Command, Directory
from pipeline.checkpointing.job_link import JobLink, read_link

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

    return [
        with_missing_facts(claim, command, directory, linked_step=linked_step, is_repeated=is_repeated)
        for claim in merged.values()
    ]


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
