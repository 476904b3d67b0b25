"""How the same command finds its unfinished job without a key file: the --checkpoint directory names it.

    DIR/replan-job.json ── the key's digest ──► this host's private state directory ──► the key, and the job's record

    the first that applies                                 the launcher
    another launcher or its services still run             begins a job under a new key
    DIR is a copy, or this host has no state of that job   likewise
    no --resume, or --start-afresh                         begins a job under the same key
    the version, the command or the hosts differ           likewise
    DIR's newest checkpoint is not the job's last          likewise
    the command rolls back, and has not saved since        likewise
    otherwise                                              continues the job

The workers compare the model, the data and the options, as at any relaunch. If those differ, a job begins under the
same key too. Such a job leaves the earlier snapshots alone until it has finished, and then deletes them with its own.
"""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from heturun.launch.journal_file import JournalFile
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.script_options import ScriptOptions, uses_api
from heturun.replan.host.keys import read_key
from heturun.replan.host.state import KEY_FILE, SavedState, saved_states
from heturun.replan.host.stored_job import StoredJob, job_name, job_to_continue
from pipeline.checkpointing.directory import find_latest
from pipeline.cluster.version_check import version_info
from pipeline.core.deadlines import DEADLINES
from pipeline.core.extra_arguments import ADDED_ARGS, TRIAL, USER_ARGS, arguments_in, is_switched_on
from pipeline.core.io.atomic_write import atomic_replace, write_bytes
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError

NAME = "replan-job.json"
ENDING_S = DEADLINES.member_silent_s + 5.0  # for the services of a lost launcher to notice that, and to exit
POLL_S = 0.2
DISK_S = 3.0  # the launcher waits no longer for a disk that hangs


class LinkFile(NamedTuple):
    """What lies beside the checkpoints. None of it is a secret.

    Attributes:
        key_digest, run: name the job.
        directory: the real path of the --checkpoint directory.
        command: a digest of the command, its layout and its hosts.
        checkpoint: the name of the directory's newest one when the file was written; "" if it had none.
    """

    key_digest: str
    run: str
    directory: str
    command: str
    checkpoint: str


class CheckpointLink:
    """Finds the job that a --checkpoint directory names, and names the running one there. `note` prints a line.

    Attributes:
        resumes: whether the command has --resume.
        key: that of an earlier job in the directory, once `find` has found one that has stopped.
        job: that job, if it is to be continued.
        is_written: whether the directory names the running job.
    """

    def __init__(self, directory: Path, command: str, options: ScriptOptions, note: Callable[[str], object]) -> None:
        self._directory = directory.resolve()
        self._command = command
        self._note = note
        self._rolls_back = options.resume_from is not None and (
            Path(options.resume_from).resolve().parent == self._directory
        )
        self._name = ""  # of the earlier job
        self.resumes = options.resumes
        self.key: bytes | None = None
        self.job: StoredJob | None = None
        self.is_written = False

    @staticmethod
    def of(plan: ProcessPlan, note: Callable[[str], object]) -> CheckpointLink | None:
        """Return the link of a job with --checkpoint. A Trainer resumes by its own rules, and so does a trial."""
        script = plan.training_script
        if (script is not None and script.uses_trainer) or is_switched_on(plan.env, TRIAL):
            return None
        call = script.api_call() if script is not None and uses_api(plan.command) else None
        options = ScriptOptions.parse(plan.command, plan.env, call=call)
        if options.checkpoint is None:
            return None

        words = [*plan.command, *arguments_in(plan.env, USER_ARGS), *arguments_in(plan.env, ADDED_ARGS)]
        if call is not None:
            for keyword_words in call.keywords.values():
                words += keyword_words
        words = [word for word in words if word != "--resume"]  # the first start need not have had it
        assert plan.placement is not None
        hosts = [(node.host, node.workers) for node in plan.cluster.nodes]
        command = hashlib.sha256(json.dumps([words, plan.placement.to_json(), hosts]).encode()).hexdigest()
        return CheckpointLink(Path(plan.directory, options.checkpoint), command, options, note)

    # --- the earlier job

    def find(self, journal: JournalFile, *, afresh: bool) -> None:
        """Apply the module's table, and set `key` and `job`."""
        link = self._read()
        if link is None or link.directory != str(self._directory):
            return
        self._name = job_name(link.key_digest, link.run)
        is_wanted = self.resumes and not afresh
        patience_s = ENDING_S if is_wanted and link.command == self._command else 0.0
        if not self._has_stopped(link, journal, within_s=patience_s):
            self._note(f"job {self._name} still runs with this --checkpoint directory, and is not taken over")
            return

        states = _states_of(link)
        for state in states:
            with suppress(UserError):  # another directory may have it
                self.key = read_key(state.path / KEY_FILE, remedy="")
        if not is_wanted:
            return
        job = job_to_continue(state.job for state in states if state.job is not None and state.run == link.run)
        if job is None or self.key is None:
            self.give_up("this host has no record of it")
            return
        obstacle = self._obstacle(link, job)
        if obstacle:
            self.give_up(obstacle)
        else:
            self.job = job
            self.is_written = True

    def give_up(self, why: str) -> None:
        """Say why the earlier job is not continued."""
        self.job = None
        self.is_written = False
        self._note(f"the snapshots of job {self._name} are not used, since {why}; resuming the checkpoint, if any")

    def newest_checkpoint(self) -> Path | None:
        with suppress(OSError):  # the workers report that
            return find_latest(self._directory)
        return None

    def _newest_name(self) -> str:
        newest = self.newest_checkpoint()
        return "" if newest is None else newest.name

    def _read(self) -> LinkFile | None:
        with suppress(OSError, KeyError, TypeError, ValueError):  # there is none, or it is damaged
            values = parse_json((self._directory / NAME).read_bytes())
            return LinkFile(*(str(values[field]) for field in LinkFile._fields))
        return None

    def _has_stopped(self, link: LinkFile, journal: JournalFile, *, within_s: float) -> bool:
        deadline = time.monotonic() + within_s
        while True:
            has_launcher = journal.is_held_by_another()
            if not has_launcher and not any(state.is_in_use() for state in _states_of(link)):
                return True
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_S)

    def _obstacle(self, link: LinkFile, job: StoredJob) -> str:
        """Return why this command does not continue a job that has stopped, or ""."""
        if job.version != version_info()["edition"]:
            return "another version of heturun has written them"
        if link.command != self._command:
            return "the command's options or hosts differ"
        last_written = (job.description or {}).get("checkpoint")
        if self._rolls_back and last_written is None:
            return "--resume goes back to an earlier checkpoint"
        last_name = link.checkpoint if last_written is None else Path(str(last_written)).name
        if last_name != self._newest_name():
            return f"the checkpoints in {self._directory} have changed"
        return ""

    # --- the running job

    def write(self, key_digest: str, run: str) -> None:
        """Name a job that has taken its first snapshot. Any program may have a --checkpoint, so none is created."""

        def write() -> None:
            if not self._directory.is_dir():
                return
            path = self._directory / NAME
            link = LinkFile(key_digest, run, str(self._directory), self._command, self._newest_name())
            try:
                with atomic_replace(str(path), path) as temporary:
                    write_bytes(temporary, json.dumps(link._asdict()).encode())
                self.is_written = True
            except UserError as error:
                self._note(f"warning: {error}; the same command will resume a checkpoint, and not a later snapshot")

        _call_briefly(write)

    def remove(self) -> None:
        """Remove the name of a job that has finished."""

        def remove() -> None:
            with suppress(OSError):  # it leads to no state any more
                (self._directory / NAME).unlink()

        if self.is_written or self.key is not None:
            _call_briefly(remove)


def _states_of(link: LinkFile) -> list[SavedState]:
    return [state for state in saved_states() if state.digest == link.key_digest]


def _call_briefly(work: Callable[[], None]) -> None:
    thread = threading.Thread(target=work, name="checkpoint link", daemon=True)
    thread.start()
    thread.join(DISK_S)
