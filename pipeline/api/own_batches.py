"""Warnings about the batches that a loop brings to `heturun.Pipeline` from a loader of its own."""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple

from pipeline.core.agreement import Fold
from pipeline.models.checksums import fast_checksum
from pipeline.models.replay.rows import Rows
from pipeline.stepped.job import SteppedJob

CHECKED_STEPS = 3  # the first of a run; each check makes the host wait for the device, and for all ranks


class _Batches(NamedTuple):
    """The batches of one step, as the first stages have them."""

    pipelines_by_checksum: Annotated[dict[str, int], Fold.SUM]
    size_by_pipeline: Annotated[dict[int, int], Fold.SUM]  # of those whose number of samples is clear


class OwnBatchCheck:
    """Compares the first such batches between the pipelines, and with --batch-size.

    Args:
        has_batch_size: whether the user has given the pipelines' batch sizes.
    """

    def __init__(self, job: SteppedJob, *, has_batch_size: bool) -> None:
        self._job = job
        self._has_batch_size = has_batch_size
        self._steps = 0

    def check(self, batch: Any) -> None:
        """Look at the batch of a step on which all ranks have agreed; all call it."""
        if self._steps == CHECKED_STEPS:
            return
        self._steps += 1
        batches = self._job.peers.agree(self._describe(batch))
        if max(batches.pipelines_by_checksum.values()) > 1:
            self._job.peers.warn_once(
                "several pipelines have got identical batches from your loader, so they repeat each other's work; "
                "shard it by pipe.pipeline and pipe.num_pipelines, which Accelerate's prepare has not done, or "
                "use pipe.batches"
            )
        if self._has_batch_size and self._steps == 1:  # a later one may be the short last batch of an epoch
            self._compare_sizes(batches.size_by_pipeline)

    def _describe(self, batch: Any) -> _Batches:
        world = self._job.world
        if world.stage > 0:
            return _Batches({}, {})
        checksums = []
        if world.num_pipelines > 1:
            checksums = [fast_checksum(tensor) for tensor in self._job.data.batches.flatten(batch)]
        samples = Rows(batch).samples()
        sizes = {} if samples is None else {world.pipeline: samples.size}
        return _Batches({str(checksums): 1}, sizes)

    def _compare_sizes(self, size_by_pipeline: dict[int, int]) -> None:
        settings = self._job.settings
        for pipeline, size in sorted(size_by_pipeline.items()):
            expected = settings.batch_size_of(pipeline)
            if size != expected:
                self._job.peers.warn_once(
                    f"{settings.shares_option} gives pipeline {pipeline} batches of {expected}, but your loader has "
                    f"brought {size} samples, and the step trains on those; give the loader that size, or use "
                    "pipe.batches"
                )
                return
