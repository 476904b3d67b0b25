"""The description of a checked job, and of the faults that it meets."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.spec import VirtualJob

COORDINATOR = -1  # the value of `Fault.pipeline` for a fault of the coordinator


class Fault(NamedTuple):
    """A fault of a pipeline that begins at time `at` and lasts `seconds`.

    "killed": its processes exit, and restart after `seconds` if that is finite. "frozen": they are suspended. "cut":
    one stage's connection to the coordinator breaks, losing everything in flight. "stuck": one stage's next update
    blocks, while its heartbeats continue. "diverged": that update makes its weights NaN.

    Two kinds end a segment early, in an `interruptible` job. "checkpoint": one stage finds a timed checkpoint due.
    "signalled": the same, but its team then leaves the job, and restarts after `seconds`.

    Two kinds end the job after `seconds`. "power cut": the pipeline and the coordinator fall silent for good.
    "terminated": all workers are signalled, and no further message between replicas arrives in time.

    `pipeline` may also be a parameter server (`pipeline.core.peers`), which is spared while it holds the only copy of a
    shard, or `COORDINATOR`, which is replaced `seconds` after it was killed, or once it has been frozen for too long.
    """

    at: float
    kind: Literal["killed", "frozen", "cut", "stuck", "diverged", "checkpoint", "signalled", "power cut", "terminated"]
    pipeline: int
    stage: int
    seconds: float


class ManyWeights(FakeWeights):
    """Enough elements for a round of more parts than one update takes."""

    pairs = 20
    size = 2 * pairs


@dataclass(frozen=True, kw_only=True)
class CheckedJob(VirtualJob):
    """A simulated job whose weights move, and which may meet faults.

    Attributes:
        interruptible: whether the job follows the protocol of jobs with --checkpoint, whose segments may end early.
        prefetch: the micro-batches that a first stage reads ahead, as with loader processes.
        ordered: whether transfers between stages follow NCCL's rules.
    """

    numbers: Callable[[int, int, int], FakeWeights] = lambda *place: FakeWeights(*place)  # (seed, section, pipeline)
    interruptible: bool = False
    prefetch: int = 0
    forward_s: float = 0.001
    backward_s: float = 0.002
    faults: tuple[Fault, ...] = ()
    ordered: bool = False

    def has_fault(self, kind: str) -> bool:
        return any(fault.kind == kind for fault in self.faults)

    def shape(self, pipeline: int = 0, **more: Any) -> PipelineSpec:
        return super().shape(pipeline, ordered=self.ordered, **more)
