"""Which batches a pipeline works on when nobody knows beforehand: tickets, asked for one by one, until there are none.

    coordinator   7 ... 9 ... 12 ... none            the common order of the epoch, handed out on demand
    stage 0       k=3   k=4   k=5    end at k=6      asks, some way ahead
    stage 1, 2    7     9     12     end             are told by stage 0, so that all end at the same k

A pipeline that was declared lost and has joined again lives anew: what stage 0 told in an earlier life is passed over,
and in that life it told everybody that there is no more, since a stage may not yet know of the loss.

k counts the batches of this pipeline over the whole run; micro-batches are numbered k * M + part.
"""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import dataclass

import torch

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.data.sampler import TrainSampler
from pipeline.errors import CoordinatorLost, Fenced, TooFewReplicas
from pipeline.transport.protocol import Transport

END, ABANDONED = -1, -2
UNNUMBERED = 0  # messages about tickets of an earlier life may be of any batch
REMEMBERED = 256  # tickets of batches long past are forgotten


class BatchDispatcher:
    """The tickets of one stage; `batch_index(k)` may be asked for in any order, and gives the same answer on all stages."""

    def __init__(self, ask: ClientApi, transport: Transport, *, stage: int, stages: int, accumulate: int = 1) -> None:
        self._client, self._transport = ask, transport
        self._stage, self._stages = stage, stages
        # the others are told of a batch before stage 0 begins the one before; the last stage needs those of an update
        self._ahead = 0 if stage else accumulate if stages > 1 else accumulate - 1
        self._segment = 0
        self.life = 0  # the generation with which this pipeline takes part; the same on all stages
        self._known: dict[int, int] = {}
        self._next = 0  # the first k whose ticket is not yet known
        self._asked: dict[int, Future[int | None]] = {}
        self.end: int | None = 0  # the first k that is not of this segment, once it is known
        self.abandoned = False  # whether it ended because the coordinator is gone

    def begin(self, segment: int, k: int) -> None:
        """The batches of this segment begin with number `k` of this pipeline."""
        self._segment, self._next, self.end = segment, k, None
        self._asked.clear()

    def part(self, k: int) -> None:
        """This life is over: who waits for the first stage's word on batch `k` waits no longer."""
        if self._stage == 0:
            self._tell(k, END)

    def batch_index(self, k: int) -> int | None:
        """The ticket of batch `k`; None at the end of the segment. Waits for whoever knows."""
        for number in range(self._next, k + 1 + self._ahead):  # also where k is known: the others must hear in time
            self._learn(number)
        return self._known.get(k)

    def _learn(self, k: int) -> None:
        if self.end is not None or k in self._known:
            return
        batch_index = self._ask(k) if self._stage == 0 else self._hear(k)
        if batch_index < 0:
            self.end, self.abandoned = k, batch_index == ABANDONED
        else:
            self._known[k] = batch_index
            self._known.pop(k - REMEMBERED, None)
        self._next = k + 1

    def _ask(self, k: int) -> int:
        answer = self._asked.pop(k, None) or self._client.batch_index(self._segment, k)
        try:
            given = answer.result()
            batch_index = END if given is None else given
        except Fenced:  # drain, and meet it at the end of the segment
            batch_index = END
        except (CoordinatorLost, TooFewReplicas):
            batch_index = ABANDONED
        if batch_index >= 0:
            self._asked[k + 1] = self._client.batch_index(self._segment, k + 1)
        self._tell(k, batch_index)
        return batch_index

    def _tell(self, k: int, batch_index: int) -> None:
        if self._stages > 1:
            told = (torch.tensor([k, batch_index, self.life]),)
            for stage in range(1, self._stages):
                self._transport.send(stage, "C", UNNUMBERED, told)

    def _hear(self, k: int) -> int:
        while True:
            (told,) = self._transport.recv(0, "C", UNNUMBERED)
            number, batch_index, life = told.tolist()
            if life >= self.life and number >= k:
                return int(batch_index)


@dataclass(frozen=True)
class DispatchedSampler:
    """The samples of the micro-batches of this pipeline; `plan` is the common order, as one pipeline would read it."""

    plan: TrainSampler
    book: BatchDispatcher

    @property
    def count(self) -> None:
        """Nobody knows."""
        return None

    def keys(self, microbatch: int) -> list[tuple[int, int]]:
        k, part = divmod(microbatch, self.plan.microbatches)
        batch_index = self.book.batch_index(k)
        return [] if batch_index is None else self.plan.keys(batch_index * self.plan.microbatches + part)

    def length(self, k: int) -> int:
        """Samples in batch `k`."""
        batch_index = self.book.batch_index(k)
        assert batch_index is not None
        return self.plan.batch_length(batch_index)
