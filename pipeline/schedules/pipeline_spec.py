"""The description of a pipeline from which its programs are generated: stages, workers, batching and synchronisation.

A worker usually holds one stage. With W workers and V stages each, worker w holds stages w, w + W, w + 2W, ...
(Narayanan et al., 2021, section 2.2), so that a micro-batch passes through all workers V times:

    3 workers          0 ─► 1 ─► 2 ─╮     first lap       worker 0: stages 0, 3
    2 stages each    ╭──────────────╯                     worker 1: stages 1, 4
                     ╰─► 3 ─► 4 ─► 5      second lap      worker 2: stages 2, 5

In the V placement (Qi et al., 2024) the second pass runs backwards, so worker 0 holds the first and the last stage:

    3 workers          0 ─► 1 ─► 2 ─╮                     worker 0: stages 0, 5
    2 stages each      5 ◄─ 4 ◄─ 3 ◄╯                     worker 2: stages 2, 3
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from pipeline.core.actions import Action

TieLink = tuple[int, int]  # two workers: the owner of tied parameters, and a worker with copies of them


class Partner(NamedTuple):
    """The other end of a message: a worker, and the channel that the message travels on."""

    worker: int
    channel: str


def worker_of(stage: int, workers: int, *, v_shaped: bool = False) -> int:
    """Return the worker that holds a stage.

    >>> [worker_of(stage, 3) for stage in range(6)]
    [0, 1, 2, 0, 1, 2]
    >>> [worker_of(stage, 3, v_shaped=True) for stage in range(6)]
    [0, 1, 2, 2, 1, 0]
    """
    return min(stage, 2 * workers - 1 - stage) if v_shaped else stage % workers


@dataclass(frozen=True, kw_only=True)
class PipelineSpec:
    """Everything that a program depends on, besides the schedule.

    Attributes:
        stages: stages of the whole model.
        v_shaped: whether each worker's two stages are placed in a V.
        microbatches: micro-batches per batch; 1 for PipeDream, whose unit is the batch.
        extra_in_flight: under PipeDream, the batches in flight beyond one per worker.
        in_flight: if not 0, the batches in flight on the first worker, in place of `extra_in_flight`.
        predicts_weights: under PipeDream, whether forwards that run ahead of an update use predicted weights.
        accumulate: batches per update; the last update of an epoch of `batches_per_epoch` may have fewer.
        flushes_each_batch: whether a schedule that spans updates drains after every batch, to save memory.
        first: the batch from which accumulation is counted in a resumed epoch or a segment.
        replicas: the pipelines that reduce gradients together.
        mixing: updates between two mixings of weights; 0 for none.
        mixed: updates made before this program.
        first_come: whether groups form from the replicas that are ready at the same time.
        paced: whether a staleness gate precedes every forward.
        norm: whether the global gradient norm is computed before every update.
        lagged_norm: whether that norm takes the other workers' parts from `workers` updates before, without waiting.
        scales_loss: whether the norm also decides the loss scale, and whether to skip the update.
        ties: the links that carry tied parameters; `tie` is shorthand for a single link.
        ties_sent_before: whether the caller sends the tied weights before the program, which then sends none.
        ordered: whether all device transfers are launched in one shared order (`launch_order.py`).
        waits_for_transfers: whether no computation can start during those transfers, as with cuDNN's BatchNorm.
        by_section: whether the replicas' partitions differ, so that a reduction may depend on any of their workers.
    """

    stages: int
    stages_per_worker: int = 1
    v_shaped: bool = False
    microbatches: int = 1
    extra_in_flight: int = 0
    in_flight: int = 0
    predicts_weights: bool = False
    accumulate: int = 1
    flushes_each_batch: bool = False
    batches_per_epoch: int | None = None
    first: int = 0
    replicas: int = 1
    mixing: int = 0
    mixed: int = 0
    first_come: bool = False
    paced: bool = False
    norm: bool = False
    lagged_norm: bool = False
    scales_loss: bool = False
    tie: TieLink | None = None
    ties: tuple[TieLink, ...] = ()
    ties_sent_before: bool = False
    ordered: bool = False
    waits_for_transfers: bool = False
    by_section: bool = False

    def __post_init__(self) -> None:
        if self.stages % self.stages_per_worker:
            raise ValueError(f"{self.stages} stages are not a multiple of {self.stages_per_worker} stages per worker")
        if self.v_shaped and self.stages_per_worker != 2:
            raise ValueError(f"a V-shaped schedule needs 2 stages per worker, not {self.stages_per_worker}")

    @property
    def workers(self) -> int:
        return self.stages // self.stages_per_worker

    @property
    def depth(self) -> int:
        """The micro-batches that fill the pipeline: one per stage, and any further ones in flight."""
        if self.in_flight and self.workers > 1:
            return max(self.stages, self.in_flight)
        return self.stages + min(self.extra_in_flight, self.workers - 1)

    @property
    def batches_per_flush(self) -> int:
        """The most batches between two flushes of a schedule that spans updates. One worker has no bubble to save."""
        if self.flushes_each_batch or self.workers == 1:
            return 1
        return self.accumulate

    @property
    def defers_norm(self) -> bool:
        """Whether a lagged norm is sent one update late, so that no host waits for its GPU to finish a backward."""
        return self.norm and self.lagged_norm and self.ordered and not self.scales_loss

    @property
    def links(self) -> tuple[TieLink, ...]:
        """The tied-weight links between distinct workers; `Action.link` indexes them."""
        links = self.ties or ([] if self.tie is None else [self.tie])
        return tuple((owner, borrower) for owner, borrower in links if owner != borrower)

    @property
    def last_worker(self) -> int:
        """The worker that holds the last stage, and so has the targets and the loss."""
        return self.worker_of(self.stages - 1)

    def predicts_weights_on(self, worker: int) -> bool:
        """Return whether a worker predicts weights; the last worker never runs ahead of an update."""
        return self.predicts_weights and worker < self.workers - 1

    def reserved_transfers(self, worker: int) -> dict[int, int]:
        """Return, by neighbour, how many NCCL transfers are reserved ahead in each direction (`reservations.py`).

        Only further batches in flight let a worker get ahead of its neighbour. Tied weights would not fit.
        """
        further = self.depth - self.stages
        if not further:
            return {}
        tied = {end for link in self.links if worker in link for end in link}
        neighbours = [peer for peer in (worker - 1, worker + 1) if 0 <= peer < self.workers and peer not in tied]
        return dict.fromkeys(neighbours, further + 1)

    def worker_of(self, stage: int) -> int:
        """Return the worker that holds a stage."""
        return worker_of(stage, self.workers, v_shaped=self.v_shaped)

    def stages_of(self, worker: int) -> Mapping[int | None, int]:
        """Return a worker's stages, keyed by the `stage` field of its actions, which is None if it holds only one."""
        stages = (worker, self.stages - 1 - worker) if self.v_shaped else range(worker, self.stages, self.workers)
        return {None: worker} if len(stages) == 1 else {stage: stage for stage in stages}

    def partner(self, action: Action, worker: int) -> Partner | None:
        """Return the other end of the message that `worker` sends or receives in `action`, or None if there is none.

        There is none at the ends of the pipeline, and between two stages of one worker. Each lap has its own channels,
        so that messages of different stages between the same two workers cannot be confused.
        """
        traits = action.op.traits
        channel = traits.sends or traits.receives
        if not traits.hop:
            return Partner(self._other_end(action, worker), channel) if channel else None
        stage = action.stage_on(worker)
        other = stage + traits.hop
        if not 0 <= other < self.stages or self.worker_of(other) == worker:
            return None
        chunk = max(stage, other) // self.workers
        return Partner(self.worker_of(other), f"{channel}{chunk or ''}")

    def _other_end(self, action: Action, worker: int) -> int:
        """Return the other worker on the action's tied-weight link."""
        owner, borrower = self.links[action.link]
        return borrower if worker == owner else owner

    def for_segment(self, first: int, *, mixed: int) -> PipelineSpec:
        """Return the spec for a segment that starts at this pipeline's batch `first`, after `mixed` updates.

        Without `batches_per_epoch`, a segment lies within one epoch, and accumulation is counted from its start.
        """
        return replace(self, mixed=mixed, first=self.first if self.batches_per_epoch else first)

    def ends_update(self, microbatch: int) -> bool:
        """Return whether an update follows the backward of this micro-batch."""
        batch, part = divmod(microbatch, self.microbatches)
        if part + 1 < self.microbatches:
            return False
        if not self.batches_per_epoch:
            return (batch + 1 - self.first) % self.accumulate == 0
        epoch, within = divmod(batch, self.batches_per_epoch)
        first_epoch, offset = divmod(self.first, self.batches_per_epoch)
        counted = within - offset if epoch == first_epoch else within
        return (counted + 1) % self.accumulate == 0 or within + 1 == self.batches_per_epoch
