"""What a worker can ask the coordinator, as methods: each gives a future, however the question gets there.

Client            over a socket, from any thread
VirtualClient     on a virtual clock (`pipeline.simulation`)
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.errors import Welcome
from pipeline.coordination.rpc.messages import (
    AwaitClock,
    BeginSegment,
    FindStateSource,
    GatherValue,
    JoinFinal,
    JoinGroup,
    NextBatch,
    ProposeFirst,
    SendToLogger,
    ServerFilled,
    StateCopied,
    Suspect,
    SuspectServer,
    WavePushed,
)
from pipeline.coordination.rpc.session import Session
from pipeline.core.peers import Group


class ClientApi(ABC):
    """Questions of one worker, and what it knows of the others."""

    _session: Session

    @property
    def generation(self) -> int:
        """How often this pipeline has been lost, as far as is known here."""
        return self._session.generation

    @property
    def fenced(self) -> bool:
        """Whether this pipeline has been declared lost and is not live again."""
        return self._session.fenced

    @property
    def live(self) -> tuple[int, ...]:
        """The pipelines that take part."""
        return self._session.live

    @property
    def peers(self) -> Mapping[int, str]:
        """The mesh addresses of the live replicas of this stage, by pipeline."""
        return self._session.peers

    @property
    def generations(self) -> Mapping[int, int]:
        """How often each pipeline has been lost."""
        return self._session.generations

    @property
    def lost_servers(self) -> frozenset[int]:
        """The numbers of servers that were declared lost: nobody asks them any more."""
        return self._session.lost_servers

    @property
    def returned_servers(self) -> Mapping[int, str]:
        """The mesh addresses of those that counted again after a loss, by number."""
        return self._session.returned_servers

    @property
    def failure(self) -> Exception | None:
        """What everything asked from now on fails with, if it does."""
        failure = self._session.failure
        return None if failure is None else failure()

    @abstractmethod
    def ask(self, request: Message) -> Future[Any]:
        """What becomes of a question, any of `pipeline.coordination.rpc.messages.REQUESTS`.

        Raises:
            ValueError: it is too long.
        """

    @abstractmethod
    def done(self, k: int) -> None:
        """This pipeline's batches up to `k` are through; stage 0 says so. Leaves with its next question."""

    @abstractmethod
    def told(self) -> list[Any]:
        """What others have told this worker since the last call."""

    def begin(self, segment: int, first: int, stop: int) -> None:
        """The segment's tickets are [first, stop); every worker says so, the first one counts."""
        self.ask(BeginSegment(segment, first, stop))

    def batch_index(self, segment: int, k: int) -> Future[int | None]:
        """The ticket of this pipeline's k-th batch; None: its segment ends at k. Some come unasked, ahead of time."""
        return self.ask(NextBatch(segment, k))

    def ready(self, step: int, scope: str = "") -> Future[Group]:
        """Asks for a group to average with; a pipeline that is not whole stays alone."""
        return self.ask(JoinGroup(step, scope))

    def final(self, segment: int, attempt: int = 0) -> Future[Group]:
        """All live replicas of this stage, when all have drained; the next attempt after a member was lost."""
        return self.ask(JoinFinal(segment, attempt))

    def pushed(self, wave: int) -> Future[int]:
        """Servers have this wave of this worker's updates; the clock of waves as it is then."""
        return self.ask(WavePushed(wave))

    def clock(self, at_least: int = 0) -> Future[int]:
        """The clock of waves, when it says at least so much."""
        return self.ask(AwaitClock(at_least))

    def gather(self, key: str, value: Any, scope: str, fold: str) -> Future[Any]:
        """What the values of all live members of the scope come to; the same for all of them.

        Args:
            fold: "nothing" (all have come), "all", "any", "alike" (whether all gave the same, and none None), "sum" (of
                numbers by name), "given" (the only value that is not None). With "rows to first" or "rows to speaker"
                one of them gets the values by worker rank, the others None: the first rank, or the last stage of the
                first pipeline.
            scope: "stage" (its replicas), "pipeline" (its stages), "all", or "last" (the last stage's replicas; others
                may listen, their value does not count).
        """
        return self.ask(GatherValue(key, value, scope, fold))  # type: ignore[arg-type]

    def first(self, key: str, value: Any, segment: int = -1) -> Future[Any]:
        """The value of whoever was the first to give one; forgotten when the segment is over (-1, the start, never)."""
        return self.ask(ProposeFirst(key, value, segment))

    def tell(self, value: Any) -> None:
        """Sends a JSON-able value to whoever speaks: the last stage of the first live pipeline. Nobody waits for it."""
        self.ask(SendToLogger(value))

    def state_source(self) -> Future[tuple[int, str]]:
        """A live replica of this stage to copy from, and its mesh address; called again, another one if there is."""
        return self.ask(FindStateSource(not_from=self._session.state_source))

    def refreshed(self) -> Future[Welcome]:
        """This worker has copied; answered when its whole pipeline has and is live again."""
        return self.ask(StateCopied())

    def suspect(self, pipeline: int) -> None:
        """Its connection broke: it is to be declared lost."""
        self.ask(Suspect(pipeline))

    def suspect_server(self, number: int, why: str) -> None:
        """It does not answer here: it is to be declared lost, if others have copies of all that it keeps."""
        self.ask(SuspectServer(number, why))

    def server_filled(self, number: int, address: str) -> None:
        """It was lost, is there again, and has been given what others keep of this stage."""
        self.ask(ServerFilled(number, address))
