"""Which saved state a start continues, with or without --replan and a key file. Pure; `saved_work.py` reads the input.

Two rules hold:

1. A start never continues from before the newest saved state of its directory without saying so. It continues that
   state, is refused, or names the snapshots that stay unused.
2. A start takes another directory's state only by the job's key file, and never while that directory names the job.

The link file identifies a directory's job; a host's name and a path stand in for it only if it was never written.
A Trainer's empty directory gets no link, so there the path stands in, and the script must match the job's.
docs/guides/spot-instances.md has the resulting table. A new job abandons an earlier job only at its own first save.
"""

import json
import posixpath
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from heturun.replan.host.stored_job import Claim, StoredJob
from pipeline.checkpointing.job_link import JobLink

AFRESH = "or pass --start-afresh to train without them"
GOES_BACK = "this start goes back to an earlier checkpoint"


@dataclass(frozen=True, kw_only=True)
class Command:
    """What the user has typed or the script has computed, and on which host.

    Attributes:
        directory: the real path of --checkpoint, or of a Trainer's output_dir; "" if there is none, as for a trial.
        resumes: the command has --resume, or the script gives its Trainer `resume_from_checkpoint`.
        origin: the real path that either names; "" if it is `directory` itself, or a Trainer's newest checkpoint.
        key_option: --key-file or --invite with its file, as in a message; "" without them.
        key_digest: the digest of the key in that file; "" if the file is yet to be created.
        difference: how the script has turned out to differ from the script of the job that it was about to continue.
    """

    host: str
    directory: str = ""
    is_trainer: bool = False
    replans: bool = False
    afresh: bool = False
    resumes: bool = False
    origin: str = ""
    key_option: str = ""
    key_digest: str = ""
    difference: str = ""

    @property
    def rolls_back(self) -> bool:
        return bool(self.origin) and posixpath.dirname(self.origin) == self.directory


class Checkpoint(NamedTuple):
    """A directory's newest checkpoint.

    Attributes:
        run: the id of its run; for a Trainer's checkpoint, the `Attempt.job` of its writer. "" if it is unknown.
        origin: the real path that its writer gave to --resume, or "".
    """

    name: str
    step: int
    run: str
    origin: str
    written_at: float


@dataclass(frozen=True, kw_only=True)
class Directory:
    """What the command's directory holds.

    Attributes:
        names: the jobs that the directory names, by its link or, if a job never got its link, by its journal.
        elsewhere: the jobs whose own directory is another one, is visible, and still names them.
        has_launcher: whether another launcher holds the directory's journal.
        reached_step: the last training step in the journal; used only in messages.
    """

    link: JobLink | None = None
    newest: Checkpoint | None = None
    names: frozenset[str] = frozenset()
    elsewhere: frozenset[str] = frozenset()
    has_launcher: bool = False
    reached_step: int = 0


@dataclass(frozen=True, kw_only=True)
class Start:
    """The decision. Without a `job` and a `refusal`, a new job begins, and its workers resume what --resume names.

    Attributes:
        job: the record of the job to continue.
        key: that job's key, unless the command's key file has it.
        abandoned: for a new job, its `StoredJob.abandoned`.
        refusal: why the command must exit with status 2.
        snapshots: the job, step and hosts of newer snapshots that the command cannot continue.
        note: why snapshots are not used, or a warning.
        is_by_key: the key file has identified a job, whose hosts may still run and must then be called.
        may_change: the command may differ from that job's, as far as a checkpoint allows.
        must_match: the job continues only if the script has its model, data and options.
        is_separate: the directory's job still runs, and is left alone.
    """

    job: StoredJob | None = None
    key: bytes | None = None
    abandoned: tuple[str, ...] = ()
    refusal: str = ""
    snapshots: str = ""
    note: str = ""
    is_by_key: bool = False
    may_change: bool = False
    must_match: bool = False
    is_separate: bool = False


def decide_start(command: Command, directory: Directory, jobs: Sequence[Claim]) -> Start:
    """Return what a command continues, given its directory and one claim for each job (`known_jobs.py`)."""
    own = _job_of_directory(command, directory, jobs)
    if command.afresh:
        is_free = own is not None and not _is_running(command, directory, own)
        return Start(abandoned=_abandoned(own) if is_free else ())

    keyed = _job_of_key(command, directory, jobs, own)
    if keyed is not None:
        has_other_link = directory.link is not None and directory.link.run != keyed.job.run
        if keyed is own or (own is None and not has_other_link):
            return _by_key(command, directory, keyed)
    if own is None:
        start = _new_job(command, directory, [claim for claim in jobs if claim is not keyed])
    else:
        start = _by_directory(command, directory, own)
    if keyed is None:
        return start
    notes = [start.note, _unused(keyed, f"{command.directory} belongs to another job")]
    return replace(start, note="; ".join(filter(None, notes)))


# --- which job is meant


def _is_named(directory: Directory, claim: Claim) -> bool:
    """Return whether the directory names a job and is not a copy: it is the job's recorded directory, perhaps moved."""
    return claim.name in directory.names - directory.elsewhere


def _has_path(command: Command, job: StoredJob) -> bool:
    return bool(command.directory) and job.directory == command.directory


def _is_at_home(command: Command, job: StoredJob) -> bool:
    """Return whether a job's launcher has run on this host, with this path."""
    return _has_path(command, job) and job.host == command.host


def _job_of_directory(command: Command, directory: Directory, jobs: Sequence[Claim]) -> Claim | None:
    """Return the last job that has saved for this directory, as far as that can be proved."""
    candidates = []
    for claim in jobs:
        job = claim.job
        is_meant = _is_at_home(command, job) and (command.resumes or not job.is_linked)
        if command.is_trainer and directory.newest is None:
            is_meant = _has_path(command, job)
        awaits_link = is_meant and not job.has_link  # a link that is gone shows that the directory was deleted
        if job.saved and (_is_named(directory, claim) or awaits_link):
            candidates.append(claim)
    return max(candidates, key=lambda claim: claim.job.started_at, default=None)


def _belongs(command: Command, directory: Directory, claim: Claim) -> bool:
    """Return whether the directory of a key file's job is this one, has moved here, or is unknown."""
    return not command.directory or claim.job.directory in ("", command.directory) or _is_named(directory, claim)


def _job_of_key(command: Command, directory: Directory, jobs: Sequence[Claim], own: Claim | None) -> Claim | None:
    """Return the key file's unfinished job. Of several such jobs, return this directory's last."""

    def rank(claim: Claim) -> tuple[bool, bool, bool, float]:
        return claim is own, claim.job.saved, _has_path(command, claim.job), claim.job.started_at

    def counts(claim: Claim) -> bool:
        has_got_no_directory = bool(command.directory) and not claim.job.directory
        return claim.job.saved or (_belongs(command, directory, claim) and not has_got_no_directory)

    of_key = [claim for claim in jobs if claim.digest == command.key_digest and claim.has_record]
    return max(filter(counts, of_key), key=rank, default=None)


# --- whether that job's snapshots count


def _is_current(directory: Directory, job: StoredJob) -> bool:
    """Return whether the directory's newest checkpoint is the job's last."""
    newest = directory.newest
    name = "" if newest is None else newest.name
    link = directory.link
    if link is not None and link.run == job.run and link.step and link.checkpoint == name:
        # A link that is behind its job is from a restored backup, unless a key file has led the job to another disk.
        has_begun_here = job.is_linked or (bool(name) and job.checkpoint == name)
        if link.step >= job.step or (link.host != job.host and not has_begun_here):
            return True
    return job.last_checkpoint == name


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


def _has_same_origin(command: Command, job: StoredJob) -> bool:
    """Return whether --resume names what the job began from."""
    return command.origin in (job.origin, _moved_origin(command, job))


def _why_rolled_back(command: Command, job: StoredJob) -> str:
    """Return the reason if the command is a new roll-back, and does not repeat the job's own roll-back; else ""."""
    if command.rolls_back and command.difference:
        return f"{GOES_BACK}, and {command.difference}"
    if command.rolls_back and not _has_same_origin(command, job):
        return GOES_BACK
    return ""


# --- the decision for that job


def _by_key(command: Command, directory: Directory, claim: Claim) -> Start:
    """Continue the key file's job, unless it is another experiment's, or the user has chosen a checkpoint over it."""
    job = claim.job
    if command.is_trainer:  # the key file counts for more than any checkpoint
        command = replace(command, origin="")
    belongs = _belongs(command, directory, claim)
    may_have_moved = claim.name not in directory.elsewhere and job.host != command.host
    if not belongs and not (may_have_moved and command.resumes):
        return _refuse_other_directory(command, claim, may_have_moved=may_have_moved)

    reason = _why_rolled_back(command, job)
    is_surely_here = _is_named(directory, claim) or (directory.newest is not None and _is_at_home(command, job))
    is_changed = is_surely_here and not command.is_trainer and not _is_current(directory, job)
    if not reason and is_changed and not _may_be_unreported_save(directory, claim):
        reason = _changed(command)
    if reason:
        return Start(note=_unused(claim, reason), is_by_key=True)

    notes = []
    if not belongs:
        notes.append(
            f"warning: {_snapshots(claim)} belong to {job.directory}, but are resumed in {command.directory}, since "
            f"{command.key_option} identifies that job; if this is another experiment, stop it and use a new key file"
        )
    if command.origin and not _has_same_origin(command, job):
        if not job.origin or job.host == command.host:  # on another host, the job's origin may have another path
            return replace(_refuse(command, claim, _other_origin(command)), is_by_key=True)
        notes.append(f"--resume {command.origin} is ignored, since {command.key_option} belongs to an unfinished job")
    is_known_directory = belongs and bool(job.directory and command.directory)
    is_bare_resume = command.resumes and not command.origin and not command.is_trainer
    may_change = is_bare_resume and is_known_directory and not directory.has_launcher
    return Start(job=_continued(command, job), note="; ".join(notes), is_by_key=True, may_change=may_change)


def _may_be_unreported_save(directory: Directory, claim: Claim) -> bool:
    """Return whether the newest checkpoint continues a job whose workers see it, and so prefer it to their snapshots.

    The job then continues with its joined hosts, as after a launcher that was lost between a save and its report.
    """
    newest = directory.newest
    if newest is None or not _last_attempt(claim.job).get("resumes"):
        return False
    return newest.step >= claim.job.step and claim.checkpoint_run in ("", newest.run)


def _last_attempt(job: StoredJob) -> dict[str, Any]:
    return dict(json.loads((job.description or {}).get("attempt", "{}")))


def _by_directory(command: Command, directory: Directory, claim: Claim) -> Start:
    """Continue the directory's job, or refuse a command that cannot, unless the job's snapshots do not count."""
    job = claim.job
    if _is_running(command, directory, claim):
        return Start(note=_unused(claim, "that job is still running, and is not taken over"), is_separate=True)
    reason = _why_rolled_back(command, job)
    if not reason and not command.is_trainer and not _is_current(directory, job):
        reason = _changed(command)
    if reason:
        return Start(abandoned=_abandoned(claim), note=_unused(claim, reason))
    newest = directory.newest
    if command.is_trainer and newest is not None and job.step < newest.step and not _is_newer(directory, job):
        return Start(abandoned=_abandoned(claim))  # a Trainer's workers would prefer any snapshot to the checkpoint

    is_lost = claim.key is None and command.replans and (job.is_linked or bool(command.key_option))
    if is_lost:
        return _without_record(command, directory, claim)
    obstacle = _obstacle(command, claim)
    obstacle = obstacle or (_trainers_obstacle(command, directory, claim) if command.is_trainer else "")
    if not obstacle:
        return Start(job=_continued(command, job), key=claim.key, must_match=command.is_trainer and newest is None)
    if _is_newer(directory, job):
        return _refuse(command, claim, obstacle)
    note = "" if job.is_linked else _unused(claim, "the checkpoint is at least as recent")
    return Start(abandoned=_abandoned(claim), note=note)


def _obstacle(command: Command, claim: Claim) -> str:
    """Return why the command cannot continue the directory's job, with the remedy; "" if it can."""
    job = claim.job
    if not job.is_linked and (not command.key_option or command.key_digest not in ("", claim.digest)):
        return f"this command does not pass their key file; to resume from them, {_with_key_file(command, claim)}"
    if not command.replans:
        missing = "--replan" if command.resumes else "--replan and --resume"
        return f"only --replan reads snapshots; add {missing} to resume from them"
    if command.key_digest not in ("", claim.digest):
        return f"{command.key_option} has a different key; to resume from them, pass a new file name for their key"
    if not command.resumes and not command.is_trainer:
        return "this command has no --resume; add it to resume from them"
    if command.origin and not _has_same_origin(command, job):
        return _other_origin(command)
    return ""


def _trainers_obstacle(command: Command, directory: Directory, claim: Claim) -> str:
    """Return `_obstacle`'s answer for a Trainer, which cannot be told to resume until it has a checkpoint."""
    job = claim.job
    newest = directory.newest
    if newest is None:
        return command.difference and f"{command.difference}; restore the script to resume from them"
    if not command.resumes:
        return "the script does not resume; pass resume_from_checkpoint=True to resume from them"
    is_jobs_own = newest.name == job.checkpoint or newest.run == str(_last_attempt(job).get("job"))
    if not is_jobs_own and not _is_current(directory, job):
        return f"another run has written {newest.name}; to resume from them, {_with_key_file(command, claim)}"
    return ""


def _without_record(command: Command, directory: Directory, claim: Claim) -> Start:
    """Fall back to the checkpoint, since no host that has answered has the job."""
    newest = directory.newest
    if newest is None:
        remedy = "add a host that has them (run heturun jobs there to check)"
        return _refuse(command, claim, f"it contains no checkpoint, and no reachable host has them; {remedy}")
    reason = "no reachable host has them"
    if command.resumes and not command.origin:
        reached = max(directory.reached_step, claim.job.step)
        repeated = (
            f"steps {newest.step + 1} to {reached}" if reached > newest.step else f"any steps after {newest.step}"
        )
        reason += f"; resuming from the checkpoint repeats {repeated}"
    return Start(note=_unused(claim, reason))


def _new_job(command: Command, directory: Directory, jobs: Sequence[Claim]) -> Start:
    """Begin a job with a key of its own, and warn of newer snapshots for the same path, or for a copy's original."""
    related = [claim for claim in jobs if claim.name in directory.names or _has_path(command, claim.job)]
    newer = [claim for claim in related if claim.job.saved and _is_newer(directory, claim.job)]
    claim = max(newer, key=lambda claim: (claim.name in directory.names, claim.job.started_at), default=None)
    if claim is None or command.rolls_back:
        return Start()

    remedy = f"{_with_key_file(command, claim)}; once this job has saved, first move {command.directory} aside"
    if claim.name in directory.elsewhere:
        reason = f"this is a copy of {claim.job.directory}"
        remedy = f"pass --replan and {_resume(command)}" if claim.job.is_linked else _with_key_file(command, claim)
        remedy += f" with {_option(command)} {claim.job.directory}"
    else:
        reason = f"{command.directory} has no record of that job (the directory may have been deleted)"
    return Start(note=f"warning: {_unused(claim, reason)}; to resume from them, {remedy}", snapshots=_snapshots(claim))


def _continued(command: Command, job: StoredJob) -> StoredJob:
    """Return a job's record for this command's directory. A roll-back's origin moves along with the directory."""
    if job.origin and posixpath.dirname(job.origin) == job.directory:
        return replace(job, origin=_moved_origin(command, job))
    if command.origin and command.origin == _moved_origin(command, job):
        return replace(job, origin=command.origin)
    return job


def _abandoned(claim: Claim | None) -> tuple[str, ...]:
    """Return the `StoredJob.abandoned` of a new job that takes the place of its directory's job."""
    if claim is None or not claim.job.is_linked:
        return ()
    return (claim.digest, *claim.job.abandoned)


# --- messages


def _snapshots(claim: Claim) -> str:
    step = f" of step {claim.job.step}" if claim.job.step else ""
    hosts = ", ".join(claim.holders) or claim.job.host
    where = f" on {hosts}" if hosts else ""
    return f"job {claim.name}'s snapshots{step}{where}"


def _unused(claim: Claim, reason: str) -> str:
    return f"{_snapshots(claim)} are not used, since {reason}" if claim.job.saved else ""


def _option(command: Command) -> str:
    return "output_dir" if command.is_trainer else "--checkpoint"


def _resume(command: Command) -> str:
    return "resume_from_checkpoint=True" if command.is_trainer else "--resume"


def _other_origin(command: Command) -> str:
    if command.is_trainer:
        return f"the script resumes {command.origin}; pass {_resume(command)} to resume from them"
    return f"--resume points to {command.origin}; pass --resume without a path to resume from them"


def _changed(command: Command) -> str:
    return f"the checkpoints in {command.directory} have changed"


def _with_key_file(command: Command, claim: Claim) -> str:
    """Return the remedy that identifies a job by its key."""
    flags = f"--replan --listen {claim.job.port or 'PORT'}"
    if claim.job.is_relayed:
        flags += " --relay"
    if claim.found_on in ("", command.host):
        return f"pass {flags} --key-file {claim.key_file or 'FILE'}"
    return f"copy {claim.found_on}:{claim.key_file} to FILE on this host, and pass {flags} --key-file FILE"


def _refuse(command: Command, claim: Claim, obstacle: str) -> Start:
    snapshots = _snapshots(claim)
    owner = f"{_option(command)} {command.directory}" if command.directory else command.key_option
    return Start(refusal=f"{snapshots} are the newest state of {owner}, but {obstacle}, {AFRESH}", snapshots=snapshots)


def _refuse_other_directory(command: Command, claim: Claim, *, may_have_moved: bool) -> Start:
    remedy = "use that directory"
    if may_have_moved:
        remedy += f", or add {_resume(command)}"
    refusal = (
        f"{command.key_option} belongs to an unfinished job: {_snapshots(claim)} belong to {_option(command)} "
        f"{claim.job.directory}, not {command.directory}; use one key file per experiment, and a fixed directory "
        f"without a time stamp; to resume from them, {remedy}; for a new job, use a new key file or --start-afresh"
    )
    return Start(refusal=refusal, is_by_key=True)
