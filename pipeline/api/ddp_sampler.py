"""A `DistributedSampler` that gives each rank of stock DDP a batch size of its own.

    the epoch's order    | rank 0: 48 | rank 1: 16 | rank 0: 48 | rank 1: 16 | ... | rank 0: 30 | rank 1: 10 |

DDP weights all ranks equally, so each rank must weight its mean loss by its batch size. The sampler checks for this.
"""

import inspect
import math
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import count
from numbers import Integral
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import BatchSampler, DistributedSampler

from pipeline.api.ddp_steps import STEPS, values_of_ranks
from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.torch_internals import without_dynamo

logger = get_logger(__name__)

_LOADER_MODULES = (BatchSampler.__module__, "accelerate.data_loader")
_PREPARED_LOADERS = ("DataLoaderShard", "DataLoaderDispatcher", "BatchSamplerShard")  # Accelerate's classes
_REMEDY = (
    'write loss = sampler.weigh(loss, len(labels)) for a mean over the rank\'s samples, or pass reduction="sum" to '
    "ShareSampler for a sum or a loss that is divided by a count over all ranks"
)
_TWO_WEIGHTS = (
    "HookState's sampler= would weight a loss that is already weighted, or needs no weighting; remove sampler="
)
MAX_READ_AHEAD = 256  # batches of the next pass that a loader may have read while the previous pass is still trained

_numbers = count()


class ShareSampler(DistributedSampler[int]):
    """Divides each global batch between the ranks, which all get the same number of batches.

    Load it with `DataLoader(dataset, sampler.batch_size, sampler=sampler)`, and pass each loss through `weigh`. The
    sampler may be created before the process group. If `set_epoch` is never called, the sampler reshuffles after each
    pass that has trained, whether with `weigh`, with a `HookState` that has the sampler, or under `reduction="sum"`.

    Args:
        batch_sizes: each rank's batch size; the same list on all ranks.
        drop_last: whether to leave out a short last batch. Otherwise that batch is divided in proportion, and a rank
            whose part would be empty repeats one sample, to which `weigh` gives a weight of zero.
        reduction: "mean" if the loss is a mean over the rank's samples. "sum" declares that the loss needs no weight,
            since it is a sum, or is divided by a count over all ranks.

    Raises:
        UserError: the sizes do not fit the ranks or the loader, Accelerate has prepared the loader, or an optimiser
            steps on unequal shares whose mean has not been weighted.
    """

    def __init__(
        self,
        dataset: Any,
        batch_sizes: Sequence[int],
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        reduction: str = "mean",
    ) -> None:
        # The base class's constructor would need the process group.
        is_list = isinstance(batch_sizes, Sequence) and len(batch_sizes) > 0
        if not is_list or not all(isinstance(size, Integral) and size > 0 for size in batch_sizes):
            raise UserError(f"ShareSampler got {batch_sizes!r}; pass a positive batch size per rank, such as [48, 16]")
        if reduction not in ("mean", "sum"):
            raise UserError(f'ShareSampler got reduction={reduction!r}; pass "mean" or "sum"')
        self.dataset = dataset
        self.batch_sizes = tuple(map(int, batch_sizes))
        self.num_replicas = len(batch_sizes)
        self.shuffle = shuffle
        self.seed = seed
        self.drop_last = drop_last
        self.reduction = reduction
        self.epoch = 0
        self.passes = 0  # passes over the data that have begun
        self._size = len(dataset)
        self._whole_batches, rest = divmod(self._size, sum(self.batch_sizes))
        self._last_sizes = divide_batch(rest, self.batch_sizes) if rest and not drop_last else ()
        self._has_epochs = False  # whether the program calls `set_epoch`
        self._number = next(_numbers)  # this sampler's number, the same on all ranks
        self._first_step = STEPS.count
        self._weights_taken = 0  # weights handed out for gradients
        self._has_hook = False  # whether a hook applies the weights
        self._whole_passes = 0  # passes completed with gradients enabled
        self._trained_passes = 0
        self._ended_pass_began: int | None = None  # step count when the last pass began; None once it is counted
        self._is_reading = False
        self._has_read_last = False  # whether this pass's short last batch has been read
        self._is_far_from_last = False  # whether training cannot be at this or the previous pass's short last batch
        self._is_checked = False
        self._has_warned = False
        STEPS.follow(self)

    @property
    @override
    def rank(self) -> int:  # type: ignore[override]
        if not dist.is_initialized() and self.num_replicas == 1:
            return 0
        if not dist.is_initialized():
            raise UserError(
                "ShareSampler has no rank yet; create its loader after init_process_group or Accelerator(), or in "
                "Lightning's train_dataloader"
            )
        if dist.get_world_size() != self.num_replicas:
            raise UserError(
                f"ShareSampler got {self.num_replicas} batch sizes for {dist.get_world_size()} ranks; pass one per rank"
            )
        return dist.get_rank()

    @property
    def batch_size(self) -> int:
        """This rank's batch size."""
        return self.batch_sizes[self.rank]

    @property
    def global_batch_size(self) -> int:
        """The number of samples in one batch of all ranks together. Derive a learning rate from this number."""
        return sum(self.batch_sizes)

    @property
    def is_unequal(self) -> bool:
        return len(set(self.batch_sizes)) > 1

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
        """Describe the settings that must be equal on all ranks."""
        order = f"seed {self.seed}" if self.shuffle else "no shuffling"
        return f"batch sizes {list(self.batch_sizes)} for {self.total_size} samples, with {order}"

    @override
    def __iter__(self) -> Iterator[int]:
        self._check_loader()
        STEPS.follow(self)  # the sampler may have been unpickled
        may_train = torch.is_grad_enabled()
        if may_train and not self._is_checked:
            STEPS.check_next(self)
            if self._lacks_weights and self._whole_passes and STEPS.count == self._first_step and not self._has_hook:
                self._warn_of_weights()  # the program may use no torch optimiser
        self.passes += 1
        began = STEPS.count
        if self._ended_pass_began is not None and began > self._ended_pass_began:
            self._trained_passes += 1  # count passes, not steps: a rank with an extra optimiser has more steps
        self._ended_pass_began = None
        whole_batches, last_batch = self._indices()
        early = MAX_READ_AHEAD * self.batch_size
        self._is_reading = True
        self._has_read_last = False
        try:
            yield from whole_batches[:early]
            self._is_far_from_last = True
            yield from whole_batches[early:]
            self._is_far_from_last = False
            self._has_read_last = bool(last_batch)
            yield from last_batch
            self._whole_passes += may_train
            self._ended_pass_began = began  # a loader may have read the whole pass before the first step
        finally:
            if STEPS.count > began:  # the pass has trained, and not only read the data
                self._ended_pass_began = began
            self._is_reading = False
            self._is_far_from_last = False

    def _indices(self) -> tuple[list[int], list[int]]:
        """Return this rank's samples in the whole batches, and its samples in the short last batch."""
        order = torch.arange(self._size, device="cpu")
        if self.shuffle:
            # All ranks have trained equally, but their `passes` may differ, as when only one rank inspects the data.
            progress = self._trained_passes if self.reduction == "sum" else self._weights_taken
            offset = self.epoch if self._has_epochs else progress
            generator = torch.Generator().manual_seed(self.seed + offset)
            order = torch.randperm(self._size, generator=generator, device="cpu")
        whole_size = self._whole_batches * self.global_batch_size
        batches = order[:whole_size].view(self._whole_batches, self.global_batch_size)
        indices: list[int] = torch.split(batches, list(self.batch_sizes), dim=1)[self.rank].flatten().tolist()
        if not self._last_sizes:
            return indices, []
        last = torch.split(order[whole_size:], list(self._last_sizes))[self.rank]
        return indices, last.tolist() or [int(order[0])]

    @without_dynamo
    def weigh(self, loss: Tensor, samples: int) -> Tensor:
        """Return a loss with the weight that makes DDP's average over the ranks a mean over the global batch.

        All ranks must call this equally often. Under `reduction="sum"` the weight is 1, or 0 for a repeated sample.

        Args:
            loss: a mean over this rank's batch.
            samples: the length of that batch.

        Raises:
            UserError: `samples` is not this rank's share or part of the last batch, or `HookState` has the sampler.
        """
        if self._has_hook:
            raise UserError(_TWO_WEIGHTS)
        rank = self.rank
        batches = [self.batch_sizes] if self._whole_batches else []
        if self._last_sizes:
            batches.append(self._last_sizes)
        lengths = [max(1, sizes[rank]) for sizes in batches]
        if not isinstance(loss, Tensor) or not isinstance(samples, Integral):
            kinds = f"a {type(loss).__name__} and a {type(samples).__name__}"
            raise UserError(f"weigh() got {kinds}; pass a tensor and a number, as in weigh(loss, len(labels))")
        if samples not in lengths:
            expected = " or ".join(map(str, dict.fromkeys(lengths)))
            raise UserError(
                f"weigh() got {samples} samples, but batches on rank {rank} have {expected}; "
                "pass the mean loss over one whole batch from this sampler, and that batch's length"
            )
        self._weights_taken += loss.requires_grad
        weights = [self._weight(sizes, rank) for sizes in batches if max(1, sizes[rank]) == samples]
        if self._hides_last_batch:
            return self._weigh_together(loss, int(samples), weights)
        return loss * weights[0]

    def _weight(self, sizes: Sequence[int], rank: int) -> float:
        """Return a rank's weight in a batch with these parts."""
        if self.reduction == "sum":
            return min(1, sizes[rank])
        return sizes[rank] * self.num_replicas / sum(sizes)

    @cached_property
    def _hides_last_batch(self) -> bool:
        """Whether some rank's part of the last batch is as long as its share, but needs another weight."""
        if not self._whole_batches:
            return False
        for rank, last_size in enumerate(self._last_sizes):
            looks_whole = max(1, last_size) == self.batch_sizes[rank]
            if looks_whole and self._weight(self._last_sizes, rank) != self._weight(self.batch_sizes, rank):
                return True
        return False

    def _weigh_together(self, loss: Tensor, samples: int, weights: Sequence[float]) -> Tensor:
        """Weigh a loss, using an all-reduce of the ranks' sample counts to recognise the short last batch.

        Only a rank that cannot tell by itself waits for the sum, and on a GPU only its stream waits. Counting calls
        would not identify the last batch, since loaders read ahead, and a batch may have several losses.
        """
        if max(self.batch_sizes) == 1:
            raise UserError(
                "with a batch size of 1, weigh cannot detect a padded last batch; pass drop_last=True to ShareSampler"
            )
        total = torch.full((1,), samples, device=loss.device)
        work: Any = dist.all_reduce(total, async_op=True)
        if len(weights) == 1 or self._is_far_from_last:
            return loss * weights[0]
        work.wait()
        return torch.where(total[0] == self.global_batch_size, loss * weights[0], loss * weights[1])

    def leave_weights_to_hook(self) -> None:
        """Note that a hook is going to call `take_weight`; raise if the loss is already weighted or needs no weight."""
        if self.reduction == "sum" or (self._weights_taken and not self._has_hook):
            raise UserError(_TWO_WEIGHTS)
        self._has_hook = True

    def take_weight(self, update: int) -> float:
        """Return the hook's factor on this rank's gradient in an update of the current pass, counted from 0.

        The hook cannot see an update's batches. With one batch per update, the count identifies the short last batch.
        """
        self._weights_taken += 1
        sizes = self.batch_sizes
        if self._has_read_last and update == self._whole_batches:
            sizes = self._last_sizes
        return self._weight(sizes, self.rank)

    def _check_loader(self) -> None:
        """Refuse a loader that would not yield this rank's batches. Only the call stack leads to the loader."""
        frame = inspect.currentframe()
        while frame is not None:
            module = frame.f_globals.get("__name__")
            caller = frame.f_locals.get("self") if module in _LOADER_MODULES else None
            if type(caller).__name__ in _PREPARED_LOADERS and self.num_replicas > 1:
                raise UserError(
                    "Accelerate has prepared the loader of a ShareSampler, and would shard it again; "
                    "do not pass that loader to prepare, and move its batches to accelerator.device"
                )
            if type(caller) is BatchSampler and caller.sampler is self:
                self._check_batches(caller)
            frame = frame.f_back

    def _check_batches(self, batcher: BatchSampler) -> None:
        if batcher.batch_size != self.batch_size:
            raise UserError(
                f"the loader of rank {self.rank} has batch_size={batcher.batch_size}, but ShareSampler assigns that "
                f"rank {self.batch_size}; set batch_size=sampler.batch_size"
            )
        has_full_batch = {max(1, last) == size for last, size in zip(self._last_sizes, self.batch_sizes, strict=False)}
        if batcher.drop_last and len(has_full_batch) > 1:
            raise UserError(
                "the loader would drop the last batch on only some ranks; pass drop_last=True to ShareSampler"
            )

    @property
    def _lacks_weights(self) -> bool:
        return self.is_unequal and self.reduction == "mean" and not self._weights_taken

    @property
    def _is_training(self) -> bool:
        """Whether the current optimiser step trains on this sampler's samples, as far as the sampler can tell."""
        return self._weights_taken > 0 or (self.reduction == "sum" and self._is_reading)

    def check_step(self, samplers: Sequence[ShareSampler], *, is_resumed: bool) -> None:
        """After a pass's first optimiser step, check that the loss is weighted and that the ranks' samplers agree.

        The check follows a step, not a number of batches, since loaders read ahead.

        Args:
            samplers: all samplers of this process.
            is_resumed: whether the optimiser had a state before its first step.
        """
        if self._lacks_weights:
            if self._is_reading and not any(other._weights_taken for other in samplers):
                raise UserError(f"{self._missing_weights()}; {_REMEDY}")
            if self._is_reading or not any(other._is_training for other in samplers):  # else this is a validation set
                self._warn_of_weights()
        if not self._is_training:
            return

        self._is_checked = True
        descriptions = values_of_ranks(f"sampler/{self._number}/{self._size}", self.describe())
        for rank, other in enumerate(descriptions):
            if other != descriptions[0]:
                raise UserError(
                    f"the sampler has {descriptions[0]} on rank 0 but {other} on rank {rank}; "
                    "use the same value on every rank"
                )
        if is_resumed and self.shuffle and not self._has_epochs and self.rank == 0:
            logger.warning(
                "warning: the optimiser's state was restored, but ShareSampler still uses the first epoch's order; "
                "call sampler.set_epoch(epoch) before every epoch; otherwise a mid-epoch resume can skip samples"
            )
        if 0 in self._last_sizes and not self._weights_taken and self.rank == 0:
            logger.warning(
                f"warning: an epoch's last batch has {plural(sum(self._last_sizes), 'sample')} for {self.num_replicas} "
                "ranks, so it is padded with a repeated sample, which counts towards the loss; pass the loss through "
                "sampler.weigh, or pass drop_last=True to ShareSampler"
            )

    def _missing_weights(self) -> str:
        problem = f"the loss is not weighted for the unequal batch sizes {list(self.batch_sizes)}"
        return f"{problem}, since the hook that uses the sampler is not registered" if self._has_hook else problem

    def _warn_of_weights(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(f"warning: {self._missing_weights()}; if you train on these batches, {_REMEDY}")


def divide_batch(samples: int, batch_sizes: Sequence[float]) -> tuple[int, ...]:
    """Divide a batch in proportion to the batch sizes, but first give every rank one sample.

    >>> divide_batch(40, [48, 16]), divide_batch(2, [48, 16]), divide_batch(1, [16, 48])
    ((30, 10), (1, 1), (0, 1))
    """
    sizes = [0] * len(batch_sizes)

    def claim(rank: int) -> tuple[float, float]:
        return batch_sizes[rank] / sizes[rank] if sizes[rank] else math.inf, batch_sizes[rank]

    for _ in range(samples):
        sizes[max(range(len(sizes)), key=claim)] += 1
    return tuple(sizes)
