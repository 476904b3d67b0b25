"""The coordinator's requests as methods that return futures.

`Client` implements the transport over a socket, the simulator's `VirtualClient` on a virtual clock.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.errors import Welcome
from pipeline.coordination.rpc.messages import (
    AwaitClock,
    BatchList,
    BeginSegment,
    CutSegment,
    Diverged,
    FindStateSource,
    ForecastBatches,
    GatherValue,
    HoldSections,
    JoinFinal,
    JoinGroup,
    Leave,
    ListOwedBatches,
    NextBatch,
    OutOfTime,
    PauseSegment,
    ProposeFirst,
    ReadProgress,
    ReopenSegment,
    SegmentProgress,
    SegmentRange,
    SendToLogger,
    ServerFilled,
    StateCopied,
    Suspect,
    SuspectServer,
    WavePushed,
)
from pipeline.coordination.rpc.session import CurrentRound, Session
from pipeline.core.peers import Group


class ClientApi(ABC):
    """One worker's requests, and its view of the job's membership.

    Attributes:
        on_failure: called once, on any thread, when `failure` is set. It must not block.
    """

    _session: Session
    on_failure: Callable[[], object] | None = None

    def _announce_failure(self) -> None:
        on_failure = self.on_failure
        if on_failure is not None and self.has_ended:
            self.on_failure = None
            on_failure()

    @property
    def done_before(self) -> int:
        """The global batch index before which all batches are finished, as far as this worker knows."""
        return self._session.done_before

    @property
    def generation(self) -> int:
        """How often this pipeline has been declared lost, as far as this worker knows."""
        return self._session.generation

    @property
    def fenced(self) -> bool:
        """Whether this pipeline has been declared lost and has not rejoined."""
        return self._session.fenced

    @property
    def live(self) -> tuple[int, ...]:
        """The live pipelines."""
        return self._session.live

    @property
    def peers(self) -> Mapping[int, str]:
        """The peer-to-peer addresses of this stage's live replicas, by pipeline."""
        return self._session.peers

    @property
    def generations(self) -> Mapping[int, int]:
        """The generation of each pipeline."""
        return self._session.generations

    @property
    def lost_servers(self) -> frozenset[int]:
        """The parameter servers that were declared lost."""
        return self._session.lost_servers

    @property
    def has_ended(self) -> bool:
        """Whether the coordinator is lost for good, or has stopped the job."""
        return self._session.failure is not None

    @property
    def returned_servers(self) -> Mapping[int, str]:
        """The addresses of the parameter servers that came back after a loss, by number."""
        return self._session.returned_servers

    @property
    def failure(self) -> Exception | None:
        """The error with which every further request fails, if any."""
        failure = self._session.failure
        return None if failure is None else failure()

    def report_rounds(self, current_round: CurrentRound) -> None:
        """Have heartbeats report `Communicator.current_round`, so that the coordinator knows who waits for whom."""
        self._session.current_round = current_round

    @abstractmethod
    def ask(self, request: Message) -> Future[Any]:
        """Send a request of `messages.REQUESTS`, and return the future of its reply.

        Raises:
            ValueError: the request is too long.
        """

    @abstractmethod
    def done(self, k: int) -> None:
        """Report, with the next request, that this pipeline has finished its batches up to `k`. Stage 0 calls it."""

    @abstractmethod
    def received_values(self) -> list[Any]:
        """Return the values forwarded to this worker by `send_to_logger` since the last call."""

    def hold_sections(self, workers: tuple[tuple[int, ...], ...], endpoints: tuple[str, ...]) -> Future[object]:
        """Declare the job's sections, as in `HoldSections`, and update `peers` with the endpoints declared so far."""
        return self.ask(HoldSections(workers, endpoints))

    def begin(self, segment: int, first: int, stop: int, *, in_background: bool = False) -> None:
        """Start a segment, as in `BeginSegment`. Every worker calls it; the first call counts."""
        self.ask(BeginSegment(segment, first, stop, in_background))

    def reopen(self, segment: int, reopenings: int) -> None:
        """Have the segment's untrained batches handed out again. Every worker calls it; the first call counts."""
        self.ask(ReopenSegment(segment, reopenings))

    def pause(self) -> None:
        """Have replicas in lockstep drain soon, since an exchange has broken."""
        self.ask(PauseSegment())

    def progress(self) -> Future[SegmentProgress]:
        """Request the segment's progress; a first stage calls it once it has its final group."""
        return self.ask(ReadProgress())

    def out_of_time(self, *, whole_job: bool) -> None:
        """Report that a signal leaves no time to average. The job stops, unless enough other pipelines stay."""
        self.ask(OutOfTime(whole_job))

    def batch_index(self, segment: int, k: int) -> Future[int | None]:
        """Request the global index of this pipeline's k-th batch, or None if its share of the segment ends at k."""
        return self.ask(NextBatch(segment, k))

    def forecast(self, segment: int, k: int, batches: int) -> Future[BatchList]:
        """Request the likely global indices of this pipeline's next `batches`, from its k-th on."""
        return self.ask(ForecastBatches(segment, k, batches))

    def owed_batches(self) -> Future[BatchList]:
        """Request the batches of the current segment that no pipeline has finished."""
        return self.ask(ListOwedBatches())

    def cut(self, segment: int, stride: int = 0) -> Future[SegmentRange]:
        """End a segment early, at a multiple of `stride` batches from its start; with 0, only ask for its range."""
        return self.ask(CutSegment(segment, stride))

    def leave(self) -> Future[None]:
        """Take this pipeline out of the job, which continues as if it were lost."""
        return self.ask(Leave())

    def diverged(self) -> Future[None]:
        """Report values that are not finite. Fails with `Fenced` if this pipeline is to copy a healthy one."""
        return self.ask(Diverged())

    def ready(self, step: int, scope: str = "", section: int | None = None, *, parts: int = 0) -> Future[Group]:
        """Request a group to average with. A pipeline that is not live gets a group of one."""
        return self.ask(JoinGroup(step, scope, section, parts))

    def final(self, segment: int, attempt: int = 0, section: int | None = None) -> Future[Group]:
        """Request the group of all live replicas, formed once all have drained. After a loss, increment `attempt`."""
        return self.ask(JoinFinal(segment, attempt, section))

    def pushed(self, wave: int, section: int | None = None) -> Future[int]:
        """Report that the servers hold this wave of the worker's updates; the future gives the wave clock."""
        return self.ask(WavePushed(wave, section))

    def clock(self, at_least: int = 0) -> Future[int]:
        """Request the wave clock, as soon as it has reached `at_least`."""
        return self.ask(AwaitClock(at_least))

    def gather(self, key: str, value: Any, scope: str, fold: str) -> Future[Any]:
        """Reduce one value from each live worker of a scope to a result that all of them receive.

        Args:
            scope: "stage" (its replicas; in unequal pipelines, counted from the last), "pipeline" or "all".
            fold: "nothing" (a barrier), "record" (see `pipeline.core.agreement`) or "given" (the value that is not
                None). With "rows to first" and "rows to speaker", the first rank, or the last rank of the first
                pipeline, receives all values by rank, and the others None.
        """
        return self.ask(GatherValue(key, value, scope, fold))  # type: ignore[arg-type]

    def first(self, key: str, value: Any, segment: int = -1) -> Future[Any]:
        """Agree on the first value proposed under `key`. It is kept until its segment ends; -1 keeps it for ever."""
        return self.ask(ProposeFirst(key, value, segment))

    def send_to_logger(self, value: Any) -> None:
        """Forward a JSON value to the logging rank (this stage of the first live pipeline), without waiting."""
        self.ask(SendToLogger(value))

    def state_source(self) -> Future[tuple[int, str]]:
        """Request (pipeline, address) of a live replica to copy state from. A repeated call prefers another one."""
        return self.ask(FindStateSource(not_from=self._session.state_source))

    def refreshed(self) -> Future[Welcome]:
        """Report that this worker has copied state. The reply comes when its whole pipeline is live again."""
        return self.ask(StateCopied())

    def suspect(self, pipeline: int) -> None:
        """Report a broken connection to `pipeline`, which the coordinator then declares lost."""
        self.ask(Suspect(pipeline))

    def suspect_server(self, number: int, why: str) -> None:
        """Report an unresponsive server. It is declared lost if all its shards have other copies."""
        self.ask(SuspectServer(number, why))

    def server_filled(self, number: int, address: str, section: int | None = None) -> None:
        """Report that this stage's shards have been restored on a server that was lost."""
        self.ask(ServerFilled(number, address, section))
