"""What a user asks of the loader processes of a data set, through `--workers` or a DataLoader."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from pipeline.core.stateless_rng import draw

_SEEDS = 1 << 62  # leaves room to add the number of a process


@dataclass(frozen=True, kw_only=True, eq=False)
class LoaderOptions:
    """How the loader processes of one data set start.

    Attributes:
        workers: the number of processes; 0 to read in the training process.
        is_given: whether `workers` comes from `--workers` or `workers=`, which override a DataLoader's `num_workers`.
        pipeline, pipelines: the pipeline that reads, and how many the job has.
        has_callbacks: whether the program has code that runs during `fit`, and may change the data.
        dataset: what `get_worker_info().dataset` is.
        context: a DataLoader's `multiprocessing_context`; None to fork.
        persistent: a DataLoader's `persistent_workers`; None for data without a DataLoader.
    """

    workers: int = 0
    is_given: bool = False
    timeout_s: float = 0.0
    pipeline: int = 0
    pipelines: int = 1
    has_callbacks: bool = False
    seed: int = 0
    dataset: Any = None
    worker_init_fn: Callable[[int], object] | None = None
    context: Any = None
    persistent: bool | None = None

    @property
    def renews(self) -> bool:
        """Whether each epoch and each evaluation gets new processes, which see what has changed in the data set."""
        return self.has_callbacks if self.persistent is None else not self.persistent

    def following(self, loader: DataLoader[Any] | None) -> LoaderOptions:
        """Replace any earlier DataLoader's options by the options of `loader`; None means data without a loader."""
        if loader is None:
            return replace(self, worker_init_fn=None, context=None, persistent=None)
        workers = self.workers
        if loader.num_workers and not self.is_given:
            workers = loader.num_workers
        if isinstance(loader.dataset, IterableDataset):  # the training process reads a stream
            return replace(self.following(None), workers=workers)
        return replace(
            self,
            workers=workers,
            worker_init_fn=loader.worker_init_fn,
            context=loader.multiprocessing_context,
            persistent=loader.persistent_workers,
        )

    def for_data(self, data: Any, *, seed: int, split: int) -> LoaderOptions:
        """Return the options for reading a data set or a DataLoader under `--seed`."""
        options = self
        if isinstance(data, DataLoader):
            options = self.following(data)
            data = data.dataset
        return replace(options, dataset=data, seed=draw(seed, split))

    def worker_seed(self, first_key: tuple[int, int]) -> int:
        """Return process 0's seed, if the processes begin with this (epoch, index); process i gets seed + i.

        The index keeps a run that resumes within an epoch from drawing that epoch's first random numbers again.
        """
        epoch, index = first_key
        return draw(self.seed, self.pipeline, int(epoch), int(index)) % _SEEDS

    @property
    def startup_seed(self) -> int:
        """The seed of the start-up's process. It is the same on all ranks, since they compare what they read."""
        return draw(self.seed) % _SEEDS


IN_PROCESS = LoaderOptions()


def loader_options_of(split: object) -> LoaderOptions | None:
    """Return a split's loader options, if the split is a user's map-style data set."""
    return getattr(split, "loader_options", None)
