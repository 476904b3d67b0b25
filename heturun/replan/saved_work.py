"""Collect the input of `start_rule.py` from the --checkpoint directory and the hosts, and name the running job there.

    DIR/replan-job.json ── the key's digest ──► a host's private state directory ──► the key, and the job's record

The workers of a continued job resume its snapshot by the rules of a checkpoint (`pipeline/checkpointing/resume.py`), so
options may change. A new job leaves the earlier snapshots alone until it has finished.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from heturun.launch.journal import Journal
from heturun.launch.journal_file import NAME as JOURNAL_NAME
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.script_options import ScriptOptions, uses_api
from heturun.replan.host import stored_job
from heturun.replan.host.keys import read_key
from heturun.replan.host.stored_job import Claim, StoredJob, job_name
from heturun.replan.host.survey import local_claims
from heturun.replan.start_rule import Checkpoint, Command, Directory, Start, decide_start
from pipeline.checkpointing.directory import VALUES_FILE, head_of
from pipeline.checkpointing.job_link import LINK_FILE, JobLink, newest_checkpoint, read_link, unused_snapshots_warning
from pipeline.checkpointing.manifest import from_text
from pipeline.cluster.version_check import version_info
from pipeline.core.attempt import OPTIONS_OF_HOST
from pipeline.core.deadlines import DEADLINES
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.io.atomic_write import atomic_replace, write_bytes
from pipeline.core.options.flags import option
from pipeline.errors import UserError

ENDING_S = DEADLINES.member_silent_s + 5.0  # time for a lost launcher's services to notice the loss, and to exit
POLL_S = 0.2
DISK_S = 3.0  # the launcher's longest wait for a disk that hangs
# Matches the line of a journal that announces a job.
ANNOUNCED_JOB = re.compile(r" note +(?:adopted the )?job (\w+-\w+) (?:is new|continues|has no|of an)")

AskHosts = Callable[[Mapping[str, Any]], list[Claim]]  # the arguments of `local_claims` -> the other hosts' claims


class StartRefused(UserError):
    """A refused command. It leaves no line in the journal, since a line would count as the end of the stopped job."""


def options_of(plan: ProcessPlan) -> ScriptOptions | None:
    """Return the options of a job that trains. A Trainer, a trial and a --ddp program have their own rules."""
    script = plan.training_script
    if (script is not None and script.uses_trainer) or is_switched_on(plan.env, TRIAL) or plan.is_ddp:
        return None
    call = script.api_call() if script is not None and uses_api(plan.command) else None
    options = ScriptOptions.parse(plan.command, plan.env, call=call)
    return None if "--evaluate" in options.flags else options


def planning_inputs(plan: ProcessPlan, options: ScriptOptions) -> dict[str, Any]:
    """Return everything in a command that may affect its layout, as JSON values."""
    assert plan.placement is not None
    ignored = {"--resume", *map(option, OPTIONS_OF_HOST)}
    flags = {}
    for name, value in options.flags.items():
        is_switch = value is None or value.startswith("--")
        if name not in ignored:
            flags[name] = None if is_switch else value
    hosts = [[node.host, node.workers] for node in plan.cluster.nodes]
    return {"flags": flags, "placement": plan.placement.to_json(), "hosts": hosts}


def _command_of(plan: ProcessPlan, options: ScriptOptions | None) -> Command:
    command = Command(host=socket.gethostname())
    if options is None:
        return command
    directory = "" if options.checkpoint is None else os.path.realpath(Path(plan.directory, options.checkpoint))
    origin = "" if options.resume_from is None else os.path.realpath(Path(plan.directory, options.resume_from))
    return replace(command, directory=directory, resumes=options.resumes, origin="" if origin == directory else origin)


def check_plain_start(plan: ProcessPlan, *, afresh: bool) -> None:
    """Raise `StartRefused` if a start without --replan would continue from before its directory's snapshots."""
    options = options_of(plan)
    if options is None or {"--dry-run", "--measure"} & options.flags.keys():
        return
    command = replace(_command_of(plan, options), afresh=afresh)
    if command.directory:
        directory, claims = _read(command, plan.directory)
        has_launcher = _is_locked(Path(command.directory, JOURNAL_NAME))
        has_trained = directory.has_journal and directory.link is None  # a job without --replan has trained there
        command = replace(command, is_repeated=has_trained and command.resumes and not command.origin)
        start = decide_start(command, replace(directory, has_launcher=has_launcher), claims)
        if start.refusal:
            raise StartRefused(start.refusal)
    _warn_of_origin(command, lambda line: print(f"heturun: {line}", file=sys.stderr))


def warning_for_reader(directory: Path) -> str | None:
    """Return a warning for a command that reads a directory's newest checkpoint, if snapshots are newer."""
    command = Command(host=socket.gethostname(), directory=os.path.realpath(directory), resumes=True)
    start = decide_start(command, *_read(command, ""))
    return unused_snapshots_warning(directory, start.snapshots) if start.snapshots else None


def _warn_of_origin(command: Command, note: Callable[[str], object]) -> None:
    """Warn if the command is about to begin from another directory whose snapshots are newer than its checkpoint."""
    if not command.origin or (command.directory and newest_checkpoint(Path(command.directory)) is not None):
        return
    warning = warning_for_reader(Path(command.origin))
    if warning is not None:
        note(warning)


class SavedWork:
    """Decides what a start with --replan continues, and keeps the link of its job. `note` prints a line.

    Args:
        key_file, key_option: the file that --key-file or --invite names, and which of the two options names it.
        ask_hosts: reads the records of the cluster's other hosts.

    Attributes:
        inputs: the command's `planning_inputs`; None if it has no directory.
        key: the key in the key file, if the file exists.
        start: the decision, once `find` has made it.
        is_written: whether the directory names the running job.
    """

    def __init__(
        self,
        plan: ProcessPlan,
        journal: Journal,
        note: Callable[[str], object],
        *,
        afresh: bool = False,
        key_file: Path | None = None,
        key_option: str = "--key-file",
        ask_hosts: AskHosts = lambda request: [],
    ) -> None:
        self._working_directory = plan.directory
        self._journal = journal
        self._note = note
        self._ask_hosts = ask_hosts
        self.key_file = key_file
        self.key: bytes | None = None
        options = options_of(plan)
        self.command = replace(_command_of(plan, options), replans=True, afresh=afresh, is_repeated=journal.continues)
        if key_file is not None:
            self.command = replace(self.command, key_option=f"{key_option} {key_file}")
            if os.path.lexists(key_file):
                remedy = "give the name of a new file, and heturun creates a key"
                self.key = read_key(key_file, remedy=remedy, option=key_option)
                self.command = replace(self.command, key_digest=stored_job.key_digest(self.key))
        self.inputs = None
        if options is not None and self.command.directory:
            self.inputs = planning_inputs(plan, options)
        self.start = Start()
        self.is_written = False
        self._directory = Directory()
        self._claims: list[Claim] = []
        self._linked_saves: tuple[int, object] | None = None  # the step and the checkpoint of the last link written
        self._writer = threading.Thread()

    # --- the earlier job

    def find(self, *, difference: str = "") -> Start:
        """Decide what to continue by this host's records; ask the cluster's hosts unless these records lead to a job.

        Args:
            difference: how the script has turned out to differ from the job of the last decision.
        """
        command = self.command = replace(self.command, difference=difference)
        deadline = time.monotonic() + ENDING_S
        while True:
            self._directory, self._claims = _read(command, self._working_directory, key_file=self.key_file)
            if command.directory:
                has_launcher = self._journal.file.is_held_by_another()
                reached_step = self._journal.reached_step
                self._directory = replace(self._directory, has_launcher=has_launcher, reached_step=reached_step)
            start = self._decide_with([])
            if command.directory and not command.afresh and start.job is None and not start.is_separate:
                start = self._decide_with(self._ask_hosts(_request(command, self._directory)))
            if not start.is_separate or time.monotonic() >= deadline:
                return start
            time.sleep(POLL_S)

    def reconsider(self, records: Iterable[tuple[str, StoredJob, int | None]]) -> Start:
        """Decide again with the records of hosts that have dialled: each host's name, job and snapshot's step."""
        claims = []
        for host, job, step in records:
            holders = () if step is None else (host,)
            claims.append(Claim(self.command.key_digest, job, holders=holders, snapshot_step=step or 0, key=self.key))
        return self._decide_with(claims)

    def _decide_with(self, more_claims: Sequence[Claim]) -> Start:
        self._claims += more_claims
        directory = _with_originals(self.command, self._directory, self._claims)
        self.start = decide_start(self.command, directory, self._claims)
        return self.start

    def accept(self) -> None:
        """Print the decision's note and warnings; raise `StartRefused` if the decision is a refusal."""
        start = self.start
        if start.refusal:
            raise StartRefused(start.refusal)
        if start.note:
            self._note(start.note)
        if start.job is None:
            _warn_of_origin(self.command, self._note)
        link = self._directory.link
        self.is_written = start.job is not None and link is not None and link.run == start.job.run

    @property
    def keeps_plan(self) -> bool:
        """Whether the layout and the speeds that the continued job has stored hold for this command."""
        job = self.start.job
        if job is None or self.command.difference or job.version != version_info()["edition"]:
            return False
        return (job.description or {}).get("inputs") == self.inputs

    # --- the running job

    def new_job(self, run: str) -> StoredJob:
        """Return the record of a job that this command begins."""
        job = StoredJob(run=run, started_at=time.time(), origin=self.command.origin, has_link=False)
        return self.placed(job)

    def placed(self, job: StoredJob) -> StoredJob:
        """Return a job's record with this command's host and directory."""
        newest = self._directory.newest
        return replace(
            job,
            host=self.command.host,
            directory=self.command.directory,
            checkpoint="" if newest is None else newest.name,
            is_linked=bool(self.command.directory) and self.key_file is None,
        )

    def link(self, job: StoredJob, key_digest: str, *, waits: bool = False) -> None:
        """Write a job's link in its directory after each new save. Wait only for the first write, unless `waits`.

        A continued job leaves the link alone until it has a new snapshot, since its workers may yet refuse the command.
        """
        is_first = self._linked_saves is None
        has_old_snapshot = self.start.job is not None and self.start.job.step == job.step
        if not self.command.directory or not job.saved or (is_first and has_old_snapshot):
            return
        if waits and self._writer.is_alive():
            self._writer.join(DISK_S)
        saves = (job.step, (job.description or {}).get("checkpoint"))
        if saves == self._linked_saves or self._writer.is_alive():
            return
        self._linked_saves = saves
        self._writer = threading.Thread(target=self._write, args=(job, key_digest, is_first), name="link", daemon=True)
        self._writer.start()
        if is_first or waits:
            self._writer.join(DISK_S)

    def _write(self, job: StoredJob, key_digest: str, is_first: bool) -> None:
        directory = Path(self.command.directory)
        present = read_link(directory)
        is_taken = not is_first and present is not None and present.started_at > job.started_at
        if is_taken or not os.path.isdir(directory):  # any program may have a --checkpoint, so none is created
            return
        newest = newest_checkpoint(directory)
        link = JobLink(
            key_digest=key_digest,
            run=job.run,
            directory=job.directory,
            checkpoint="" if newest is None else newest.name,
            origin=job.origin,
            step=job.step,
            host=job.host,
            key_file="" if self.key_file is None else str(self.key_file.absolute()),
            started_at=job.started_at,
        )
        try:
            with atomic_replace(str(directory / LINK_FILE), directory / LINK_FILE) as temporary:
                write_bytes(temporary, json.dumps(link._asdict()).encode())
            self.is_written = True
        except UserError as error:
            if is_first:
                self._note(f"warning: {error}; only this host and this path will find the job's snapshots")

    def unlink(self) -> None:
        """Remove the link once the job has finished. Its final checkpoint supersedes all snapshots."""
        writer = self._writer

        def remove() -> None:
            if writer.is_alive():
                writer.join()
            with suppress(OSError):  # a link that stays leads to no state
                Path(self.command.directory, LINK_FILE).unlink()

        if self.command.directory and (self.is_written or not self.start.is_separate):
            remover = threading.Thread(target=remove, name="link", daemon=True)
            remover.start()
            remover.join(DISK_S)


def _read(command: Command, working_directory: str, *, key_file: Path | None = None) -> tuple[Directory, list[Claim]]:
    """Return what the command's directory holds, and the records on this host and next to the key file."""
    directory = Directory()
    if command.directory:
        path = Path(command.directory)
        directory = Directory(
            link=read_link(path),
            newest=_read_newest(path, working_directory),
            names=_names_in(path),
            has_journal=os.path.exists(path / JOURNAL_NAME),
        )
    claims = local_claims(**_request(command, directory))
    if key_file is not None and command.key_digest:
        record = stored_job.read_record(stored_job.record_beside(key_file), command.key_digest)
        if record is not None:
            claims.append(Claim(command.key_digest, record))
    return _with_originals(command, directory, claims), claims


def _request(command: Command, directory: Directory) -> dict[str, Any]:
    """Return the arguments of `local_claims`, as JSON values."""
    return {"directory": command.directory, "key_digest": command.key_digest, "names": sorted(directory.names)}


def _read_newest(directory: Path, working_directory: str) -> Checkpoint | None:
    path = newest_checkpoint(directory)
    if path is None:
        return None
    header = head_of(path)
    origin = ""
    written_at = 0.0
    with suppress(OSError, ValueError):  # the workers report a damaged checkpoint
        written_at = (path / VALUES_FILE).stat().st_mtime
        origin = from_text((path / VALUES_FILE).read_bytes()).resumed_from
    if origin:
        origin = os.path.realpath(Path(working_directory, origin))
    return Checkpoint(path.name, header.step, header.run, origin, written_at)


def _names_in(directory: Path) -> frozenset[str]:
    """Return the names of the job that a directory's link refers to, and of the last job in its journal."""
    names = []
    with suppress(OSError):  # the directory has no journal
        names = ANNOUNCED_JOB.findall((directory / JOURNAL_NAME).read_text(encoding="utf-8", errors="replace"))[-1:]
    link = read_link(directory)
    if link is not None:
        names.append(job_name(link.key_digest, link.run))
    return frozenset(names)


def _with_originals(command: Command, directory: Directory, claims: Iterable[Claim]) -> Directory:
    """Check the recorded directories of the jobs that this directory names, to tell a copy from a move."""
    recorded = {(claim.job.directory, claim.name) for claim in claims if claim.name in directory.names}
    if directory.link is not None:
        recorded.add((directory.link.directory, job_name(directory.link.key_digest, directory.link.run)))
    originals = set()
    for path, name in recorded:
        with suppress(OSError):  # the recorded directory is gone
            if path and not os.path.samefile(path, command.directory) and name in _names_in(Path(path)):
                originals.add((path, name))
    return replace(directory, originals=frozenset(originals))


def _is_locked(journal: Path) -> bool:
    """Return whether a launcher holds a journal, without taking it over."""
    try:
        with journal.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
