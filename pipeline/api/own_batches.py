"""Checks of the batches that a loop brings to `heturun.Pipeline` from a loader of its own.

Only the first stage's batch is trained, so a loader that divides the data by rank loses the other stages' shares. A
DataLoader whose sampler makes more shards than there are pipelines is refused. Of any other loader, only the batches
are known, and these also differ under unseeded augmentation or shuffling, which is harmless. So a warning needs two
signs:

    who has read the number of ranks    the stages' batches
    a data set or a sampler             have no tensor in common that changes from step to step, as labels do
    only the script                     have no tensor in common whose rows differ
"""

from functools import cache, wraps
from typing import Annotated, Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor
from torch.utils.data import dataloader

from pipeline.core import patches, rank_reads
from pipeline.core.agreement import Fold
from pipeline.core.host_data import is_host_data
from pipeline.core.io.formatting import plural
from pipeline.errors import UserError
from pipeline.loading.user_data import sharding_of
from pipeline.models.checksums import fast_checksum
from pipeline.models.replay.rows import Rows
from pipeline.stepped.job import SteppedJob
from pipeline.torch_internals import private
from pipeline.unchanged.accelerate_state import may_have_prepared_loader

CHECKED_STEPS = 3  # a run's first steps are checked; each check makes the host wait for the device, and for all ranks
_REMEDY = "shard by pipe.pipeline and pipe.num_pipelines, or use pipe.batches"
_BY_PIPELINE = f"if the loader shards the data by rank, only the first stage's shard is trained on; {_REMEDY}"
_latest_iterator: WeakSet[Any] = WeakSet()  # of all DataLoaders, the iterator that has yielded last, until it ends


class _Batches(NamedTuple):
    """The batches of one step, as the first stages have them, and what all stages have in common.

    Attributes:
        common: the checksum of each tensor whose rows differ, by "pipeline/tensor"; None where the stages differ.
        read_by_data, read_at_all: a number of ranks that a data set or sampler has read, or any code of the program.
    """

    pipelines_by_checksum: Annotated[dict[str, int], Fold.SUM]
    size_by_pipeline: Annotated[dict[int, int], Fold.SUM]  # only pipelines whose number of samples is clear
    common: Annotated[dict[str, str | None], Fold.SAME]
    read_by_data: Annotated[str | None, Fold.FIRST]
    read_at_all: Annotated[str | None, Fold.FIRST]


class OwnBatchCheck:
    """Compares a loop's first own batches between the pipelines, between the stages, and with --batch-size.

    Args:
        has_batch_size: whether the user has given the pipelines' batch sizes.
    """

    def __init__(self, job: SteppedJob, *, has_batch_size: bool) -> None:
        self._job = job
        self._has_batch_size = has_batch_size
        self._checked: list[_Batches] = []
        self._has_stages = max(job.world.placement.depths) > 1
        self._is_division_judged = not self._has_stages
        _watch_iterators()
        if self._has_stages:
            rank_reads.watch_loaders()

    def check(self, batch: Any) -> None:
        """Check the batch of a step on which all ranks have agreed. All ranks call this.

        Raises:
            UserError: the batch is from a DataLoader whose sampler makes more shards than there are pipelines.
        """
        _check_sampler(pipelines=self._job.world.num_pipelines)
        if len(self._checked) == CHECKED_STEPS:
            self._check_later_epoch()
            return
        batches = self._job.peers.agree(self._describe(batch))
        self._checked.append(batches)
        if max(batches.pipelines_by_checksum.values()) > 1:
            self._job.peers.warn_once(
                "several pipelines received identical batches from your loader, so they repeat each other's work; "
                "shard it by pipe.pipeline and pipe.num_pipelines (Accelerate's prepare has not sharded it), or use "
                "pipe.batches"
            )
        if self._has_batch_size and len(self._checked) == 1:  # a later batch may be the short last batch of an epoch
            self._compare_sizes(batches.size_by_pipeline)
        if not self._is_division_judged and _seems_divided_by_rank(self._checked):
            self._is_division_judged = True
            self._job.peers.warn_once(
                f"the stages of a pipeline get different batches from your loader, and your script reads "
                f"{batches.read_at_all}; {_BY_PIPELINE}; if the loader only shuffles the data, seed it"
            )

    def _check_later_epoch(self) -> None:
        """Warn if the data query the process group's size in a later epoch, but did not in the checked steps."""
        if self._is_division_judged or self._checked[-1].read_by_data is not None:
            return
        if rank_reads.size_read_by_data() == rank_reads.GROUP_SIZE:
            self._is_division_judged = True
            self._job.peers.warn_once(
                f"your loader seems to shard by {rank_reads.GROUP_SIZE}, which counts stages as well as replicas; "
                f"{_BY_PIPELINE}"
            )

    def _describe(self, batch: Any) -> _Batches:
        world = self._job.world
        read_at_all = rank_reads.size_read()
        if read_at_all is None and may_have_prepared_loader():
            read_at_all = "Accelerate's number of processes"
        common: dict[str, str | None] = {}
        if self._has_stages and read_at_all is not None:
            for index, tensor in enumerate(self._job.data.batches.flatten(batch, any_form=True)):
                if _tells_samples_apart(tensor):
                    common[f"{world.pipeline}/{index}"] = str(fast_checksum(tensor))
        described = _Batches({}, {}, common, rank_reads.size_read_by_data(), read_at_all)
        if world.stage > 0:
            return described
        checksums = []
        if world.num_pipelines > 1:
            checksums = [fast_checksum(tensor) for tensor in self._job.data.batches.flatten(batch)]
        samples = Rows(batch).samples()
        sizes = {} if samples is None else {world.pipeline: samples.size}
        return described._replace(pipelines_by_checksum={str(checksums): 1}, size_by_pipeline=sizes)

    def _compare_sizes(self, size_by_pipeline: dict[int, int]) -> None:
        settings = self._job.settings
        for pipeline, size in sorted(size_by_pipeline.items()):
            expected = settings.batch_size_of(pipeline)
            if size != expected:
                self._job.peers.warn_once(
                    f"{settings.shares_option} assigns pipeline {pipeline} a batch size of {expected}, but your loader "
                    f"yielded {size} samples, and the step trains on those; set the loader to that batch size, or use "
                    "pipe.batches"
                )
                return


@cache
def _watch_iterators() -> None:
    """From now on, keep `_latest_iterator` up to date."""
    iterator_class = patches.LOADER_ITERATORS.original(dataloader, "_BaseDataLoaderIter")
    stock_next = patches.LOADER_ITERATORS.original(iterator_class, "__next__")

    @wraps(stock_next)
    def next_batch(iterator: Any) -> Any:
        _latest_iterator.clear()
        batch = stock_next(iterator)
        _latest_iterator.add(iterator)
        return batch

    patches.LOADER_ITERATORS.set(iterator_class, __next__=next_batch)


def _check_sampler(*, pipelines: int) -> None:
    for iterator in _latest_iterator.copy():
        sharding = sharding_of(private(iterator, "_index_sampler"))
        if sharding is not None and sharding.shards > pipelines:
            raise UserError(
                f"your loader's {sharding.sampler} has {sharding.argument}, but the job has "
                f"{plural(pipelines, 'pipeline')}, so the other shards would never be trained on; {_REMEDY}"
            )


def _tells_samples_apart(tensor: Tensor) -> bool:
    """Whether a batch's tensor may differ between samples, unlike a full attention mask or the batch's description."""
    if is_host_data(tensor) or tensor.layout is not torch.strided or not tensor.dim():
        return False
    return len(tensor) == 1 or bool((tensor != tensor[:1]).any())


def _seems_divided_by_rank(steps: list[_Batches]) -> bool:
    """Whether, in any pipeline, the steps so far show what the table in the module docstring describes."""
    checksums: dict[str, dict[str, set[str | None]]] = {}  # pipeline -> tensor -> checksums
    for step in steps:
        for key, checksum in step.common.items():
            pipeline, tensor = key.split("/")
            checksums.setdefault(pipeline, {}).setdefault(tensor, set()).add(checksum)
    for of_pipeline in checksums.values():
        common = [values for values in of_pipeline.values() if None not in values]
        if len(common) == len(of_pipeline):
            continue
        if steps[-1].read_by_data is not None and len(steps) == CHECKED_STEPS:
            common = [values for values in common if len(values) > 1]
        if not common:
            return True
    return False
