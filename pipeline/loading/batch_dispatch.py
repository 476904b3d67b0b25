"""Dynamic batch dispatch: a pipeline requests global batch indices from the coordinator until none is left.

    coordinator   7 ... 9 ... 12 ... none            hands out the epoch's batches on demand
    stage 0       k=3   k=4   k=5    end at k=6      requests them a little ahead
    stage 1, 2    7     9     12     end             receive them from stage 0, so all end at the same k

Near a segment's end, all pipelines would wait for the batches that a straggler holds. If rounds run in the
background, stage 0 then requests no batch ahead, and under PipeDream announces none ahead either. A pipeline of two
stages thus holds three batches, and not five.

Loader processes read further ahead, by a forecast, so a checkpoint does not wait for the batches that they have read.

A pipeline that rejoins after being declared lost has a new generation, and ignores messages of earlier generations.
Before it rejoins, stage 0 sends the end marker, because other stages may not know of the loss yet.

k counts this pipeline's batches over the whole run; micro-batches are numbered k * M + part.
"""

from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from math import ceil, inf

import torch

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.coordination.rpc.messages import BatchList
from pipeline.errors import CoordinatorLost, Fenced, TooFewReplicas
from pipeline.loading.sampler import TrainSampler
from pipeline.transport.protocol import Transport

END = -1
ABANDONED = -2
UNNUMBERED = 0  # the micro-batch tag of all messages, since an earlier generation's may be about any batch
REMEMBERED = 256  # how many recent indices are kept, besides two updates' worth
FORECAST_EVERY = 4  # batches between two requests for a forecast


class BatchDispatcher:
    """One stage's view of the dispatched batch indices. They may be queried in any order, and all stages agree.

    Args:
        stays_ahead: see `Schedule.stays_ahead`; if true, no stage waits for an index that is not announced ahead.
    """

    def __init__(
        self,
        ask: ClientApi,
        transport: Transport,
        *,
        stage: int,
        stages: int,
        accumulate: int = 1,
        stays_ahead: bool = False,
    ) -> None:
        self._client = ask
        self._transport = transport
        self._stage = stage
        self._stages = stages
        self._accumulate = accumulate
        self._stays_ahead = stays_ahead
        self._late_from = inf
        self._takes_late = False  # whether stage 0 has reached the global index `_late_from`
        self._first = 0  # the first k of the segment
        self._segment = 0
        self.generation = 0  # the generation with which this pipeline takes part; the same on all stages
        self._known: dict[int, int] = {}
        self._next = 0  # the first k whose index is unknown
        self._requests: dict[int, Future[int | None]] = {}
        self.end: int | None = 0  # the first k beyond this segment, once it is known
        self.abandoned = False  # whether the segment ended because the coordinator is gone
        self.is_stopped = False  # whether stage 0 takes no more batches, although the segment may have some
        self._forecast: dict[int, int] = {}
        self._forecast_from = 0  # the k of the last request for a forecast
        self._forecast_reply: Future[BatchList] | None = None

    def begin(self, segment: int, k: int, *, late_from: float = inf) -> None:
        """Start a segment whose first batch is this pipeline's batch `k`.

        Args:
            late_from: the global index from which batches are taken as late as possible.
        """
        self._late_from = late_from
        self._takes_late = False
        self._segment = segment
        self._next = k
        self.end = None
        self._requests.clear()
        self._first = k
        self.is_stopped = False
        self._forecast = {}
        self._forecast_reply = None

    def part(self, k: int) -> None:
        """End this generation at batch `k`, releasing the stages that wait for its index."""
        if self._stage == 0:
            self._announce(k, END)

    def batch_index(self, k: int) -> int | None:
        """Return the global index of batch `k`, or None at the end of the segment; blocks until it is known."""
        for number in range(self._next, self._horizon(k)):  # even if k is known, so that other stages hear in time
            self._fetch(number)
        return self._known.get(k)

    def peek(self, k: int) -> int | None:
        """Like `batch_index`, but take no later batches: batch `k` is read now, and may start much later."""
        for number in range(self._next, k + 1):
            self._fetch(number)
        return self._known.get(k)

    def updated(self) -> None:
        """Record an update on stage 0. A postponed request is sent now, so that a forward hides its latency."""
        if self._takes_late and self._stays_ahead and self.end is None and not self.is_stopped:
            self._ask(self._next)

    def _horizon(self, k: int) -> int:
        """Return the first batch that need not be known before batch `k` starts.

        Stage 0 announces a batch before it starts the previous one, and the last stage needs all batches of an update.
        """
        if self._stage:
            return k + 1
        announces_ahead = self._stages > 1 and not (self._takes_late and self._stays_ahead)
        announced = k + 1 if announces_ahead else k
        return announced + self._accumulate - (announced - self._first) % self._accumulate

    def forecast(self, k: int, count: int) -> list[int]:
        """On stage 0, return the global index of batch `k` and the likely indices after it, at most `count` in all."""
        batch_index = self.batch_index(k)
        if batch_index is None:
            return []
        if self._stages > 1:  # loaders must not read the next batch by a forecast that a faster pipeline has outdated
            self._fetch(k + 1)
        if self.end is None:
            self._update_forecast(k, count, is_wrong=self._forecast.get(k) != batch_index)
        batch_indices = []
        for number in range(k, k + count):
            source = self._known if number < self._next else self._forecast
            if number == self.end or number not in source:
                break
            batch_indices.append(source[number])
        return batch_indices

    def _update_forecast(self, k: int, count: int, *, is_wrong: bool) -> None:
        """Renew the forecast regularly, and wait for the reply only if the old forecast has proved wrong."""
        is_due = self._forecast_reply is None and k >= self._forecast_from + FORECAST_EVERY
        if is_wrong or is_due:
            self._forecast_from = k
            self._forecast_reply = self._client.forecast(self._segment, k, count + FORECAST_EVERY)
        reply = self._forecast_reply
        if reply is not None and (is_wrong or reply.done()):
            self._forecast_reply = None
            with suppress(CoordinatorLost, TooFewReplicas):  # the next request for a batch gets these errors too
                self._forecast = dict(enumerate(reply.result().batch_indices, self._forecast_from))

    def _fetch(self, k: int) -> None:
        if self.end is not None or k in self._known:
            return
        batch_index = self._request(k) if self._stage == 0 else self._receive(k)
        if batch_index < 0:
            self.end = k
            self.abandoned = batch_index == ABANDONED
        else:
            self._known[k] = batch_index
            self._known.pop(k - REMEMBERED - 2 * self._accumulate, None)
        self._next = k + 1

    def _request(self, k: int) -> int:
        if self.is_stopped:
            self._announce(k, END)
            return END
        self._ask(k)
        reply = self._requests.pop(k)
        try:
            dispatched = reply.result()
            batch_index = END if dispatched is None else dispatched
        except Fenced:  # drain the pipeline; the fence is handled at the end of the segment
            batch_index = END
        except CoordinatorLost, TooFewReplicas:
            batch_index = ABANDONED
        # A single stage holds only one batch more than it trains, and has nothing else to hide the latency.
        if batch_index >= self._late_from and self._stages > 1:
            self._takes_late = True
        if batch_index >= 0 and not self._takes_late:
            self._ask(k + 1)
        self._announce(k, batch_index)
        return batch_index

    def _ask(self, k: int) -> None:
        if k not in self._requests:
            self._requests[k] = self._client.batch_index(self._segment, k)

    def _announce(self, k: int, batch_index: int) -> None:
        if self._stages > 1:
            message = (torch.tensor([k, batch_index, self.generation]),)
            for stage in range(1, self._stages):
                self._transport.send(stage, "C", UNNUMBERED, message)

    def _receive(self, k: int) -> int:
        while True:
            (message,) = self._transport.recv(0, "C", UNNUMBERED)
            number, batch_index, generation = message.tolist()
            if generation >= self.generation and number >= k:
                return int(batch_index)


@dataclass(frozen=True)
class DispatchedSampler:
    """Samples this pipeline's micro-batches by dispatched index; `plan` is the global order."""

    plan: TrainSampler
    book: BatchDispatcher

    @property
    def count(self) -> None:
        """None: the number of micro-batches is not known in advance."""
        return None

    def keys(self, microbatch: int) -> list[tuple[int, int]]:
        k, part = divmod(microbatch, self.plan.microbatches)
        batch_index = self.book.peek(k)
        return [] if batch_index is None else self.plan.keys(batch_index * self.plan.microbatches + part)

    def upcoming(self, microbatch: int, most: int) -> tuple[TrainSampler, list[int]]:
        """As in `Forecasting`; the returned numbers refer to the global order."""
        parts = self.plan.microbatches
        k, first_part = divmod(microbatch, parts)
        batch_indices = self.book.forecast(k, ceil((first_part + most) / parts))
        numbers = [batch_index * parts + part for batch_index in batch_indices for part in range(parts)]
        return self.plan, numbers[first_part : first_part + most]

    def length(self, k: int) -> int:
        """Return the number of samples in batch `k`."""
        batch_index = self.book.batch_index(k)
        assert batch_index is not None
        return self.plan.batch_length(batch_index)
