"""How a command finds its unfinished job without a key file: the --checkpoint directory names it.

    DIR/replan-job.json ── the key's digest ──► this host's private state directory ──► the key, and the job's record

    the first that applies                                 the launcher
    another launcher or its services still run             begins a job under a new key
    DIR is a copy                                          likewise
    --start-afresh                                         begins a job under the same key
    DIR's newest checkpoint is not the job's last          likewise
    the command rolls back, and has not saved since        likewise
    this host has no record of the job                     resumes the checkpoint, or refuses if there is none
    no --resume, or it names another run                   refuses, unless the checkpoint is as new as the snapshots
    otherwise                                              continues the job

The workers of a continued job resume its snapshot by the rules of a checkpoint (`pipeline/checkpointing/resume.py`), so
options may change. A new job leaves the earlier snapshots alone until it has finished, and then deletes them too.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from heturun.launch.journal import Journal
from heturun.launch.journal_file import JournalFile
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.script_options import ScriptOptions, uses_api
from heturun.replan.host.keys import read_key
from heturun.replan.host.state import KEY_FILE, SavedState, saved_states
from heturun.replan.host.stored_job import LINK_FILE, StoredJob, job_name, job_to_continue
from pipeline.checkpointing.directory import VALUES_FILE, find_latest, head_of
from pipeline.checkpointing.manifest import from_text
from pipeline.cluster.version_check import version_info
from pipeline.core.attempt import OPTIONS_OF_HOST
from pipeline.core.deadlines import DEADLINES
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.io.atomic_write import atomic_replace, write_bytes
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.options.flags import option
from pipeline.errors import UserError

ENDING_S = DEADLINES.member_silent_s + 5.0  # for the services of a lost launcher to notice that, and to exit
POLL_S = 0.2
DISK_S = 3.0  # the launcher waits no longer for a disk that hangs
AFRESH = "or give --start-afresh to train without them"


class LinkFile(NamedTuple):
    """What lies beside the checkpoints. None of it is a secret.

    Attributes:
        key_digest, run: name the job.
        directory: the real path of the --checkpoint directory.
        checkpoint: the name of the directory's newest one when the file was written; "" if it had none.
        origin: the real path that the job's first command gave to --resume, or ""; None if release 0.8.0 wrote it.
    """

    key_digest: str
    run: str
    directory: str
    checkpoint: str
    origin: str | None = None


def options_of(plan: ProcessPlan) -> ScriptOptions | None:
    """Return the options of a job that trains with --checkpoint. A Trainer and a trial resume by their own rules."""
    script = plan.training_script
    if (script is not None and script.uses_trainer) or is_switched_on(plan.env, TRIAL):
        return None
    call = script.api_call() if script is not None and uses_api(plan.command) else None
    options = ScriptOptions.parse(plan.command, plan.env, call=call)
    if options.checkpoint is None or "--evaluate" in options.flags:
        return None
    return options


def planning_inputs(plan: ProcessPlan, options: ScriptOptions) -> dict[str, Any]:
    """Return all of a command that may shape its layout, as JSON values."""
    assert plan.placement is not None
    ignored = {"--resume", *map(option, OPTIONS_OF_HOST)}
    flags = {}
    for name, value in options.flags.items():
        is_switch = value is None or value.startswith("--")
        if name not in ignored:
            flags[name] = None if is_switch else value
    hosts = [[node.host, node.workers] for node in plan.cluster.nodes]
    return {"flags": flags, "placement": plan.placement.to_json(), "hosts": hosts}


def newest_checkpoint(directory: Path) -> Path | None:
    """Return the newest checkpoint in a directory; None if it has none, or cannot be read."""
    with suppress(OSError):  # the workers report that
        return find_latest(directory)
    return None


class CheckpointLink:
    """Finds the job that a --checkpoint directory names, and names the running one there. `note` prints a line.

    Attributes:
        directory: the real path of the --checkpoint directory.
        inputs: the command's `planning_inputs`.
        resumes: whether the command has --resume.
        rolls_back: whether that names a checkpoint inside the directory.
        key: that of an earlier job in the directory, once `find` has found one that has stopped.
        job: that job, if it is to be continued.
        keeps_plan: whether the layout and the speeds that it has stored hold for this command.
        is_written: whether the directory names the running job.
    """

    def __init__(self, plan: ProcessPlan, options: ScriptOptions, note: Callable[[str], object]) -> None:
        assert options.checkpoint is not None
        self.directory = Path(plan.directory, options.checkpoint).resolve()
        self.inputs = planning_inputs(plan, options)
        self._note = note
        self._working_directory = plan.directory
        origin = self.directory
        if options.resume_from is not None:
            origin = Path(plan.directory, options.resume_from).resolve()
        self._origin = "" if origin == self.directory else str(origin)
        self._name = ""  # of the earlier job
        self._step = 0  # of its newest snapshot; 0 if that is unknown
        self.resumes = options.resumes
        self.rolls_back = origin.parent == self.directory
        self.key: bytes | None = None
        self.job: StoredJob | None = None
        self.keeps_plan = False
        self.is_written = False

    @staticmethod
    def of(plan: ProcessPlan, note: Callable[[str], object]) -> CheckpointLink | None:
        """Return the link of a job that trains with --checkpoint."""
        options = options_of(plan)
        return None if options is None else CheckpointLink(plan, options, note)

    # --- the earlier job

    def find(self, journal: Journal, *, afresh: bool) -> None:
        """Apply the module's table, and set `key`, `job` and `keeps_plan`.

        Raises:
            UserError: the command would give up snapshots that are newer than the checkpoint.
        """
        link = self._read()
        if link is None or link.directory != str(self.directory):
            return
        self._name = job_name(link.key_digest, link.run)
        if not self._has_stopped(link, journal.file, within_s=0.0 if afresh else ENDING_S):
            self._note(f"job {self._name} still runs with this --checkpoint directory, and is not taken over")
            return

        states = _states_of(link)
        for state in states:
            with suppress(UserError):  # another directory may have it
                self.key = read_key(state.path / KEY_FILE, remedy="")
        if afresh:
            return
        states = [state for state in states if state.run == link.run]
        job = job_to_continue(state.job for state in states if state.job is not None)
        if job is None or self.key is None:
            self._do_without_record(link, journal.reached_step)
            return
        self._step = max([job.step, *(state.snapshot.step for state in states if state.snapshot is not None)])
        superseded = self._why_superseded(link, job)
        if superseded:
            self.give_up(superseded)
        elif not self.resumes:
            self._refuse_if_newer("this command has no --resume", "add that to continue them")
        elif self._origin and link.origin not in (None, self._origin):
            self._refuse_if_newer(f"--resume names {self._origin}", "give --resume alone to continue them")
        else:
            self.job = replace(job, step=self._step)
            self.is_written = True
            is_same_version = job.version == version_info()["edition"]
            self.keeps_plan = is_same_version and (job.description or {}).get("inputs") == self.inputs

    def give_up(self, why: str) -> None:
        """Say why the earlier job is not continued."""
        self.job = None
        self.is_written = False
        self._note(f"{self._snapshots()} are not used, since {why}")

    def _snapshots(self) -> str:
        step = f" of step {self._step}" if self._step else ""
        return f"job {self._name}'s snapshots{step}"

    def _refuse_if_newer(self, difference: str, remedy: str) -> None:
        newest = newest_checkpoint(self.directory)
        if newest is None or not self._step or head_of(newest).step < self._step:
            raise UserError(
                f"{self._snapshots()} are the newest state of --checkpoint {self.directory}, but {difference}; "
                f"{remedy}, {AFRESH}"
            )

    def _do_without_record(self, link: LinkFile, reached: int) -> None:
        """Fall back to the checkpoint, since the job's key is on other hosts, or lost; it had `reached` this step."""
        newest = newest_checkpoint(self.directory)
        if newest is None and not link.checkpoint:
            raise UserError(
                f"--checkpoint {self.directory} has no checkpoint, and this host has none of {self._snapshots()}; run "
                f"the command on a host of that job, {AFRESH}"
            )
        why = "this host has no record of them"
        if newest is not None and self.resumes and not self._origin:
            step = head_of(newest).step
            repeated = f"steps {step + 1} to {reached}" if reached > step else f"any steps after {step}"
            why += f"; resuming the checkpoint costs {repeated}"
        self.give_up(why)

    def _newest_name(self) -> str:
        newest = newest_checkpoint(self.directory)
        return "" if newest is None else newest.name

    def _origin_of_newest(self) -> str:
        """Return the real path that the writer of the newest checkpoint gave to --resume, or ""."""
        newest = newest_checkpoint(self.directory)
        if newest is None:
            return ""
        try:
            origin = from_text((newest / VALUES_FILE).read_bytes()).resumed_from
        except (OSError, ValueError):  # the workers report a damaged one
            return ""
        return str(Path(self._working_directory, origin).resolve()) if origin else ""

    def _read(self) -> LinkFile | None:
        with suppress(OSError, AttributeError, KeyError, TypeError, ValueError):  # there is none, or it is damaged
            values = parse_json((self.directory / LINK_FILE).read_bytes())
            origin = values.get("origin")
            required = (str(values[field]) for field in ("key_digest", "run", "directory", "checkpoint"))
            return LinkFile(*required)._replace(origin=None if origin is None else str(origin))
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

    def _why_superseded(self, link: LinkFile, job: StoredJob) -> str:
        """Return why the user has chosen a checkpoint over the snapshots of a job that has stopped, or ""."""
        last_written = (job.description or {}).get("checkpoint")
        if self.rolls_back:
            origin = self._origin_of_newest() if link.origin is None else link.origin
            if last_written is None or origin != self._origin:
                return "--resume goes back to an earlier checkpoint"
        last_name = link.checkpoint if last_written is None else Path(str(last_written)).name
        if last_name != self._newest_name():
            return f"the checkpoints in {self.directory} have changed"
        return ""

    # --- the running job

    def write(self, key_digest: str, run: str) -> None:
        """Name a job that has taken its first snapshot. Any program may have a --checkpoint, so none is created."""

        def write() -> None:
            if not self.directory.is_dir():
                return
            path = self.directory / LINK_FILE
            link = LinkFile(key_digest, run, str(self.directory), self._newest_name(), self._origin)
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
                (self.directory / LINK_FILE).unlink()

        if self.is_written or self.key is not None:
            _call_briefly(remove)


def _states_of(link: LinkFile) -> list[SavedState]:
    return [state for state in saved_states() if state.digest == link.key_digest]


def _call_briefly(work: Callable[[], None]) -> None:
    thread = threading.Thread(target=work, name="checkpoint link", daemon=True)
    thread.start()
    thread.join(DISK_S)
