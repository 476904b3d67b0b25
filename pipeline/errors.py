"""The kinds of failure that are told apart: the user's mistake, a peer that went away, and what replicas survive."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
MAX_WORD_LENGTH, MAX_LINE_LENGTH = 300, 1200  # characters, in an error message


def shorten(text: str, limit: int = 60) -> str:
    """Cut the middle out of a text that is too long for an error message.

    >>> shorten("abcdefghijklmnopqrstuvwxyz", 12)
    'abcdef...xyz'
    """
    if len(text) <= limit:
        return text
    tail = (limit - 3) // 3
    return f"{text[: limit - 3 - tail]}...{text[len(text) - tail :]}"


def shorten_message(message: str) -> str:
    """Shorten the words and lines of a message that repeats a huge value."""
    lines = (
        re.sub(rf"(?<!\S)\S{{{MAX_WORD_LENGTH},}}", lambda word: shorten(word[0]), line) for line in message.split("\n")
    )
    return "\n".join(shorten(line, MAX_LINE_LENGTH) for line in lines)


class UserError(ValueError):
    """The user's mistake: printed as one line (given, expected, remedy), exit status 2."""

    def __str__(self) -> str:
        return shorten_message(super().__str__())


def attempt(act: Callable[[], T]) -> T | UserError:
    """What `act` returns, or the UserError that it raises: one who decides for all must not leave them waiting."""
    try:
        return act()
    except UserError as error:
        return error


class PeerLost(RuntimeError):
    """A peer did not answer before the deadline, or its connection broke: this process fails because another did."""


class PeerOverdue(PeerLost):
    """A peer did not answer before the deadline: where everybody stands may tell why."""


class PeerTimeout(PeerOverdue, TimeoutError):
    """The others kept this process waiting for longer than --timeout; its words name whom it waited for."""


class CoordinatorLost(PeerLost):
    """The coordinator went away: nobody can form groups or hand out work any more."""


class UntrustedMessage(RuntimeError):
    """What came over the network cannot be from a process of this job: refused in one line, and nothing of it runs."""


class Fenced(RuntimeError):
    """This pipeline was declared lost while it was silent: it copies a live replica's state and joins again."""


class GroupBroken(RuntimeError):
    """A member of a group was lost while the group averaged: the others keep their own weights."""

    def __init__(self, pipeline: int) -> None:
        super().__init__(f"pipeline {pipeline} was lost while its group averaged")
        self.pipeline = pipeline


class TooFewReplicas(RuntimeError):
    """Fewer pipelines are left than --min-replicas asks for."""


class DeadlockError(RuntimeError):
    """Programs that cannot finish; the message names the action at which each one stands."""
