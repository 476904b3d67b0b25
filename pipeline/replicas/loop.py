"""The one loop of every job, whoever may come and go in it, in processes, threads and on a virtual clock.

    meet ── work ── execute ── agree ── stop ── work ── ...        from stop to stop of the calendar
              ▲                  └─ a pipeline that was declared lost comes back somewhere here

What differs is who the replicas are: `fixed.py`, `elastic.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from pipeline.data.batch_assignment import BatchAssignment
from pipeline.stage.executor import Reducer, WeightMixer


class ReplicaState(Protocol):
    """What a worker has that its replicas may ask for, or replace between two programs."""

    def read(self) -> Tensor:
        """A copy of its weights and running statistics, (n,)."""

    def write(self, x: Tensor) -> None:
        """Replaces them."""

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """A copy of all its state, between two updates and between two forwards: tensors and JSON values."""

    def load_state_dict(self, tensors: dict[str, Tensor], values: dict[str, Any]) -> dict[str, Tensor]:
        """Becomes whoever gave this, bit for bit; its own tensors after that."""

    def load_replica_checkpoint(self) -> bool:
        """Takes up again what a checkpoint has of this replica alone; whether there was any."""

    def weights_replaced(self, microbatch: int) -> None:
        """Its weights are others now; the next micro-batch is this one. Called by all stages of a pipeline."""


class Participants(NamedTuple):
    """The pipelines that train now, and those that shared last what they had learnt, this one among them."""

    live: tuple[int, ...]
    together: tuple[int, ...]


class Replicas(Protocol):
    """The other pipelines of a job, as one stage of one of them deals with them.

    Attributes:
        segment: the next one, from 0. reducer, mixer: for the executor.
        writer_pipeline: the pipeline that writes for all. lost: pipelines, in the order of their losses.
        own: how the kinds of tensors begin that each has for itself (`pipeline.train.stateful.kind_of`).
    """

    segment: int
    writer_pipeline: int

    @property
    def own(self) -> tuple[str, ...]: ...
    @property
    def lost(self) -> Sequence[int]: ...
    @property
    def reducer(self) -> Reducer: ...
    @property
    def mixer(self) -> WeightMixer: ...

    def initial_sync(self, held: ReplicaState) -> None:
        """All begin with the same weights; called by all."""

    def rejoin_if_fenced(self) -> AbstractContextManager[None]:
        """What is done inside ends early when this pipeline is declared lost; then it has joined again."""

    def work(self) -> BatchAssignment:
        """What this pipeline does in the segment."""

    def updated(self, work: BatchAssignment, microbatch: int) -> None:
        """An update was made, which ends with this micro-batch."""

    def final_sync(self) -> None:
        """At the end of the segment all have the same weights, or know their mean."""

    def next_segment(self) -> None:
        """The next segment begins."""

    def end(self) -> None:
        """There is none, or not for this pipeline."""

    def local_weights(self) -> AbstractContextManager[None]:
        """Inside, at a stop, this replica is what it will go on as, and not the mean."""

    def shares(self) -> tuple[int, int]:
        """How many pipelines take part in what is done at the stop, and which of them this one is, from 0.

        Raises:
            Fenced: it is none of them.
        """

    def run_on_writer(self, write: Callable[[], None], *, last: bool) -> None:
        """`write` on all stages of the pipeline that writes; called by all pipelines.

        `last`: there will be no other chance, so another one writes should that one be lost.
        """

    def may_write(self) -> None:
        """Raises `Fenced` where this pipeline may not write for the others any more; all its stages call this."""

    def emergency_checkpoint_step(self) -> int | None:
        """When the others cannot be reached any more: the batch of the calendar that the run has come to, if this
        pipeline is the one to save it."""

    def mixing(self) -> dict[str, float]:
        """What mixing did and cost so far; {} where replicas do not mix."""

    def participants(self) -> Participants:
        """As far as is known here at this moment; for any thread."""


class Trainee(Protocol):
    """Who does the work."""

    def execute(self, work: BatchAssignment) -> None:
        """Carries it out; returns when the pipe is empty."""

    def stop(self, segment: int) -> None:
        """Does what is due at the end of a segment."""


def go_through(replicas: Replicas, trainee: Trainee, held: ReplicaState, *, segments: int) -> None:
    """From the start, or wherever the replicas stand, to the end of the last segment."""
    with replicas.rejoin_if_fenced():
        replicas.initial_sync(held)
    while replicas.segment < segments:
        with replicas.rejoin_if_fenced():
            trainee.execute(replicas.work())
            replicas.final_sync()
            trainee.stop(replicas.segment)
            replicas.next_segment()
