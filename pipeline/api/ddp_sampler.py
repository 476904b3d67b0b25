"""A `DistributedSampler` that gives each rank of stock DDP a batch size of its own.

    the epoch's order    | rank 0: 48 | rank 1: 16 | rank 0: 48 | rank 1: 16 | ... | rank 0: 30 | rank 1: 10 |

DDP weights all ranks equally, so unequal shares need the hook of `ddp_hook.py`. The sampler checks that they get it.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator, Sequence
from numbers import Integral
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import BatchSampler, DistributedSampler
from torch.utils.hooks import RemovableHandle
from typing_extensions import override

from pipeline.core.log import get_logger
from pipeline.errors import UserError

logger = get_logger(__name__)

_LOADER_MODULES = (BatchSampler.__module__, "accelerate.data_loader")
_PREPARED_LOADERS = ("DataLoaderShard", "DataLoaderDispatcher", "BatchSamplerShard")  # Accelerate's classes
_REMEDY = (
    "call model.register_comm_hook(HookState(model, sampler=sampler), comm_hook); without CUDA, Lightning registers no "
    "hook, so do that in on_train_start"
)


class ShareSampler(DistributedSampler[int]):
    """Divides each global batch between the ranks, which all get the same number of batches.

    Load it with `DataLoader(dataset, sampler.batch_size, sampler=sampler)`, and give it to `HookState`. It may be made
    before the process group. If `set_epoch` is never called, a pass that follows training has a new order.

    Args:
        batch_sizes: that of each rank, the same list on all ranks.
        drop_last: whether to leave out a short last batch. Otherwise it is divided in proportion, and a rank whose
            part would be empty repeats one sample, whose weight is zero if each batch is one update.

    Raises:
        UserError: the sizes do not fit the ranks or the loader, Accelerate has prepared the loader, or an optimiser
            steps on unequal shares that no hook has weighted.
    """

    _has_served_a_hook: ClassVar[bool] = False  # any sampler of this process; the others may be for validation

    def __init__(
        self, dataset: Any, batch_sizes: Sequence[int], *, shuffle: bool = True, seed: int = 0, drop_last: bool = False
    ) -> None:
        # The base class's constructor would need the process group.
        is_list = isinstance(batch_sizes, Sequence) and len(batch_sizes) > 0
        if not is_list or not all(isinstance(size, Integral) and size > 0 for size in batch_sizes):
            raise UserError(f"ShareSampler got {batch_sizes!r}; give a positive batch size per rank, such as [48, 16]")
        self.dataset = dataset
        self.batch_sizes = tuple(map(int, batch_sizes))
        self.num_replicas = len(batch_sizes)
        self.shuffle = shuffle
        self.seed = seed
        self.drop_last = drop_last
        self.epoch = 0
        self.passes = 0  # that have begun
        self._size = len(dataset)
        self._whole_batches, rest = divmod(self._size, sum(self.batch_sizes))
        self._last_sizes = _divide(rest, self.batch_sizes) if rest and not drop_last else ()
        self._has_epochs = False  # whether the program sets them
        self._weights_taken = 0
        self._is_reading = False
        self._has_read_last = False  # the short batch of this pass
        self._needs_weights = len(set(self.batch_sizes)) > 1  # and has not been asked for them yet
        self._guard: RemovableHandle | None = None
        self._has_warned = False

    @property
    @override
    def rank(self) -> int:  # type: ignore[override]
        if not dist.is_initialized() and self.num_replicas == 1:
            return 0
        if not dist.is_initialized():
            raise UserError(
                "ShareSampler has no rank yet; make its loader after init_process_group or Accelerator(), or in "
                "Lightning's train_dataloader"
            )
        if dist.get_world_size() != self.num_replicas:
            raise UserError(
                f"ShareSampler got {self.num_replicas} batch sizes for {dist.get_world_size()} ranks; give one per rank"
            )
        return dist.get_rank()

    @property
    def batch_size(self) -> int:
        """This rank's batch size."""
        return self.batch_sizes[self.rank]

    @property
    @override
    def num_samples(self) -> int:  # type: ignore[override]
        return self._samples_of(self.rank)

    @property
    @override
    def total_size(self) -> int:  # type: ignore[override]
        return sum(map(self._samples_of, range(self.num_replicas)))

    def _samples_of(self, rank: int) -> int:
        last_size = max(1, self._last_sizes[rank]) if self._last_sizes else 0
        return self._whole_batches * self.batch_sizes[rank] + last_size

    @override
    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self._has_epochs = True

    def describe(self) -> str:
        """Return what must be equal on all ranks."""
        order = f"seed {self.seed}" if self.shuffle else "no shuffling"
        return f"batch sizes {list(self.batch_sizes)} for {self.total_size} samples, with {order}"

    @override
    def __iter__(self) -> Iterator[int]:
        self._check_loader()
        if self._needs_weights and torch.is_grad_enabled():
            self._guard_weights()
        self.passes += 1
        whole_batches, last_batch = self._indices()
        self._is_reading = True
        self._has_read_last = False
        try:
            yield from whole_batches
            self._has_read_last = bool(last_batch)
            yield from last_batch
        finally:
            self._is_reading = False

    def _indices(self) -> tuple[list[int], list[int]]:
        """Return this rank's samples in the whole batches, and in the short last one."""
        order = torch.arange(self._size, device="cpu")
        if self.shuffle:
            # All ranks have taken as many weights. Their passes may differ, as when one alone looks at the data.
            offset = self.epoch if self._has_epochs else self._weights_taken
            generator = torch.Generator().manual_seed(self.seed + offset)
            order = torch.randperm(self._size, generator=generator, device="cpu")
        global_size = sum(self.batch_sizes)
        whole_size = self._whole_batches * global_size
        batches = order[:whole_size].view(self._whole_batches, global_size)
        indices: list[int] = torch.split(batches, list(self.batch_sizes), dim=1)[self.rank].flatten().tolist()
        if not self._last_sizes:
            return indices, []
        last = torch.split(order[whole_size:], list(self._last_sizes))[self.rank]
        return indices, last.tolist() or [int(order[0])]

    def take_weight(self, update: int) -> float:
        """Return the hook's factor on this rank's gradient in an update of the current pass, counted from 0.

        The hook cannot see which batches an update has. With one each, the count tells when the short one has come.
        """
        ShareSampler._has_served_a_hook = True
        self._weights_taken += 1
        self._needs_weights = False
        if self._guard is not None:
            self._guard.remove()
            self._guard = None
        sizes = self.batch_sizes
        if self._has_read_last and update == self._whole_batches:
            sizes = self._last_sizes
        return sizes[self.rank] * self.num_replicas / sum(sizes)

    def _check_loader(self) -> None:
        """Refuse a loader that would not yield this rank's batches. Only the call stack leads to it."""
        frame = inspect.currentframe()
        while frame is not None:
            module = frame.f_globals.get("__name__")
            caller = frame.f_locals.get("self") if module in _LOADER_MODULES else None
            if type(caller).__name__ in _PREPARED_LOADERS and self.num_replicas > 1:
                raise UserError(
                    "Accelerate has prepared the loader of a ShareSampler, and would shard it again; leave it out of "
                    "prepare, and move its batches to accelerator.device"
                )
            if type(caller) is BatchSampler and caller.sampler is self:
                self._check_batches(caller)
            frame = frame.f_back

    def _check_batches(self, batcher: BatchSampler) -> None:
        if batcher.batch_size != self.batch_size:
            raise UserError(
                f"the loader of rank {self.rank} has batch_size={batcher.batch_size}, but its share is "
                f"{self.batch_size}; give it batch_size=sampler.batch_size"
            )
        has_full_batch = {max(1, last) == size for last, size in zip(self._last_sizes, self.batch_sizes, strict=False)}
        if batcher.drop_last and len(has_full_batch) > 1:
            raise UserError("the loader would drop the last batch on only some ranks; give ShareSampler drop_last=True")

    def _guard_weights(self) -> None:
        """Check the next optimiser step. A count of batches would not do, since loaders read ahead."""
        if self._guard is None:
            self._guard = register_optimizer_step_post_hook(
                self._complain
            )  # a closure has its backward inside the step
        elif self.passes > 1:  # the program may have no optimiser of torch's
            self._complain()

    def _complain(self, *_: object) -> None:
        problem = f"no hook weights the gradients of the unequal shares {list(self.batch_sizes)}"
        if self._is_reading and not ShareSampler._has_served_a_hook:
            raise UserError(f"{problem}; {_REMEDY}")
        if not self._has_warned:  # the pass may be a validation
            self._has_warned = True
            logger.warning(f"warning: {problem}; if you train on them, {_REMEDY}")


def _divide(samples: int, batch_sizes: Sequence[int]) -> tuple[int, ...]:
    """Divide a short batch in proportion to the batch sizes, but first give every rank one sample.

    >>> _divide(40, [48, 16]), _divide(2, [48, 16]), _divide(1, [16, 48])
    ((30, 10), (1, 1), (0, 1))
    """
    sizes = [0] * len(batch_sizes)

    def claim(rank: int) -> tuple[float, int]:
        return batch_sizes[rank] / sizes[rank] if sizes[rank] else math.inf, batch_sizes[rank]

    for _ in range(samples):
        sizes[max(range(len(sizes)), key=claim)] += 1
    return tuple(sizes)
