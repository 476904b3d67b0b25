"""Collect the input of `start_rule.py` from the --checkpoint directory and the hosts, and name the running job there.

    DIR/replan-job.json ── the key's digest ──► a host's private state directory ──► the key, and the job's record

The workers of a continued job resume its snapshot by the rules of a checkpoint (`pipeline/checkpointing/resume.py`), so
options may change. A new job leaves the earlier snapshots alone until it has finished.
"""

import json
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from heturun.launch.journal import Journal
from heturun.launch.journal_file import has_files, has_live_launcher
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.script_options import ScriptOptions, uses_api
from heturun.replan.earlier_launcher import Answer, ask_launcher
from heturun.replan.host import stored_job
from heturun.replan.host.keys import read_key
from heturun.replan.host.stored_job import Claim, StoredJob
from heturun.replan.host.survey import local_claims
from heturun.replan.job_migrations import claims_without_directory
from heturun.replan.known_jobs import known_jobs, names_in, with_names
from heturun.replan.start_rule import Checkpoint, Command, Directory, Start, decide_start
from pipeline.checkpointing.directory import VALUES_FILE, head_of
from pipeline.checkpointing.job_link import (
    LINK_FILE,
    MARKER,
    JobLink,
    newest_checkpoint,
    read_link,
    step_of,
    unused_snapshots_warning,
)
from pipeline.checkpointing.manifest import from_text
from pipeline.cluster.version_check import version_info
from pipeline.core.attempt import OPTIONS_OF_HOST
from pipeline.core.config.output import DEFAULT_GRACE_S, GRACE_VARIABLE
from pipeline.core.deadlines import DEADLINES
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.io.atomic_write import atomic_replace, write_bytes
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.named_directory import NamedDirectory
from pipeline.core.options.flags import option
from pipeline.errors import UserError

ENDING_S = DEADLINES.member_silent_s + 5.0  # time for a lost launcher's services to notice the loss, and to exit
POLL_S = 0.2
DISK_S = 3.0  # the launcher's longest wait for a disk that hangs

AskHosts = Callable[[Mapping[str, Any]], list[Claim]]  # the arguments of `local_claims` -> the other hosts' claims


class StartRefused(UserError):
    """A refused command. It leaves no line in the journal, since a line would count as the end of the stopped job."""


def options_of(plan: ProcessPlan) -> ScriptOptions | None:
    """Return the options that a command shows; None for a Trainer, a trial, a --ddp program and --evaluate."""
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


def _command_of(plan: ProcessPlan, named: NamedDirectory | None = None) -> Command:
    """Return the command with the directory that a worker has named, or else with the one that it shows."""
    options = options_of(plan)
    if named is None:
        named = NamedDirectory()
        if options is not None:
            named = NamedDirectory(options.checkpoint, options.resumes, options.resume_from)
    directory = "" if named.path is None else os.path.realpath(Path(plan.directory, named.path))
    origin = "" if named.resume_from is None else os.path.realpath(Path(plan.directory, named.resume_from))
    if named.is_trainer and origin and os.path.dirname(origin) == directory:
        newest = newest_checkpoint(Path(directory))
        if newest is None or step_of(Path(origin)) >= step_of(newest):  # as from `get_last_checkpoint`
            origin = ""
    return Command(
        host=socket.gethostname(),
        directory=directory,
        is_trainer=named.is_trainer,
        resumes=named.resumes,
        origin="" if origin == directory else origin,
    )


def check_plain_start(plan: ProcessPlan, *, afresh: bool) -> None:
    """Raise `StartRefused` if a start without --replan would continue from before its directory's snapshots."""

    def note(line: str) -> None:
        print(f"heturun: {line}", file=sys.stderr)

    options = options_of(plan)
    if options is None or {"--dry-run", "--measure"} & options.flags.keys():
        return
    command = replace(_command_of(plan), afresh=afresh)
    if command.directory:
        directory, claims = _read(command, plan.directory)
        has_launcher = bool(claims or directory.link) and has_live_launcher(Path(command.directory))
        start = _decide(command, replace(directory, has_launcher=has_launcher), claims)
        if start.refusal:
            raise StartRefused(start.refusal)
        if start.snapshots:
            note(start.note)
    _warn_of_origin(command, note)


def warning_for_reader(directory: Path) -> str | None:
    """Return a warning for a command that reads a directory's newest checkpoint, if snapshots are newer."""
    command = Command(host=socket.gethostname(), directory=os.path.realpath(directory), resumes=True)
    start = _decide(command, *_read(command, ""))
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
        named: what a worker has reported of its directory (`naming.py`); it replaces what the command shows.
        difference: how the script has turned out to differ from the job of an earlier decision.
        key_file, key_option: the file that --key-file or --invite names, and which of the two options names it.
        ask_hosts: reads the records of the cluster's other hosts.

    Attributes:
        key: the key in the key file, if the file exists.
        start: the decision, once `find` has made it.
        is_written: whether the directory names the running job.
        state_directory: set by the caller to where this host keeps the job, for the link.
    """

    def __init__(
        self,
        plan: ProcessPlan,
        journal: Journal,
        note: Callable[[str], object],
        *,
        named: NamedDirectory | None = None,
        difference: str = "",
        afresh: bool = False,
        key_file: Path | None = None,
        key_option: str = "--key-file",
        ask_hosts: AskHosts = lambda request: [],
    ) -> None:
        self._plan = plan
        # A launcher has one grace period to save, and another to copy the snapshot.
        self._ending_s = 2 * float(plan.env.get(GRACE_VARIABLE) or DEFAULT_GRACE_S) + ENDING_S
        self.named = named
        self._journal = journal
        self._note = note
        self._ask_hosts = ask_hosts
        self.key_file = key_file
        self.key: bytes | None = None
        self.command = replace(_command_of(plan, named), replans=True, afresh=afresh, difference=difference)
        if key_file is not None:
            self.command = replace(self.command, key_option=f"{key_option} {key_file}")
            if os.path.lexists(key_file):
                remedy = "use a new file name, and heturun will create a key"
                self.key = read_key(key_file, remedy=remedy, option=key_option)
                self.command = replace(self.command, key_digest=stored_job.key_digest(self.key))
        self._inputs = planning_inputs(plan, options_of(plan) or plan.options)
        self.start = Start()
        self.is_written = False
        self.state_directory = ""
        self._directory = Directory()
        self._claims: list[Claim] = []
        self._own_run = ""  # the job that this command has begun before its decision
        self._answers: dict[str, Answer] = {}  # by run, what the launchers of the jobs to continue have answered
        self._left_directories: list[str] = []  # directories that the job has had before a relaunch
        self._linked_saves: tuple[int, object] | None = None  # the step and the checkpoint of the last link written
        self._writer = threading.Thread()

    # --- the earlier job

    def _with(self, named: NamedDirectory) -> Command:
        theirs = _command_of(self._plan, named)
        fields = ("directory", "is_trainer", "resumes", "origin")
        return replace(self.command, **{field: getattr(theirs, field) for field in fields})

    def is_as(self, named: NamedDirectory) -> bool:
        """Return whether a worker has named what the decision has assumed."""
        return self._with(named) == self.command

    def rename(self, named: NamedDirectory) -> None:
        """Take a worker's answer for the next `find`, and continue the journal of its directory."""
        self.named = named
        self.command = self._with(named)
        if self.command.directory and not named.is_trainer:
            self._journal.move_to(Path(self.command.directory), may_adopt=self.key_file is not None)

    def find(self, *, difference: str = "") -> Start:
        """Decide what to continue by this host's records; ask the cluster's hosts unless these records lead to a job.

        Args:
            difference: how the script has turned out to differ from the job of the last decision.
        """
        command = self.command = replace(self.command, difference=difference or self.command.difference)
        deadline = time.monotonic() + ENDING_S
        is_ending = False  # whether the job's launcher has been seen to end
        while True:
            self._directory, self._claims = _read(command, self._plan.directory, key_file=self.key_file)
            if command.directory:
                has_launcher = self._journal.file.is_held_by_another()
                reached_step = self._journal.reached_step
                self._directory = replace(self._directory, has_launcher=has_launcher, reached_step=reached_step)
            self._answers.clear()
            start = self._decide_with([])
            has_found_job = start.job is not None or start.is_separate or bool(self._answers)
            if command.directory and not command.afresh and not has_found_job:
                start = self._decide_with(self._ask_hosts(_request(command, self._directory)))
            is_saving = Answer.ENDING in self._answers.values()
            if is_saving and not is_ending:
                is_ending = True
                deadline = time.monotonic() + self._ending_s
                self._note(f"the job's last launcher is stopping; waiting up to {self._ending_s:g} s for it")
            if not (is_saving or start.is_separate) or time.monotonic() >= deadline:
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
        claims = [claim for claim in self._claims if claim.job.run != self._own_run]
        start = _decide(self.command, self._directory, claims, is_repeated=self._journal.continues)
        job = start.job
        key = self.key or start.key
        if job is not None and key is not None:
            if job.run not in self._answers:
                self._answers[job.run] = ask_launcher(job, key)
            if self._answers[job.run] is not Answer.SILENT:
                name = stored_job.job_name(stored_job.key_digest(key), job.run)
                refusal = (
                    f"job {name} is still running, with its launcher on {job.host or 'another host'}; stop that "
                    "launcher to continue the job here, or use a new key file and directory for another experiment"
                )
                start = Start(refusal=refusal, is_by_key=start.is_by_key)
        self.start = start
        return start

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
    def has_trained(self) -> bool:
        """Whether the command resumes, and has trained under an earlier launcher."""
        return (self.command.resumes or self._plan.options.resumes) and self._journal.continues

    @property
    def inputs(self) -> dict[str, Any] | None:
        """The command's `planning_inputs`; None if it has no directory."""
        return self._inputs if self.command.directory else None

    @property
    def earlier_root(self) -> Path | None:
        """Where the directory's job has its state directory, which this command's TMPDIR may not lead to."""
        return _root_of(self._directory.link)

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
        self._own_run = run
        return self.as_new(StoredJob(run=run, started_at=time.time(), has_link=False))

    def as_new(self, job: StoredJob) -> StoredJob:
        """Return the record of a job that this command has begun, by the latest decision."""
        return replace(self.placed(job), origin=self.command.origin, abandoned=self.start.abandoned)

    def follow(self, named: NamedDirectory) -> bool:
        """Write later links into the directory that a relaunch has named; return whether it is another one.

        The earlier link stays until the job has finished, since it leads a resume of that directory to the snapshots.
        """
        directory = self._with(named).directory
        if directory in ("", self.command.directory):
            return False
        self._left_directories.append(self.command.directory)
        self.command = replace(self.command, directory=directory)
        self._directory = Directory()
        self._linked_saves = None
        self.is_written = False
        return True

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
        directory = Path(job.directory)
        # Any program may have a --checkpoint, so none is created. A Trainer's script may refuse a directory that has
        # files but no checkpoint.
        is_ready = has_files(directory) if self.command.is_trainer else os.path.isdir(directory)
        if not is_ready:
            self._linked_saves = None
            return
        present = read_link(directory)
        if not is_first and present is not None and present.started_at > job.started_at:  # a later job has taken it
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
            state_directory=self.state_directory,
        )
        try:
            with atomic_replace(str(directory / LINK_FILE), directory / LINK_FILE) as temporary:
                write_bytes(temporary, json.dumps(asdict(link)).encode())
            self.is_written = True
        except UserError as error:
            if is_first:
                self._note(f"warning: {error}; the job's snapshots can be found only from this host and this path")

    def unlink(self, job: StoredJob) -> None:
        """Remove the link once the job has finished. Its final checkpoint supersedes all snapshots."""
        writer = self._writer

        def remove() -> None:
            if writer.is_alive():
                writer.join()
            with suppress(OSError):  # a link that stays leads to no state
                Path(self.command.directory, LINK_FILE).unlink()
            for directory in self._left_directories:
                stored_job.remove_link(replace(job, directory=directory))

        if self.command.directory and (self.is_written or not self.start.is_separate):
            remover = threading.Thread(target=remove, name="link", daemon=True)
            remover.start()
            remover.join(DISK_S)


def _read(command: Command, working_directory: str, *, key_file: Path | None = None) -> tuple[Directory, list[Claim]]:
    """Return what the command's directory holds, and the records on this host and next to the key file."""
    directory = Directory()
    if command.directory:
        path = Path(command.directory)
        link = read_link(path)
        directory = Directory(link=link, newest=_read_newest(path, working_directory), names=names_in(path))
    claims = local_claims(**_request(command, directory))
    claims += claims_without_directory(command, directory, working_directory)
    if key_file is not None and command.key_digest:
        record = stored_job.read_record(stored_job.record_beside(key_file), command.key_digest)
        if record is not None:
            claims.append(Claim(command.key_digest, record))
    return directory, claims


def _decide(command: Command, directory: Directory, claims: Iterable[Claim], *, is_repeated: bool = False) -> Start:
    jobs = known_jobs(command, directory, claims, is_repeated=is_repeated)
    return decide_start(command, with_names(command, directory, jobs), jobs)


def _request(command: Command, directory: Directory) -> dict[str, Any]:
    """Return the arguments of `local_claims`, as JSON values."""
    root = _root_of(directory.link)
    return {
        "directory": command.directory,
        "key_digest": command.key_digest,
        "names": sorted(directory.names),
        "root": None if root is None else str(root),
    }


def _root_of(link: JobLink | None) -> Path | None:
    if link is None or not link.state_directory:
        return None
    return Path(link.state_directory).parent


def _read_newest(directory: Path, working_directory: str) -> Checkpoint | None:
    path = newest_checkpoint(directory)
    if path is None:
        return None
    origin = ""
    written_at = 0.0
    with suppress(OSError, ValueError):  # the workers report a damaged checkpoint
        written_at = (path / VALUES_FILE).stat().st_mtime
        origin = from_text((path / VALUES_FILE).read_bytes()).resumed_from
    if origin:
        origin = os.path.realpath(Path(working_directory, origin))
    run = head_of(path).run
    with suppress(OSError, KeyError, TypeError, ValueError):  # no Trainer under --replan has written the checkpoint
        run = str(parse_json((path / MARKER).read_bytes())["job"])
    return Checkpoint(path.name, step_of(path), run, origin, written_at)
