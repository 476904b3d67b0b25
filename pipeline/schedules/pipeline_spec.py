"""What programs are made for: how many stages on how many workers, what a batch is, with whom a worker agrees.

A worker holds one stage as a rule. Of W workers with V stages each, worker w holds the stages w, w + W, w + 2W, ...
(Narayanan et al., 2021, section 2.2), so that the data goes round all workers V times:

    3 workers          0 ─► 1 ─► 2 ─╮     first lap       worker 0: stages 0, 3
    2 stages each    ╭──────────────╯                     worker 1: stages 1, 4
                     ╰─► 3 ─► 4 ─► 5      second lap      worker 2: stages 2, 5
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from pipeline.core.actions import Action

TieLink = tuple[int, int]  # (owner, borrower): two workers, of which one lends tied parameters to the other


class Partner(NamedTuple):
    """The other end of a message: a worker, and the channel that the message travels on."""

    worker: int
    channel: str


def worker_of(stage: int, workers: int) -> int:
    """The worker that holds a stage.

    >>> [worker_of(stage, 3) for stage in range(6)]
    [0, 1, 2, 0, 1, 2]
    """
    return stage % workers


@dataclass(frozen=True, kw_only=True)
class PipelineSpec:
    """What a program depends on besides the schedule's name.

    stages: of the whole model. microbatches: of one batch (1 for pipedream, whose unit is the batch). accumulate:
    batches per update; the last update of an epoch of `batches_per_epoch` may have fewer. first: the batch from which a
    begun epoch, or a stretch of one, counts. replicas: how many pipelines share the gradients. mixing: updates between
    two mixings of weights with other replicas, 0 for none; mixed: updates that were made before; first_come: whether
    partners are those who are ready at the same time. paced: forwards may have to wait. norm: agree on the gradient's
    norm before updates. ties: the links over which tied parameters travel; tie: the same where there is one.
    ordered: programs launch all device transfers in one shared order (`launch_order.py`).
    """

    stages: int
    stages_per_worker: int = 1
    microbatches: int = 1
    accumulate: int = 1
    batches_per_epoch: int | None = None
    first: int = 0
    replicas: int = 1
    mixing: int = 0
    mixed: int = 0
    first_come: bool = False
    paced: bool = False
    norm: bool = False
    tie: TieLink | None = None
    ties: tuple[TieLink, ...] = ()
    ordered: bool = False

    def __post_init__(self) -> None:
        if self.stages % self.stages_per_worker:
            raise ValueError(f"{self.stages} stages cannot be shared out, {self.stages_per_worker} to each worker")

    @property
    def workers(self) -> int:
        return self.stages // self.stages_per_worker

    @property
    def links(self) -> tuple[TieLink, ...]:
        """All links between two workers; an action names one by its place here (`Action.link`)."""
        links = self.ties or ([] if self.tie is None else [self.tie])
        return tuple((owner, borrower) for owner, borrower in links if owner != borrower)

    def stages_of(self, worker: int) -> Mapping[int | None, int]:
        """The stages that a worker holds, by what its actions call them: None where there is one."""
        held = range(worker, self.stages, self.workers)
        return {None: worker} if len(held) == 1 else {stage: stage for stage in held}

    def partner(self, action: Action, worker: int) -> Partner | None:
        """Who is at the other end of the message that `worker` sends or receives; None where no message is needed.

        That is so at both ends of the pipeline, and between two stages of one worker. Every lap has its own channels:
        messages of several stages between the same two workers cannot be mixed up.
        """
        traits = action.op.traits
        channel = traits.sends or traits.receives
        if not traits.hop:
            return Partner(self._other_end(action, worker), channel) if channel else None
        stage = action.stage_on(worker)
        other = stage + traits.hop
        if not 0 <= other < self.stages or worker_of(other, self.workers) == worker:
            return None
        lap = max(stage, other) // self.workers
        return Partner(worker_of(other, self.workers), f"{channel}{lap or ''}")

    def _other_end(self, action: Action, worker: int) -> int:
        """Of the action's link."""
        owner, borrower = self.links[action.link]
        return borrower if worker == owner else owner

    def for_segment(self, first: int, *, mixed: int) -> PipelineSpec:
        """For a stretch of a run that begins with this batch of the pipeline's own, after so many updates.

        Where epochs are not counted here, a stretch is a part of one, and its updates are counted from its beginning.
        """
        return replace(self, mixed=mixed, first=self.first if self.batches_per_epoch else first)

    def ends_update(self, microbatch: int) -> bool:
        """Whether an update follows the backward of this micro-batch."""
        batch, part = divmod(microbatch, self.microbatches)
        if part + 1 < self.microbatches:
            return False
        if not self.batches_per_epoch:
            return (batch + 1 - self.first) % self.accumulate == 0
        epoch, within = divmod(batch, self.batches_per_epoch)
        begun, since = divmod(self.first, self.batches_per_epoch)
        counted = within - since if epoch == begun else within
        return (counted + 1) % self.accumulate == 0 or within + 1 == self.batches_per_epoch
