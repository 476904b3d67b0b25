"""Which saved state a start continues, with or without --replan and a key file. Pure; `saved_work.py` reads the input.

Two rules hold:

1. A start never continues from before the newest saved state of its --checkpoint directory, unless the user has typed a
   roll-back or --start-afresh. It continues that state, or is refused.
2. A start never takes another directory's state, unless --resume asks for it.

The directory's link file or the key file identifies a job. A path identifies a job only on its launcher's host.
docs/guides/spot-instances.md has the resulting table. A new job abandons an earlier job only at its own first save.
"""

from __future__ import annotations

import json
import posixpath
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from heturun.replan.host.stored_job import Claim, StoredJob, job_to_continue
from pipeline.checkpointing.job_link import JobLink

AFRESH = "or give --start-afresh to train without them"
GOES_BACK = "--resume goes back to an earlier checkpoint"


@dataclass(frozen=True, kw_only=True)
class Command:
    """What the user has typed, and on which host.

    Attributes:
        directory: the real path of --checkpoint; "" without one, and for a Trainer, a trial or --evaluate.
        origin: the real path that --resume names; "" if that path is `directory` itself.
        key_option: --key-file or --invite with its file, as in a message; "" without them.
        key_digest: the digest of the key in that file; "" if the file is yet to be created.
        is_repeated: whether the journal shows that the same script and options have trained, and were interrupted.
        difference: how the script has turned out to differ from the script of the job that it was about to continue.
    """

    host: str
    directory: str = ""
    replans: bool = False
    afresh: bool = False
    resumes: bool = False
    origin: str = ""
    key_option: str = ""
    key_digest: str = ""
    is_repeated: bool = False
    difference: str = ""

    @property
    def rolls_back(self) -> bool:
        return bool(self.origin) and posixpath.dirname(self.origin) == self.directory


class Checkpoint(NamedTuple):
    """A directory's newest checkpoint. `origin` is the real path that its writer gave to --resume, or ""."""

    name: str
    step: int
    run: str
    origin: str
    written_at: float


@dataclass(frozen=True, kw_only=True)
class Directory:
    """What the --checkpoint directory holds.

    Attributes:
        names: the jobs that the directory names, by its link or, for a key file's job of 0.9.0, by its journal.
        originals: (path, name) for each other recorded directory of those jobs that still names its job.
        has_launcher: whether another launcher holds the directory's journal.
        reached_step: the last training step in the journal; used only in messages.
    """

    link: JobLink | None = None
    newest: Checkpoint | None = None
    names: frozenset[str] = frozenset()
    originals: frozenset[tuple[str, str]] = frozenset()
    has_journal: bool = False
    has_launcher: bool = False
    reached_step: int = 0


@dataclass(frozen=True, kw_only=True)
class Start:
    """The decision. Without a `job` and a `refusal`, a new job begins, and its workers resume what --resume names.

    Attributes:
        job: the record of the job to continue.
        key: the key to use, unless the command's key file has one.
        refusal: why the command must exit with status 2.
        snapshots: the job, step and hosts of the snapshots for which the command is refused.
        note: why snapshots are not used.
        is_by_key: the key file has identified a job, whose hosts may still run and must then be called.
        may_change: the command may differ from that job's, as far as a checkpoint allows.
        is_separate: the directory's job still runs, and is left alone.
    """

    job: StoredJob | None = None
    key: bytes | None = None
    refusal: str = ""
    snapshots: str = ""
    note: str = ""
    is_by_key: bool = False
    may_change: bool = False
    is_separate: bool = False


def decide_start(command: Command, directory: Directory, claims: Iterable[Claim]) -> Start:
    """Return what a command continues, given its directory and every copy of a job's record that could be found."""
    jobs = _merge(claims, directory.link)
    own = _job_of_directory(command, directory, jobs)
    if command.afresh:
        is_free = own is not None and not _is_running(command, directory, own)
        return Start(key=_key_to_reuse(command, own) if is_free else None)

    keyed = _job_of_key(command, directory, jobs)
    if keyed is not None:
        is_elsewhere = not _belongs(command, directory, keyed)
        if is_elsewhere and (keyed.job.host == command.host or not command.resumes):
            return _refuse_other_directory(command, keyed)
        if own is None or own is keyed or (not is_elsewhere and keyed.job.started_at >= own.job.started_at):
            return _by_key(command, directory, keyed)
        start = _by_directory(command, directory, own)
        if is_elsewhere and not start.refusal:
            return _by_key(command, directory, keyed)
        return replace(start, is_by_key=True, note=_unused(keyed, f"job {own.name} has taken their directory since"))
    if own is not None:
        return _by_directory(command, directory, own)
    return _by_path_alone(command, directory, jobs)


# --- which job is meant


def _merge(claims: Iterable[Claim], link: JobLink | None) -> list[Claim]:
    """Return one claim for each job, with its newest record. `has_record` is False for a job known only by the link."""
    copies: dict[tuple[str, str], list[Claim]] = {}
    for claim in claims:
        copies.setdefault((claim.digest, claim.job.run), []).append(claim)
    jobs = {identity: _merge_copies(group) for identity, group in copies.items()}
    if link is None:
        return list(jobs.values())

    identity = (link.key_digest, link.run)
    stub = StoredJob(run=link.run, started_at=link.started_at, is_linked=not link.key_file)
    linked = jobs.get(identity, Claim(link.key_digest, stub, has_record=False))
    job = replace(
        linked.job,
        saved=True,
        step=max(linked.job.step, link.step),
        directory=linked.job.directory or link.directory,
        host=linked.job.host or link.host,
        origin=link.origin if linked.job.origin is None else linked.job.origin,
        checkpoint=link.checkpoint if linked.job.checkpoint is None else linked.job.checkpoint,
    )
    jobs[identity] = linked._replace(job=job, key_file=linked.key_file or link.key_file)
    return list(jobs.values())


def _merge_copies(copies: list[Claim]) -> Claim:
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


def _is_named(directory: Directory, claim: Claim) -> bool:
    """Return whether the directory names a job and is not a copy: it is the job's recorded directory, perhaps moved."""
    return claim.name in directory.names and (claim.job.directory, claim.name) not in directory.originals


def _is_at_home(command: Command, job: StoredJob) -> bool:
    """Return whether a job's launcher has run on this host, with this path."""
    return bool(command.directory) and (job.host, job.directory) == (command.host, command.directory)


def _job_of_directory(command: Command, directory: Directory, jobs: list[Claim]) -> Claim | None:
    """Return the last job that has saved for this directory, as far as that can be proved."""
    link = directory.link
    candidates = []
    for claim in jobs:
        job = claim.job
        if link is not None and job.run == link.run:
            is_candidate = _is_named(directory, claim)
        elif link is not None and job.origin is None and job.step <= _linked_step(link, jobs):
            # Up to 0.9.0, a key file's job ran alongside the linked job; the job that got further counts.
            is_candidate = False
        elif job.is_linked:  # a link that was written and is missing shows that the directory was deleted
            is_candidate = not job.has_link and command.resumes and _is_at_home(command, job)
        else:
            is_candidate = _is_named(directory, claim) or _is_at_home(command, job)
        if is_candidate and job.saved:
            candidates.append(claim)
    return max(candidates, key=lambda claim: claim.job.started_at, default=None)


def _linked_step(link: JobLink, jobs: list[Claim]) -> int:
    return next(claim.job.step for claim in jobs if claim.job.run == link.run)


def _belongs(command: Command, directory: Directory, claim: Claim) -> bool:
    """Return whether the directory of a key file's job is this one, has moved here, or is unknown."""
    return not command.directory or claim.job.directory in ("", command.directory) or _is_named(directory, claim)


def _job_of_key(command: Command, directory: Directory, jobs: list[Claim]) -> Claim | None:
    """Return the key file's unfinished job. Of several such jobs, return this directory's last."""

    def rank(claim: Claim) -> tuple[bool, bool, float]:
        is_this_directory = bool(command.directory and claim.job.directory) and _belongs(command, directory, claim)
        return claim.job.saved, is_this_directory, claim.job.started_at

    of_key = [claim for claim in jobs if claim.digest == command.key_digest and claim.has_record]
    return max(
        (claim for claim in of_key if claim.job.saved or _belongs(command, directory, claim)), key=rank, default=None
    )


# --- whether that job's snapshots count


def _last_checkpoint(job: StoredJob) -> str | None:
    """Return the name of the last checkpoint that a job has written or found; "" for none, None if it is unknown."""
    written = (job.description or {}).get("checkpoint")
    return job.checkpoint if written is None else posixpath.basename(str(written))


def _is_current(directory: Directory, job: StoredJob) -> bool:
    """Return whether the directory's newest checkpoint is the job's last."""
    newest = directory.newest
    name = "" if newest is None else newest.name
    link = directory.link
    if link is not None and link.run == job.run and link.step and link.checkpoint == name:
        is_latest_word = link.step >= job.step or link.host != job.host  # else the link is from a restored backup
        if is_latest_word:  # the records may be older, or may describe another host's directory
            return True
    last = _last_checkpoint(job)
    if last is None:
        return newest is None or newest.written_at < job.started_at
    return last == name


def _is_newer(directory: Directory, job: StoredJob) -> bool:
    """Return whether a job's snapshots hold work that the newest checkpoint lacks."""
    newest = directory.newest
    if newest is None or not job.step or job.step > newest.step:
        return True
    has_rolled_back = posixpath.dirname(job.origin or "") == job.directory
    return has_rolled_back and job.checkpoint == newest.name and job.step != newest.step


def _is_running(command: Command, directory: Directory, claim: Claim) -> bool:
    """Return whether a job still runs. The services of a key file's job prove nothing: they outlive the job."""
    return directory.has_launcher or (claim.is_in_use and claim.job.is_linked and command.replans)


def _moved_origin(command: Command, job: StoredJob) -> str | None:
    """Return where the job's --resume path would be if it had moved together with the job's directory."""
    if not job.origin or not job.directory or not command.directory:
        return job.origin
    return posixpath.normpath(posixpath.join(command.directory, posixpath.relpath(job.origin, job.directory)))


def _has_same_origin(command: Command, directory: Directory, job: StoredJob) -> bool:
    """Return whether --resume names what the job began from."""
    if job.origin is not None:
        return command.origin in (job.origin, _moved_origin(command, job))
    if not command.rolls_back or command.is_repeated:  # an earlier release has not recorded the origin
        return True
    return directory.newest is not None and directory.newest.origin == command.origin


def _why_rolled_back(command: Command, directory: Directory, job: StoredJob) -> str:
    """Return the reason if the command is a new roll-back, and does not repeat the job's own roll-back; else ""."""
    if command.rolls_back and command.difference:
        return f"{GOES_BACK}, and {command.difference}"
    if command.rolls_back and not _has_same_origin(command, directory, job):
        return GOES_BACK
    return ""


# --- the decision for that job


def _by_key(command: Command, directory: Directory, claim: Claim) -> Start:
    """Continue the key file's job, even without --resume, unless the user has chosen a checkpoint over it."""
    job = claim.job
    reason = _why_rolled_back(command, directory, job)
    is_surely_here = _is_named(directory, claim) or (directory.newest is not None and _is_at_home(command, job))
    is_changed = is_surely_here and _last_checkpoint(job) is not None and not _is_current(directory, job)
    if not reason and is_changed and not _may_be_unreported_save(directory, claim):
        reason = _changed(command)
    if reason:
        return Start(note=_unused(claim, reason), is_by_key=True)

    is_known_directory = _belongs(command, directory, claim) and (bool(job.directory) or directory.has_journal)
    is_bare_resume = bool(command.directory) and command.resumes and not command.origin
    note = ""
    if command.origin and not _has_same_origin(command, directory, job):
        note = f"--resume {command.origin} is not read, since {command.key_option} is that of an unfinished job"
    may_change = is_bare_resume and is_known_directory and not directory.has_launcher
    return Start(job=_continued(command, job), note=note, is_by_key=True, may_change=may_change)


def _may_be_unreported_save(directory: Directory, claim: Claim) -> bool:
    """Return whether the newest checkpoint continues a job whose workers see it, and so prefer it to their snapshots.

    The job then continues with its joined hosts, as after a launcher that was lost between a save and its report.
    """
    newest = directory.newest
    attempt = json.loads((claim.job.description or {}).get("attempt", "{}"))
    if newest is None or not attempt.get("resumes"):
        return False
    return newest.step >= claim.job.step and claim.checkpoint_run in ("", newest.run)


def _by_directory(command: Command, directory: Directory, claim: Claim) -> Start:
    """Continue the directory's job, or refuse a command that cannot, unless the job's snapshots do not count."""
    job = claim.job
    if _is_running(command, directory, claim):
        note = f"job {claim.name} still runs with this --checkpoint directory, and is not taken over"
        return Start(note=note, is_separate=True)
    reason = _why_rolled_back(command, directory, job)
    if not reason and not _is_current(directory, job):
        reason = _changed(command)
    if reason:
        return Start(key=_key_to_reuse(command, claim), note=_unused(claim, reason))

    is_lost = claim.key is None and command.replans and (job.is_linked or bool(command.key_option))
    if is_lost:
        return _without_record(command, directory, claim)
    obstacle = _obstacle(command, directory, claim)
    if not obstacle:
        return Start(job=_continued(command, job), key=claim.key)
    if _is_newer(directory, job):
        return _refuse(command, claim, obstacle)
    note = "" if job.is_linked else _unused(claim, "the checkpoint is as new")
    return Start(key=_key_to_reuse(command, claim), note=note)


def _obstacle(command: Command, directory: Directory, claim: Claim) -> str:
    """Return why the command cannot continue the directory's job, with the remedy; "" if it can."""
    job = claim.job
    if not job.is_linked and (not command.key_option or command.key_digest not in ("", claim.digest)):
        return f"this command lacks their key file; to continue them, {_with_key_file(command, claim)}"
    if not command.replans:
        missing = "--replan" if command.resumes else "--replan and --resume"
        return f"only --replan reads snapshots; add {missing} to continue them"
    if command.key_digest not in ("", claim.digest):
        return f"{command.key_option} has another key; to continue them, name a new file, which then gets their key"
    if not command.resumes:
        return "this command has no --resume; add that to continue them"
    if command.origin and not _has_same_origin(command, directory, job):
        return f"--resume names {command.origin}; give --resume alone to continue them"
    return ""


def _without_record(command: Command, directory: Directory, claim: Claim) -> Start:
    """Fall back to the checkpoint, since no host that has answered has the job."""
    newest = directory.newest
    if newest is None:
        remedy = "give the job a host that keeps them, as heturun jobs shows there"
        return _refuse(command, claim, f"it has no checkpoint, and no host that has answered has them; {remedy}")
    reason = "no host that has answered has them"
    if command.resumes and not command.origin:
        reached = max(directory.reached_step, claim.job.step)
        repeated = (
            f"steps {newest.step + 1} to {reached}" if reached > newest.step else f"any steps after {newest.step}"
        )
        reason += f"; resuming the checkpoint costs {repeated}"
    return Start(note=_unused(claim, reason))


def _by_path_alone(command: Command, directory: Directory, jobs: list[Claim]) -> Start:
    """Refuse if another host's launcher has saved under the same path, which may or may not be the same directory."""
    if not command.directory or command.rolls_back or (command.is_repeated and directory.newest is not None):
        return Start()
    for claim in sorted(jobs, key=lambda claim: claim.job.started_at, reverse=True):
        job = claim.job
        if not (claim.has_record and job.saved and job.directory == command.directory and job.host != command.host):
            continue
        if directory.newest is None or (_is_current(directory, job) and _is_newer(directory, job)):
            launcher = (
                f"their launcher ran on {job.host or 'an unknown host'}, where that path may be another directory"
            )
            return _refuse(command, claim, f"{launcher}; to continue them, {_with_key_file(command, claim)}")
    return Start()


def _continued(command: Command, job: StoredJob) -> StoredJob:
    """Return a job's record for this command's directory. A roll-back's origin moves along with the directory."""
    if job.origin is None and command.rolls_back:
        return replace(job, origin=command.origin)
    if job.origin and posixpath.dirname(job.origin) == job.directory:
        return replace(job, origin=_moved_origin(command, job))
    if command.origin and command.origin == _moved_origin(command, job):
        return replace(job, origin=command.origin)
    return job


def _key_to_reuse(command: Command, claim: Claim | None) -> bytes | None:
    """Return the key of an abandoned job. A new job with that key deletes the old job's snapshots when it finishes."""
    if claim is None or command.key_option or not claim.job.is_linked:
        return None
    return claim.key


# --- messages


def _snapshots(claim: Claim) -> str:
    step = f" of step {claim.job.step}" if claim.job.step else ""
    hosts = ", ".join(claim.holders) or claim.job.host
    where = f" on {hosts}" if hosts else ""
    return f"job {claim.name}'s snapshots{step}{where}"


def _unused(claim: Claim, reason: str) -> str:
    return f"{_snapshots(claim)} are not used, since {reason}" if claim.job.saved else ""


def _changed(command: Command) -> str:
    return f"the checkpoints in {command.directory} have changed"


def _with_key_file(command: Command, claim: Claim) -> str:
    """Return the remedy that identifies a job by its key."""
    flags = f"--replan --listen {claim.job.port or 'PORT'}"
    if claim.job.is_relayed:
        flags += " --relay"
    if claim.found_on in ("", command.host):
        return f"give {flags} --key-file {claim.key_file or 'FILE'}"
    return f"copy {claim.found_on}:{claim.key_file} to FILE on this host, and give {flags} --key-file FILE"


def _refuse(command: Command, claim: Claim, obstacle: str) -> Start:
    snapshots = _snapshots(claim)
    refusal = f"{snapshots} are the newest state of --checkpoint {command.directory}, but {obstacle}, {AFRESH}"
    return Start(refusal=refusal, snapshots=snapshots)


def _refuse_other_directory(command: Command, claim: Claim) -> Start:
    remedy = "give that directory" if claim.job.host == command.host else "add --resume"
    refusal = (
        f"{command.key_option} is that of an unfinished job: {_snapshots(claim)} belong to --checkpoint "
        f"{claim.job.directory}, not {command.directory}; {remedy} to continue them; for a new job, give a new key "
        "file or --start-afresh"
    )
    return Start(refusal=refusal, is_by_key=True)
