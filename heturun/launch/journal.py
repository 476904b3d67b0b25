"""The journal of a job: what has happened over all its attempts, and under earlier launchers.

    2026-03-02 23:10:04+01:00 command  python3 train_resnet.py --checkpoint resnet50 --resume
    2026-03-02 23:40:31+01:00 save     resnet50/step-00000940
    2026-03-03 03:12:44+01:00 fault    pipeline 1 is lost: rank 5 (w1, stage 1, pipeline 1) was ended by signal 9 ...

The closing line and `heturun top` show the journal's entries. `journal_file.py` says where the file is stored.

A new launcher learns from the journal that the job has trained, with which program, and how far.

People share the journal along with the checkpoints, so the command's tokens and passwords are masked in every entry.
"""

import re
import shlex
import threading
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from heturun.launch.credentials import hide_secrets, secrets_in, without_secrets
from heturun.launch.journal_file import NAME, JournalFile, is_written_on_this_host
from pipeline.checkpointing.lock import ENDING
from pipeline.core.io.file_status import is_dir
from pipeline.errors import UserError

RECENT_ENTRIES = 20  # entries kept for `heturun top`
OUTPUT_LINES_PER_HOUR = 100  # a script may warn at every step
LINE = re.compile(r"(\S+ \S+) (\w+) +(.*)")
INTERRUPTED = re.compile(r"status \d+: ended by SIG(TERM|USR1|HUP|PIPE)")  # the job has saved, and is meant to continue
PROGRAM = re.compile(r"\(program (\w+)\)$")
REACHED = re.compile(r"training had reached step (\d+)$")
DECLARED_LOST = re.compile(r"coordinator: pipeline (\d+) was declared lost: (.*)")
TWIN_S = 5.0  # time to wait for another launcher of the same command to end


class Topic(Enum):
    """What an entry is about."""

    COMMAND = "command"
    START = "start"  # an attempt has started
    TRAINING = "training"  # training has begun
    SAVE = "save"
    RESUME = "resume"
    REPEAT = "repeat"  # steps that were not saved are trained again
    FAULT = "fault"
    WAIT = "wait"  # the job waits for an obstacle to clear
    RESTART = "restart"
    TAKEOVER = "takeover"  # a new coordinator has taken over
    RELAUNCH = "relaunch"
    WARNING = "warning"
    NOTE = "note"
    END = "end"


ROUTINE = (Topic.COMMAND, Topic.START, Topic.TRAINING, Topic.SAVE, Topic.RESUME)


class Entry(NamedTuple):
    """One line of the journal.

    Attributes:
        time: seconds since the Unix epoch.
        part, cause: what has failed or is restarted, and why, for the closing line. The text has both.
    """

    time: float
    topic: Topic
    text: str
    part: str = ""
    cause: str = ""

    def to_line(self) -> str:
        date = datetime.fromtimestamp(self.time).astimezone().isoformat(" ", "seconds")
        return f"{date} {self.topic.value:8} {self.text}"

    @classmethod
    def from_line(cls, line: str) -> Entry | None:
        """Parse a line; return None for one that a crash has cut short, or that somebody has added."""
        match = LINE.fullmatch(line)
        if match is not None:
            with suppress(ValueError):
                return cls(datetime.fromisoformat(match[1]).timestamp(), Topic(match[2]), match[3])
        return None


class Journal:
    """Keeps a job's entries and appends them to its file. Thread-safe.

    Attributes:
        continues: whether the same command has trained before, and was interrupted or has lost its launcher.
        last_save: the entry of the last checkpoint that was written.
        advice: the warnings that name a checkpoint to go back to.
        trained_program: the digest of the program that has last made a step; "" if it is unknown.
        known_losses: by pipeline, the cause of a loss that the launcher has reported and the coordinator will repeat.
    """

    def __init__(self, command: str = "", file: JournalFile | None = None) -> None:
        self.file = file or JournalFile(None)
        self.continues = False
        self.last_save: Entry | None = None
        self.advice: list[str] = []
        self.trained_program = ""
        self.known_losses: dict[int, str] = {}
        self._step = 0  # last step that a worker has reported
        self._awaits_first_step = True
        self._saves_before_loss: set[str] | None = None  # the checkpoints that a lost launcher knew, until a resume
        self._lock = threading.RLock()
        self._recent: deque[Entry] = deque(maxlen=RECENT_ENTRIES)
        self._about_parts: list[Entry] = []  # this launcher's entries about failed or restarted parts
        self._from_output: deque[Entry] = deque(maxlen=OUTPUT_LINES_PER_HOUR)
        self._command = command
        self._secrets = secrets_in(_words(command))
        self._read(self.file.earlier_lines(), _masked(command))
        self.add(Topic.COMMAND, _masked(command))

    def move_to(self, checkpoints: Path, *, may_adopt: bool) -> None:
        """Continue the journal of a directory that a worker has named, unless the file is chosen already.

        Nothing is written there until `file.start()`.

        Raises:
            UserError: as `check_no_twin`, unless this launcher `may_adopt` another's job.
        """
        successor = self.file.successor(checkpoints)
        if successor is None:
            return
        file, own_lines = successor
        if not may_adopt:
            check_no_twin(file, checkpoints, self._command)
        earlier_lines = list(file.earlier_lines())  # may wait for another host's lock
        with self._lock:
            self.file = file
            self._read(earlier_lines, _masked(self._command))
            for line in own_lines:
                file.append(line)

    def _read(self, lines: Iterable[str], command: str) -> None:
        last_command = ""
        has_ended = True
        known_saves = set()
        continued = False  # value of `continues` before a different command that has not trained
        for entry in filter(None, map(Entry.from_line, lines)):
            self._remember(entry._replace(text=self._without_secrets(entry.topic, entry.text)))
            if entry.topic is Topic.COMMAND:
                last_command = _masked(entry.text)  # releases up to 0.9.0 have written the command unmasked
                continued = self.continues
            elif entry.topic in (Topic.SAVE, Topic.RESUME):
                known_saves.add(Path(entry.text).name)
            if last_command != command or (entry.topic is Topic.END and not INTERRUPTED.match(entry.text)):
                self.continues = False
            elif entry.topic is Topic.TRAINING:
                self.continues = True
            if entry.topic is Topic.TRAINING:
                continued = False
            elif entry.topic is Topic.END and last_command != command:
                self.continues = continued  # a different command was refused, and has changed nothing
            has_ended = entry.topic is Topic.END
            reached = REACHED.search(entry.text)
            if reached is not None:
                self._step = int(reached[1])
            elif entry.topic is Topic.TRAINING:
                self._step = 0
        if not has_ended:
            self._saves_before_loss = known_saves
            self._step = self.file.earlier_step() or self._step
            text = "the last launcher was lost: it was killed, or its host failed"
            if self._step:
                text += f"; training had reached step {self._step}"
            self.add(Topic.FAULT, text)

    @property
    def reached_step(self) -> int:
        """The last step that the job has made, also under an earlier launcher; 0 if that is unknown."""
        return self._step

    def kept_checkpoint(self, directory: str | Path) -> str | None:
        """Return the last checkpoint of a job that runs in `directory`, unless somebody has removed it."""
        if self.last_save is None or not is_dir(Path(directory, self.last_save.text)):
            return None
        return self.last_save.text

    def add(self, topic: Topic, text: str, *, part: str = "", cause: str = "") -> Entry:
        """Record that something has happened now."""
        entry = Entry(time.time(), topic, _one_line(self._without_secrets(topic, text)), part, cause)
        self._append(entry)
        return entry

    def _without_secrets(self, topic: Topic, text: str) -> str:
        """Mask the secrets that an error or a warning quotes. Routine entries stay, since a new launcher reads them."""
        return text if topic in ROUTINE else hide_secrets(text, self._secrets)

    def _append(self, entry: Entry) -> None:
        with self._lock:
            self._remember(entry)
            self.file.append(entry.to_line())

    def add_resume(self, checkpoint: str) -> None:
        """Record a resume, preceded by its save if the workers saved after they had lost their launcher."""
        with self._lock:
            known_saves = self._saves_before_loss
            self._saves_before_loss = None
        if known_saves is not None and Path(checkpoint).name not in known_saves:
            written_at = self.file.written_at(checkpoint)
            if written_at is not None:
                self._append(Entry(written_at, Topic.SAVE, _one_line(checkpoint)))
        self.add(Topic.RESUME, checkpoint)

    def add_training(self, text: str, *, program: str, part: str = "") -> None:
        """Record a first step, with the digest `program` unless that is empty."""
        if program:
            text += f" (program {program})"
        self.add(Topic.TRAINING, text, part=part)

    def reach(self, step: int) -> None:
        """Note that a worker has made this step. An attempt's first step shows which steps the attempt repeats."""
        with self._lock:
            if self._awaits_first_step and step <= self._step:
                count = self._step - step + 1
                steps = "1 step is" if count == 1 else f"{count} steps are"
                self.add(Topic.REPEAT, f"at least {steps} trained again: {step} to {self._step}")
            self._awaits_first_step = False
            self._step = step
            self.file.step = step

    def add_helper_output(self, line: str, *, where: str) -> None:
        """Record a helper's line. Only the coordinator notices a pipeline that is frozen, cut off or diverged."""
        loss = DECLARED_LOST.match(line)
        if loss is not None:
            known_cause = self.known_losses.pop(int(loss[1]), None)
            if known_cause is None or known_cause not in loss[2]:
                self.add(Topic.FAULT, f"[{where}] {line}")
                return
        self.add_output(Topic.NOTE, line, where=where)

    def add_output(self, topic: Topic, line: str, *, where: str) -> None:
        """Record a process's line, unless it repeats a recent line or the hourly limit has been reached."""
        with self._lock:
            last_hour = [entry for entry in self._from_output if entry.time > time.time() - 3600]
            if len(last_hour) == OUTPUT_LINES_PER_HOUR or any(entry.text == line for entry in last_hour):
                return
            entry = self.add(topic, f"[{where}] {line}")
            self._from_output.append(entry._replace(text=line))

    def _remember(self, entry: Entry) -> None:
        if entry.topic is Topic.SAVE:
            self.last_save = entry
        elif entry.topic is Topic.START:
            self._awaits_first_step = True
        elif entry.topic is Topic.TRAINING:
            program = PROGRAM.search(entry.text)
            self.trained_program = "" if program is None else program[1]
        if entry.topic not in ROUTINE:
            self._recent.append(entry)
        if entry.part:
            self._about_parts.append(entry)

    def recent(self) -> list[Entry]:
        """Return the latest entries that are not routine."""
        with self._lock:
            return list(self._recent)

    def about_parts(self) -> list[Entry]:
        """Return this launcher's entries about what has failed or was started again."""
        with self._lock:
            return list(self._about_parts)

    def end(self, status: int, text: str) -> None:
        """Record the job's end, and finish the file."""
        was_restarted = any(entry.topic in (Topic.RESTART, Topic.RELAUNCH) for entry in self.about_parts())
        if status and self._step:
            text += f"; training had reached step {self._step}"
        self.add(Topic.END, f"status {status}: {text}")
        self.file.close(is_eventful=was_restarted)


def check_no_twin(file: JournalFile, checkpoints: Path, command: str) -> None:
    """Raise `UserError` if another launcher of this host runs the same command, and is not about to end.

    Otherwise one launcher could hold the journal while the other launcher's workers hold the checkpoint directory.
    """
    path = checkpoints / NAME
    deadline = time.monotonic() + TWIN_S
    ending_at = _touched_at(checkpoints / ENDING)
    while not file.take_over() and is_written_on_this_host(path):
        entries = filter(None, map(Entry.from_line, path.read_text(encoding="utf-8", errors="replace").splitlines()))
        commands = [_masked(entry.text) for entry in entries if entry.topic is Topic.COMMAND]
        if commands[-1:] != [_masked(command)]:  # a different command, such as an evaluation
            return
        if time.monotonic() > deadline:
            if _touched_at(checkpoints / ENDING) != ending_at:  # the workers wait for the other job's last checkpoint
                return
            raise UserError(
                f"--checkpoint {checkpoints}: another job is writing to it (heturun is running the same command on "
                "this host); use another directory, or stop that job first"
            )
        time.sleep(0.2)


def _touched_at(path: Path) -> float | None:
    try:
        return path.stat().st_mtime
    except OSError:
        return None


def _masked(command: str) -> str:
    """Return a shell line as the journal has it."""
    words = _words(command)
    if secrets_in(words):
        command = shlex.join(without_secrets(words))
    return _one_line(command)


def _words(command: str) -> list[str]:
    try:
        return shlex.split(command)
    except ValueError:  # a crash has cut the line short
        return command.split()


def _one_line(text: str) -> str:
    """Replace what could forge an entry, or control the terminal that shows the file."""
    return "".join(character if character.isprintable() else " " for character in text).strip()
