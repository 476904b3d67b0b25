"""The interface between the training loop (`pipeline.train.loop.fit_loop.FitLoop.run`) and the replicas of a stage.

    initial_sync ── begin_segment ── (train) ── final_sync ── (validate, checkpoint) ── next_segment ── ... ── close
                         ▲                                                                  │
                         └───────────── also after a fenced pipeline has rejoined ──────────┘

`static.py` implements it for jobs that need all their ranks, `elastic.py` for jobs whose pipelines may come and go.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from pipeline.loading.batch_assignment import BatchAssignment
from pipeline.replicas.hand_back import HandBackTerms, Untrained
from pipeline.report.training_log import TrainingLog
from pipeline.stage.protocols import HandBack, Reducer, WeightMixer
from pipeline.stage.weight_average import WeightAverage


class ReplicaState(Protocol):
    """Read and replace a stage's state between two steps, for averaging and for replicas that join."""

    def of_section(self, number: int) -> ReplicaState:
        """Return the state of one of the stage's sections. It is read and written alone, but loaded only as a whole."""

    def read(self) -> Tensor:
        """Return a flat copy of the weights and running statistics, (n,)."""

    def read_into(self, x: Tensor) -> None:
        """Copy what `read` returns into `x`, (n,)."""

    def distance(self, x: Tensor) -> float:
        """Return the L2 distance between `x` and what `read` returns."""

    def write(self, x: Tensor) -> None:
        """Replace the weights and running statistics with `x`, (n,)."""

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return a consistent copy of the whole state, as tensors and JSON values; safe to call from any thread."""

    def frozen(self) -> dict[str, Tensor]:
        """Return the tensors of `state_dict` that training does not change, without copying them."""

    def statistics(self) -> Collection[str]:
        """Return the names that the running statistics of norm layers have in `state_dict`."""

    def load_state_dict(self, tensors: dict[str, Tensor], values: dict[str, Any]) -> dict[str, Tensor]:
        """Load another replica's `state_dict` bit for bit, and return this replica's tensors afterwards."""

    def load_replica_checkpoint(self) -> bool:
        """Load this replica's own state from the resumed checkpoint; return whether there was any."""

    def weights_replaced(self, microbatch: int) -> None:
        """Propagate replaced weights to their tied copies before `microbatch`; called by all stages of a pipeline."""


class Participants(NamedTuple):
    """The pipelines that are live, and the members of the group with which this pipeline last synchronised."""

    live: tuple[int, ...]
    last_group: tuple[int, ...]


class Replicas(Protocol):
    """One stage's view of the same stage in the other pipelines of a job.

    Attributes:
        segment: the index of the current or next segment, from 0.
        owes_batches: whether `final_sync` has found batches that a lost pipeline has left untrained. The sync point
            then has to wait, and `begin_segment` reopens the segment for them.
        writer_pipeline: the pipeline that writes the shared checkpoints.
        per_replica_kinds: prefixes of the tensor kinds (`stateful.kind_of`) that each replica saves.
        lost: the pipelines that were lost, in order.
        reducer, mixer: combine gradients and weights during a segment; the executor calls them.
    """

    segment: int
    owes_batches: bool
    writer_pipeline: int

    @property
    def per_replica_kinds(self) -> tuple[str, ...]: ...
    @property
    def lost(self) -> Sequence[int]: ...
    @property
    def reducer(self) -> Reducer: ...
    @property
    def mixer(self) -> WeightMixer: ...

    def attach_weight_average(self, average: WeightAverage) -> None:
        """Have `final_sync` make the stage's moving average equal on all replicas too."""

    def attach_log(self, log: TrainingLog) -> None:
        """Take a last stage's log, which a pipeline that joins the job continues."""

    def initial_sync(self, state: ReplicaState) -> None:
        """Give all replicas the same weights; called by all."""

    def rejoin_if_fenced(self) -> AbstractContextManager[None]:
        """Catch `Fenced` in the body and rejoin the job; `segment` then says where to continue."""

    def begin_segment(self) -> BatchAssignment:
        """Begin the current segment, and return this pipeline's batches in it."""

    def make_hand_back(self, assignment: BatchAssignment, terms: HandBackTerms) -> HandBack | None:
        """Return what decides which work of this segment a stop leaves undone; None if all of it must be done."""

    def after_update(self, assignment: BatchAssignment, microbatch: int) -> None:
        """Record the optimiser step that ended with `microbatch`."""

    def share_buffers(self) -> None:
        """Give replicas that average all their gradients the first replica's buffers; `after_update` includes this."""

    def final_sync(self) -> None:
        """Give all replicas the same weights, buffers and extra state at the end of a segment."""

    def untrained(self) -> Untrained | None:
        """After `final_sync`, return the batches that were handed back; None if there are none."""

    def next_segment(self) -> None:
        """Leave the sync point, and advance `segment`."""

    def close(self) -> None:
        """Leave the job after the last segment."""

    def local_weights(self) -> AbstractContextManager[None]:
        """At a sync point, swap in the weights with which this replica will continue, in place of the mean."""

    def size_and_index(self) -> tuple[int, int]:
        """Return the number of pipelines at this sync point, and this pipeline's index among them.

        Raises:
            Fenced: this pipeline is not among them.
        """

    def run_on_writer(self, write: Callable[[], None], *, last: bool) -> None:
        """Call `write` on all stages of the writer pipeline; called by all pipelines.

        Args:
            last: there is no later chance to write, so another pipeline takes over if the writer is lost.
        """

    def check_may_write(self) -> None:
        """Raise `Fenced` if this pipeline may no longer publish a checkpoint; called by all its stages."""

    def sync_stats(self) -> dict[str, float]:
        """Return cumulative statistics of the synchronisation; {} for static replicas."""

    def participants(self) -> Participants:
        """Return the participants as far as this rank knows them; safe to call from any thread."""
