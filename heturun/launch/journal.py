"""The journal of a job: what has happened over all its attempts, and under earlier launchers.

    2026-03-02 23:10:04+01:00 command  python3 train_resnet.py --checkpoint resnet50 --resume
    2026-03-02 23:40:31+01:00 save     resnet50/step-00000940
    2026-03-03 03:12:44+01:00 fault    pipeline 1 is lost: rank 5 (w1, stage 1, pipeline 1) was ended by signal 9 ...

The closing line and `heturun top` show its entries. `journal_file.py` says where it lies.

A new launcher learns from it that the job has trained.
"""

from __future__ import annotations

import re
import threading
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from enum import Enum
from typing import NamedTuple

from heturun.launch.journal_file import JournalFile

RECENT_ENTRIES = 20  # for `heturun top`
OUTPUT_LINES_PER_HOUR = 100  # a script may warn at every step
LINE = re.compile(r"(\S+ \S+) (\w+) +(.*)")
INTERRUPTED = re.compile(r"status \d+: ended by SIG(TERM|USR1|HUP|PIPE)")  # the job has saved, and is to go on


class Topic(Enum):
    """What an entry is about."""

    COMMAND = "command"
    START = "start"  # of an attempt
    TRAINING = "training"  # has begun
    SAVE = "save"
    RESUME = "resume"
    FAULT = "fault"
    WAIT = "wait"  # for an obstacle to pass
    RESTART = "restart"
    TAKEOVER = "takeover"  # by a new coordinator
    RELAUNCH = "relaunch"
    WARNING = "warning"
    NOTE = "note"
    END = "end"


ROUTINE = (Topic.COMMAND, Topic.START, Topic.TRAINING, Topic.SAVE, Topic.RESUME)


class Entry(NamedTuple):
    """One line of the journal.

    Attributes:
        time: in seconds since the epoch.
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
    """

    def __init__(self, command: str = "", file: JournalFile | None = None) -> None:
        self.file = file or JournalFile(None)
        self.continues = False
        self.last_save: Entry | None = None
        self.advice: list[str] = []
        self._lock = threading.RLock()
        self._recent: deque[Entry] = deque(maxlen=RECENT_ENTRIES)
        self._about_parts: list[Entry] = []  # under this launcher
        self._from_output: deque[Entry] = deque(maxlen=OUTPUT_LINES_PER_HOUR)
        self._read(self.file.earlier_lines(), _one_line(command))
        self.add(Topic.COMMAND, command)

    def _read(self, lines: Iterable[str], command: str) -> None:
        last_command = ""
        for entry in filter(None, map(Entry.from_line, lines)):
            self._remember(entry)
            if entry.topic is Topic.COMMAND:
                last_command = entry.text
            if last_command != command or (entry.topic is Topic.END and not INTERRUPTED.match(entry.text)):
                self.continues = False
            elif entry.topic is Topic.TRAINING:
                self.continues = True

    def add(self, topic: Topic, text: str, *, part: str = "", cause: str = "") -> Entry:
        """Record that something has happened now."""
        entry = Entry(time.time(), topic, _one_line(text), part, cause)
        with self._lock:
            self._remember(entry)
            self.file.append(entry.to_line())
        return entry

    def add_output(self, topic: Topic, line: str, *, where: str) -> None:
        """Record a line of a process, unless it repeats a recent one, or there have been too many."""
        with self._lock:
            last_hour = [entry for entry in self._from_output if entry.time > time.time() - 3600]
            if len(last_hour) == OUTPUT_LINES_PER_HOUR or any(entry.text == line for entry in last_hour):
                return
            entry = self.add(topic, f"[{where}] {line}")
            self._from_output.append(entry._replace(text=line))

    def _remember(self, entry: Entry) -> None:
        if entry.topic is Topic.SAVE:
            self.last_save = entry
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
        self.add(Topic.END, f"status {status}: {text}")
        self.file.close(is_eventful=was_restarted)


def _one_line(text: str) -> str:
    """Replace what could forge an entry, or control the terminal that shows the file."""
    return "".join(character if character.isprintable() else " " for character in text).strip()
