"""The program's end of the serving stages: a queue of commands for each, and handles of what they keep."""

import mmap
import os
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from threading import RLock
from typing import Any, Protocol

from pipeline.errors import PeerLost
from pipeline.models.nested import Node
from pipeline.split.interrupts import signals_postponed
from pipeline.split.link import COMMANDS, REPLIES, Link, Parcel
from pipeline.split.refusal import Refusal, lasting, raise_failure, refusal
from pipeline.torch_internals import is_in_backward

BATCH = 48  # commands in a message; they fit one frame
_ERRORS = {"lost": PeerLost, "error": RuntimeError}
_OUTSIDE_PROGRAM = (
    "a forked process or an exit handler uses a tensor that is on another stage; use it only in the main process"
)


class Settle(Protocol):
    """Completes every backward that the program has asked for; see `Driver.settle`."""

    def __call__(self, read: Any = None) -> None: ...


class Handle:
    """The number under which a stage keeps a tensor or a graph, for as long as this object lives."""

    __slots__ = ("number", "servers", "stage")

    def __init__(self, servers: Servers, stage: int, number: int) -> None:
        self.servers = servers
        self.stage = stage
        self.number = number

    def __del__(self) -> None:
        self.servers.free(self)


class Servers:
    """Commands run in the order in which they are posted. A stage reports a failure with its next answer.

    Attributes:
        parcels: the tensors of each stage's next message. Hold `link.lock` from adding one until it is posted.
    """

    def __init__(self, link: Link) -> None:
        self.link = link
        self.stages = range(link.last)
        self.settle: Settle = lambda read=None: None
        self.parcels = [link.parcel() for _ in self.stages]
        self._queues = [deque[Node]() for _ in self.stages]
        self._numbers = count()  # a stage's own numbers are negative
        self._process = os.getpid()
        self._has_ended = False
        self._turn = RLock()
        self._used_in_fork = mmap.mmap(-1, 1)  # forks share this byte

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Context in which no other thread of the program calls a model, runs a backward or uses a remote tensor."""
        is_held = self._turn.acquire(blocking=False)
        # Autograd's threads work for the thread whose turn it is. A fork may have lost that thread.
        if not is_held and not is_in_backward() and not self.is_in_fork():
            is_held = self._turn.acquire()
        try:
            yield
        finally:
            if is_held:
                self._turn.release()

    def is_in_fork(self) -> bool:
        return os.getpid() != self._process

    def check_reachable(self) -> None:
        """Refuse to work after the end, or in a fork; `check_forks` then reports the fork's refusal to the program."""
        if self.is_in_fork():
            self._used_in_fork[0] = 1
        if self._has_ended or self.is_in_fork():
            raise refusal(_OUTSIDE_PROGRAM)

    def check_forks(self) -> None:
        """Refuse if a fork has been refused, since the program may not check the fork's exit status."""
        if self._used_in_fork[0]:
            raise refusal(_OUTSIDE_PROGRAM)

    def new_handle(self, stage: int) -> Handle:
        return Handle(self, stage, next(self._numbers))

    def free(self, handle: Handle) -> None:
        self._queues[handle.stage].append(("free", handle.number))  # never sends: a garbage collection may call it

    def post(self, stage: int, *command: Any, at_once: bool = False) -> None:
        """Queue a command: the name of a method of `Server`, and its arguments."""
        self.check_reachable()
        with self.link.lock:
            queue = self._queues[stage]
            queue.append(command)
            if at_once or len(queue) >= BATCH or self.parcels[stage].blobs:
                with signals_postponed():
                    parcel = self.parcels[stage]
                    self.parcels[stage] = self.link.parcel()
                    self.link.send(stage, COMMANDS, [queue.popleft() for _ in range(len(queue))], parcel)

    def ask(self, stage: int, *command: Any) -> tuple[Node, Parcel]:
        """Run a command, and return its result."""
        raise_failure()
        self.check_reachable()
        self.check_forks()
        with signals_postponed(), self.link.lock:
            self.post(stage, "answer", *command, at_once=True)
            return self.receive(stage, REPLIES)

    def receive(self, stage: int, channel: str) -> tuple[Node, Parcel]:
        """Return a stage's message, or raise the failure that it reports."""
        message, parcel = self.link.receive(stage, channel)
        if "failure" in message:
            if message["kind"] == "refusal":
                raise lasting(Refusal(*message["failure"]))
            raise lasting(_ERRORS[message["kind"]](message["failure"]))
        return message["result"], parcel

    def end(self) -> None:
        """Let the stages end."""
        try:
            for stage in self.stages:
                self.post(stage, "end", at_once=True)
            for stage in self.stages:
                self.link.receive(stage, REPLIES)
        finally:
            self._has_ended = True
            self.link.close()
