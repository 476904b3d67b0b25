"""Exception types that callers tell apart: user errors, lost peers, and the faults that replicas recover from."""

import re
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import override

# Limits for error messages, in characters.
MAX_WORD_LENGTH = 300
MAX_LINE_LENGTH = 1200


def shorten(text: str, limit: int = 60) -> str:
    """Return `text` with its middle replaced by "..." if it is longer than `limit`.

    >>> shorten("abcdefghijklmnopqrstuvwxyz", 12)
    'abcdef...xyz'
    """
    if len(text) <= limit:
        return text
    tail = (limit - 3) // 3
    return f"{text[: limit - 3 - tail]}...{text[len(text) - tail :]}"


def shorten_message(message: str) -> str:
    """Shorten the overlong words and lines of an error message that quotes a huge value."""
    lines = (
        re.sub(rf"(?<!\S)\S{{{MAX_WORD_LENGTH},}}", lambda word: shorten(word[0]), line) for line in message.split("\n")
    )
    return "\n".join(shorten(line, MAX_LINE_LENGTH) for line in lines)


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, without an `OSError`'s number and path; else the error's type."""
    message = str(getattr(error, "strerror", None) or error).strip()
    return message.splitlines()[0] if message else type(error).__name__


def one_line(error: BaseException) -> str:
    """Return the whole message of an error on one line."""
    return " ".join(str(error).split())


def type_and_message(error: BaseException) -> str:
    """Return an error's type and the start of its message, on one line."""
    return f"{type(error).__name__}: {one_line(error):.300}"


class UserError(ValueError):
    """Invalid input from the user: printed as one line (given, expected, remedy), with exit status 2.

    >>> error = UserError("--nesterov with --optimizer adamw", remedy="leave it out", options=["nesterov", "optimizer"])
    >>> str(error), error.options
    ('--nesterov with --optimizer adamw; leave it out', ('nesterov', 'optimizer'))

    Without `remedy`, the message is the problem and the remedy, joined by its first "; ":

    >>> error = UserError("--epochs 0: expected 1 or more; give --epochs 1")
    >>> error.problem, error.remedy
    ('--epochs 0: expected 1 or more', 'give --epochs 1')

    Attributes:
        options: the fields of the settings that are at fault, where a caller needs to know them.
    """

    options: tuple[str, ...] = ()

    def __init__(self, *args: object, remedy: str | None = None, options: Iterable[str] = ()) -> None:
        if remedy is not None:
            (problem,) = args
            self.problem = shorten_message(str(problem))
            self.remedy = remedy
            args = (f"{problem}; {remedy}" if remedy else problem,)
        super().__init__(*args)
        if options:
            self.options = tuple(options)

    @cached_property
    def problem(self) -> str:
        """What is wrong, without the remedy."""
        return str(self).partition("; ")[0]

    @cached_property
    def remedy(self) -> str:
        """What the user can do about the problem; "" if the message does not say."""
        return str(self).partition("; ")[2]

    @override
    def __str__(self) -> str:
        return shorten_message(super().__str__())


class TrainingDiverged(UserError):
    """The loss is no longer finite. A restart would not fix that, so the launcher does not restart the job."""


class DamagedSample(UserError):
    """A sample's bytes were read, but cannot be decoded."""

    def __init__(self, place: str, reason: str, remedy: str) -> None:
        super().__init__(place, reason, remedy)
        self.place = place
        self.problem = f"{place}: {reason}"
        self.remedy = f"{remedy} or delete it"

    @override
    def __str__(self) -> str:
        return shorten_message(f"{self.problem}; {self.remedy}")


def problem_of(error: BaseException) -> str:
    """Return the message of any error, without the remedy if it is a `UserError`."""
    return error.problem if isinstance(error, UserError) else str(error)


def attempt[T](act: Callable[[], T]) -> T | UserError:
    """Return the result of `act`, or the `UserError` that it raises.

    A rank that decides for all can then broadcast the error instead of leaving the others waiting.
    """
    try:
        return act()
    except UserError as error:
        return error


class SampleReadError(OSError):
    """Reading a sample keeps failing or hangs. Unlike a `UserError`, this is a fault that --max-restarts covers."""


class PeerLost(RuntimeError):
    """A peer timed out or its connection broke; this process fails only because another one did."""


class PeerOverdue(PeerLost):
    """A peer did not answer before the deadline; the status of the other workers may explain why."""


class PeerTimeout(PeerOverdue, TimeoutError):
    """This process waited for longer than --timeout; the message names the peers that it waited for."""


class CoordinatorLost(PeerLost):
    """The coordinator is gone, so no more groups can be formed and no more batches assigned."""


class UntrustedMessage(RuntimeError):
    """Data from the network cannot have come from a process of this job; it is rejected, and nothing in it runs."""


class Fenced(RuntimeError):
    """This pipeline was declared lost after missing heartbeats; it must copy a live replica's state and rejoin."""


class GroupBroken(RuntimeError):
    """A member was lost while its group was averaging; the other members keep their own weights."""

    def __init__(self, pipeline: int) -> None:
        super().__init__(f"pipeline {pipeline} was lost while its group was averaging")
        self.pipeline = pipeline


class TooFewReplicas(RuntimeError):
    """Fewer pipelines are alive than --min-replicas requires."""


class Preempted(SystemExit):
    """The job has saved after the signal `number`, and this process exits with status 128 + `number`.

    Attributes:
        whole_job: whether all pipelines stop; otherwise only this pipeline leaves an elastic job.
    """

    def __init__(self, number: int, *, whole_job: bool) -> None:
        super().__init__(128 + number)
        self.number = int(number)
        self.whole_job = whole_job


class DeadlockError(RuntimeError):
    """The workers' programs cannot finish; the message names the action at which each one is blocked."""
