"""Decide what to do when the ranks of a Trainer's job have loaded different training batches.

    a data set or sampler says that it is one rank's share    refuse: the other shares would not be trained on
    a new run's script read its rank, and shares no sample    refuse, if all samples were read and are not random
    the ranks would make different numbers of steps           refuse
    the same samples and indices, other random numbers        each pipeline reads its own rows
    the same samples in another order                         all use one rank's batches
    other samples, as after an unseeded split                 all use one rank's batches, with a warning
    a sampler that may leave samples out                      all use one rank's batches, with a warning
    no sample is known to be on all ranks                     each pipeline uses its own batches, with a warning
    all pipelines begin with the same sample, at any index    all use one rank's batches

Samples that no other rank has do not prove a division by rank: an unseeded subset of a large corpus looks the same.
"""

import copy
import math
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import combinations, islice, pairwise
from typing import Annotated, Any, NamedTuple

from torch.utils.data import DistributedSampler, IterableDataset, Subset, get_worker_info
from transformers.trainer_utils import has_length

from pipeline.core.agreement import Fold
from pipeline.core.attempt import current_attempt
from pipeline.core.hidden_rank import as_one_process
from pipeline.core.log import get_logger
from pipeline.core.rank_reads import rank_read
from pipeline.hf_trainer.exchange import digest
from pipeline.hf_trainer.loader_processes import options_of_loader, read_aside
from pipeline.hf_trainer.row_reading import has_stream, spread_over
from pipeline.loading.copies import sample_digest
from pipeline.models.global_rng import seeded
from pipeline.unchanged.trainer_program import divided_by_rank

logger = get_logger(__name__)

READ_SAMPLES = 10_000
READ_S = 10.0
REREAD_SAMPLES = 16
FIRST_SAMPLES = 4  # read however long that takes
STRIDED_INDICES = 16  # number of indices that are inspected to recognise a shard of every n-th row
SEED_REMEDY = (
    "call transformers.set_seed before the data are created, split or shuffled, and do not divide them by RANK"
)
STREAM_REMEDY = (
    "seed the stream's shuffle (with its seed=, WebDataset's detshuffle or transformers.set_seed), and do not divide "
    "the stream by RANK"
)
# Reasons that follow the word "since" in a message.
DATA_DIFFER = "the ranks' batches differ"
COPIES = "different indices returned the same sample, as happens when a data set uses its own random generator"


class FirstSamples(NamedTuple):
    """What the pipelines agree on to find a data set that ignores its index, and would give them all the same samples.

    Attributes:
        digests: under the key 0, the digest of each pipeline's uncollated first sample; None there if they differ.
        readers: the number of pipelines that have contributed a digest.
        may_vary: false if the data set is seen to repeat one row.
    """

    digests: Annotated[dict[int, int | None], Fold.SAME] = {}  # noqa: RUF012
    readers: Annotated[int, Fold.SUM] = 0
    may_vary: Annotated[bool, Fold.ANY] = False

    @staticmethod
    def of(first_sample: int | None, compared: Sequence[int | None]) -> FirstSamples:
        """Return one rank's record. `compared` has the digests of a few samples from all over the data set."""
        if first_sample is None:
            return FirstSamples()
        return FirstSamples({0: first_sample}, 1, may_vary=None in compared or len(set(compared)) != 1)

    @property
    def are_copies(self) -> bool:
        return self.readers > 1 and self.digests[0] is not None and self.may_vary


class Verdict(NamedTuple):
    """The decision on the ranks' data; `is_shared` says that all pipelines are to use one rank's batches."""

    is_shared: bool = False
    warning: str | None = None
    refusal: str | None = None


class TrainingData:
    """This rank's data in one call of a trainer's `train`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def describe_loop(self) -> dict[str, Any]:
        """Return what is known of this rank's training data without reading a sample, as JSON."""
        trainer = self._trainer
        loader = trainer.callback_handler.train_dataloader
        dataset = getattr(loader, "dataset", None)
        steps_per_epoch = None
        if has_length(loader):
            steps_per_epoch = math.ceil(len(loader) / trainer.args.gradient_accumulation_steps)
        share = None
        # These functions read other libraries' attributes, which may change.
        with suppress(AttributeError, LookupError, TypeError, ValueError):
            share = _share_of_sampler(loader) or _share_of_dataset(trainer.train_dataset)
        return {
            "size": len(dataset) if has_length(dataset) else None,
            "steps_per_epoch": steps_per_epoch,
            "max_steps": trainer.state.max_steps,
            "share": share,
            "reads_all": _reads_all(loader),
            "is_stream": has_stream(loader),
        }

    def describe_samples(self) -> dict[str, Any]:
        """Return the digests of this rank's first training samples, and whether they cover the data set, as JSON.

        `by_index` is an order-dependent checksum of these samples and of a few from all over the data set.
        """
        options = options_of_loader(self._trainer.args, self._trainer.callback_handler.train_dataloader)
        options = replace(options, timeout_s=options.timeout_s + READ_S)
        attempt = current_attempt(os.environ)
        is_new = not self._trainer.state.global_step and not (attempt and attempt.is_relaunch)
        samples: dict[str, Any] = read_aside(options, partial(describe_samples, options.dataset))
        return samples | {"rank_read": rank_read() if is_new else None}


def describe_samples(dataset: Any, most: int = READ_SAMPLES, within_s: float = READ_S) -> dict[str, Any]:
    """Read the first samples of a data set; see `TrainingData.describe_samples`."""
    digests: list[int] = []
    spread: list[int] = []
    is_complete = False
    is_repeatable = False
    is_stream = isinstance(dataset, IterableDataset)
    deadline = time.monotonic() + within_s
    try:
        with seeded(0), as_one_process() if is_stream else nullcontext():
            for sample in _samples_of(dataset):
                if len(digests) == most or (len(digests) >= FIRST_SAMPLES and time.monotonic() > deadline):
                    break
                digests.append(_digest_of(sample))
            else:
                is_complete = True
            if not is_complete and not is_stream:
                spread = [_digest_of(dataset[row]) for row in spread_over(range(len(dataset)))]
        if is_complete:
            with seeded(1), as_one_process() if is_stream else nullcontext():
                again = map(_digest_of, islice(_samples_of(dataset), REREAD_SAMPLES))
                is_repeatable = list(again) == digests[:REREAD_SAMPLES]
    except Exception as error:  # the data then count as unknown, which gets a warning
        logger.debug("the training samples cannot be compared: %r", error)
    by_index = digest([digests, spread])
    return {
        "digests": sorted(digests),
        "first": digests[:FIRST_SAMPLES],
        "is_complete": is_complete,
        "is_repeatable": is_repeatable,
        "by_index": by_index,
    }


def judge(
    ranks: Sequence[Mapping[str, Any]],
    *,
    source: int | None,
    pipelines: int,
    have_one_order: bool = False,
    may_refuse: bool = True,
) -> Verdict:
    """Return the verdict on each rank's `describe_loop` and `describe_samples`.

    Args:
        source: the rank whose batches all pipelines can use; None if the pipelines cannot exchange batches.
        have_one_order: whether the ranks' samplers are known to yield the same indices.
    """
    digests = [set(rank["digests"]) for rank in ranks]
    have_common_samples = bool(set.intersection(*digests))
    are_complete = all(rank["is_complete"] for rank in ranks)
    contents = {(rank["size"], *rank["digests"]) for rank in ranks}
    have_same_samples = have_common_samples and len(contents) == 1

    refusal = _division_by_rank(ranks, are_disjoint=are_complete and not have_common_samples) or _unequal_steps(ranks)
    refusal = refusal or _disjoint_after_rank_read(ranks, digests)
    if refusal is not None and may_refuse:
        return Verdict(refusal=refusal)

    if have_same_samples and have_one_order and len({rank["by_index"] for rank in ranks}) == 1:
        return Verdict()
    is_shared = source is not None and (have_common_samples or pipelines == 1)
    read_all = all(rank["reads_all"] for rank in ranks)  # else a user's sampler may divide the samples by rank
    if have_same_samples and read_all and (is_shared or pipelines == 1):
        return Verdict(is_shared)
    if have_same_samples:
        finding = "form different batches from their training samples"
    elif are_complete and not have_common_samples:
        finding = "have no training sample in common, because their data differ or a transform is random"
    elif are_complete:
        finding = "have different training samples"
    else:
        finding = "have different training samples, or have them in different orders"
    if is_shared:
        effect = f"only rank {source}'s batches are used for training"
    else:
        effect = "each pipeline takes its rows from its first stage's batches, and an epoch may miss or repeat samples"
    remedy = STREAM_REMEDY if ranks[0]["is_stream"] else SEED_REMEDY
    return Verdict(is_shared, warning=f"the ranks {finding}, so {effect}; {remedy}")


def _division_by_rank(ranks: Sequence[Mapping[str, Any]], *, are_disjoint: bool) -> str | None:
    shares = [rank["share"] for rank in ranks]
    if not all(shares) or all(share["index"] == shares[0]["index"] for share in shares):
        return None
    if not (are_disjoint or all(share["is_certain"] for share in shares)):
        return None
    return divided_by_rank(shares[0]["by"])


def _disjoint_after_rank_read(ranks: Sequence[Mapping[str, Any]], digests: Sequence[set[int]]) -> str | None:
    """Recognise shards whatever has made them, as after `map`. Random subsets would rarely be disjoint in pairs."""
    variable = next(filter(None, (rank["rank_read"] for rank in ranks)), None)
    sets = set(map(frozenset, digests))
    if variable is None or len(sets) == 1 or not all(rank["is_repeatable"] for rank in ranks):
        return None
    if not all(one.isdisjoint(other) for one, other in combinations(sets, 2)):
        return None
    return divided_by_rank(f"the script reads {variable}, and the ranks have no sample in common")


def _unequal_steps(ranks: Sequence[Mapping[str, Any]]) -> str | None:
    first_epochs = {min(rank["steps_per_epoch"] or rank["max_steps"], rank["max_steps"]) for rank in ranks}
    if len(first_epochs) == 1:
        return None
    return (
        f"the ranks have different training data: an epoch ends at step {min(first_epochs)} on one rank and at step "
        f"{max(first_epochs)} on another, but all must run the same steps; {SEED_REMEDY}"
    )


def _reads_all(loader: Any) -> bool:
    """Whether an epoch is known to have as many samples as the loader's data set."""
    dataset: Any = getattr(loader, "dataset", None)
    if isinstance(dataset, IterableDataset):
        return True
    batch_sampler = getattr(loader, "batch_sampler", None)
    sampler: Any = getattr(batch_sampler, "sampler", None)
    return bool(has_length(sampler) and has_length(dataset) and len(sampler) >= len(dataset))


def _samples_of(dataset: Any) -> Iterator[Any]:
    if not isinstance(dataset, IterableDataset):
        return (dataset[index] for index in range(len(dataset)))
    if get_worker_info() is None:
        return iter(copy.deepcopy(dataset))  # the loop is reading the stream itself
    return iter(dataset)


def _digest_of(sample: Any) -> int:
    checksum = sample_digest(sample)
    if checksum is None:
        raise TypeError(f"cannot compute a checksum of a sample of type {type(sample).__name__}")
    return checksum


def _share(by: str, index: int, *, is_certain: bool = True) -> dict[str, Any]:
    """Describe a part of some data; ranks with different parts have different indices."""
    return {"by": by, "index": int(index), "is_certain": is_certain}


def _share_of_sampler(loader: Any) -> dict[str, Any] | None:
    batch_sampler = getattr(loader, "batch_sampler", None)
    for sampler in (getattr(loader, "sampler", None), getattr(batch_sampler, "sampler", None)):
        if isinstance(sampler, DistributedSampler):
            return _share(type(sampler).__name__, sampler.rank)
    return None


def _share_of_dataset(dataset: Any) -> dict[str, Any] | None:
    attributes = getattr(dataset, "__dict__", {})
    if isinstance(getattr(attributes.get("_distributed"), "rank", None), int):
        return _share("split_dataset_by_node", dataset._distributed.rank)
    if isinstance(dataset, Subset):
        return _share_of_rows("Subset", dataset.indices[:STRIDED_INDICES])
    if type(dataset).__module__ == "datasets.arrow_dataset" and len(dataset):
        return _share_of_table(dataset)
    if isinstance(attributes.get("rank"), int):  # this attribute may only seed a shuffle
        return _share(f"{type(dataset).__name__}.rank", dataset.rank, is_certain=False)
    return None


def _share_of_table(dataset: Any) -> dict[str, Any] | None:
    """Describe a `datasets.Dataset`. A shard is every n-th row, or a slice of its table or of its shuffled indices."""
    by = "shard or split_dataset_by_node"
    table = dataset.data
    if getattr(dataset, "_indices", None) is not None:
        table = dataset._indices
        strided = _share_of_rows(by, table.column(0)[:STRIDED_INDICES].to_pylist())
        if strided:
            return strided
    slices = [arguments for name, arguments, _ in getattr(table, "replays", ()) if name == "slice"]
    first_row = slices[-1][0] if slices else table.column(0).chunk(0).offset
    return _share(by, first_row)


def _share_of_rows(by: str, rows: Sequence[int]) -> dict[str, Any] | None:
    strides = {int(later - earlier) for earlier, later in pairwise(rows)}
    if len(strides) != 1 or len(rows) < 5:  # fewer rows may have a constant stride by chance
        return None
    return _share(by, rows[0], is_certain=False)
