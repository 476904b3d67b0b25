"""A `SharedEvaluation` of a stream: every rank reads all raw samples, and collates only its pipeline's batches.

A stream cannot be read again. So each batch carries its raw samples, in case all pipelines must evaluate it.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import chain, islice, pairwise
from typing import Any, override

import torch
from torch.utils.data import get_worker_info
from transformers.trainer_pt_utils import find_batch_size

from pipeline.hf_trainer.evaluation_batches import EvaluationBatches, remainder_of_stream
from pipeline.hf_trainer.kept_samples import sealed
from pipeline.hf_trainer.loader_processes import options_of_loader, until_the_vote
from pipeline.hf_trainer.row_reading import (
    Request,
    checksum_of_order,
    collate_of,
    loader_like,
    on_device_of,
    prepared_like,
    seed_of,
    spread_over,
)
from pipeline.hf_trainer.shared_evaluation import Round, SharedEvaluation, assign, inform_of_unshared
from pipeline.hf_trainer.stream_collating import StreamCollator
from pipeline.loading.copies import sample_digest
from pipeline.loading.startup_process import StartupProcess

_UNLIKE_SAMPLES = "the ranks' raw samples differ, or cannot be compared"


@dataclass(frozen=True)
class _RawBatch:
    """A batch before collating. This class is not a container, so loaders leave it unchanged.

    Attributes:
        pipeline: the pipeline that evaluates the batch.
        digests: the digests of a few of the batch's samples.
        samples: the samples, sealed unless they stay uncollated in the training process; None if sealing fails.
    """

    pipeline: int
    request: Request
    digests: tuple[int | None, ...]
    samples: Any


Loaded = tuple[Any, _RawBatch]  # (the collated batch or None, the raw batch)


class SharedStreamEvaluation(SharedEvaluation):
    """A shared evaluation of a stream. It reads one batch beyond each round, to learn whether the stream ends there."""

    _last: int | None = None  # the number of the stream's last batch, once that has been read

    @override
    def close(self) -> None:
        self._iteration.close()

    @override
    def _iterate(self) -> Generator[Any]:
        self._pipelines = []
        loader = self._own_loader()
        collator: _TakingTurns = collate_of(loader)
        collator.begin(self._loading_seed, self._job.batch_sizes)
        loaded = until_the_vote(loader)

        ahead: list[Loaded] = []  # a round's batches, and the one after them
        problem = self._known_problem()
        while problem is None:
            ahead += islice(loaded, self._round_length + 1 - len(ahead))
            problem = self._compare([raw for _, raw in ahead])
            if problem is not None or not ahead:
                break
            first = len(self._pipelines)
            in_round = ahead[: self._round_length]
            self._pipelines += [raw.pipeline for _, raw in in_round]
            numbers = range(first, len(self._pipelines))
            if len(in_round) == len(ahead):
                self._last = numbers[-1]

            own_batches = (inputs for inputs, raw in in_round if raw.pipeline == self._job.pipeline)
            results, problem = self._run_round(numbers, own_batches)
            for number, result in zip(numbers, results, strict=False):
                with self._at_batch(number), self._replaying(result) as inputs:
                    yield inputs
            ahead = ahead[len(results) :]
            if problem is not None:  # a step may have changed its inputs
                ahead = [(None, raw) for _, raw in ahead]
        self.has_voted = False
        if problem is None:
            return

        inform_of_unshared(self._job, problem)
        collator.take_all()
        rest = self._collated(chain(ahead, loaded), collator)
        self._unshared = EvaluationBatches(rest, self._job.peers.batch_group, self._trainer.args)
        for inputs in self._unshared:
            with self._replaying(self._evaluate(on_device_of(self._loader, inputs))) as kept_inputs:
                yield kept_inputs

    def _own_loader(self) -> Any:
        loader = self._loader
        if loader in self._persistent:
            return self._persistent[loader]
        collator = _TakingTurns(loader, self._trainer.data_collator, self._job.pipeline, self._job.num_pipelines)
        options = {"collate_fn": collator, "batch_size": loader.batch_size, "drop_last": loader.drop_last}
        base = loader_like(loader, loader.dataset, persistent_workers=self._keeps_processes, **options)
        own_loader = prepared_like(loader, base)
        if self._keeps_processes:
            self._persistent[loader] = own_loader
        return own_loader

    def _compare(self, batches: Sequence[_RawBatch]) -> str | None:
        """Return why the pipelines cannot divide these batches, or None."""
        order = checksum_of_order([[raw.pipeline, len(raw.request.rows), *raw.digests] for raw in batches])
        is_comparable = all(raw.samples is not None and None not in raw.digests for raw in batches)
        _, agreed = self._job.vote_in_evaluation(Round([order], None if is_comparable else _UNLIKE_SAMPLES))
        return _UNLIKE_SAMPLES if agreed.data is None else agreed.problem

    def _collated(self, loaded: Iterable[Loaded], collator: _TakingTurns) -> Iterator[Any]:
        """Yield all these batches, as Accelerate's loader would."""
        with closing(StartupProcess(options_of_loader(self._trainer.args, self._loader), [collator])) as side:
            for number, (present, following) in enumerate(pairwise(chain(loaded, [None]))):
                assert present is not None
                inputs, raw = present
                if inputs is None:
                    inputs = side.call(_TakingTurns.collate_copies, collator, raw.samples, raw.request)
                self._last = number if following is None else None
                with self._at_batch(number):
                    self._note_size(find_batch_size(inputs))  # type: ignore[no-untyped-call]
                    yield inputs

    @override
    def _is_last(self, number: int) -> bool:
        return number == self._last

    def _note_size(self, size: int | None) -> None:
        self.remainder: int = remainder_of_stream(self.remainder, size, self._trainer.args)

    @override
    def _evaluate(self, inputs: Any) -> list[Any]:
        size = find_batch_size(inputs)  # type: ignore[no-untyped-call]
        self._note_size(size)
        return [size, *super()._evaluate(inputs)]

    @override
    @contextmanager
    def _replaying(self, result: Sequence[Any]) -> Iterator[Any]:
        size, *values = result
        self._note_size(size)
        with super()._replaying(values) as inputs:
            if not inputs and size is not None:  # Trainer's loop counts a stream's samples by its inputs
                inputs = {"rows": torch.empty(size, 0, device="cpu")}
            yield inputs


class _TakingTurns(StreamCollator):
    """Collates a batch if it is this pipeline's turn."""

    def __init__(self, loader: Any, collator: Any, pipeline: int, pipelines: int) -> None:
        super().__init__(loader, collator)
        self._pipeline = pipeline
        self._shares = self._shared([0] * pipelines)
        self._pass_and_seed = self._shared([0, 0])

    def begin(self, seed: int, shares: Sequence[int]) -> None:
        """Begin a pass over the stream, whose batches the pipelines take in proportion to `shares`."""
        self._pass_and_seed[0] += 1
        self._pass_and_seed[1] = seed
        self._shares.copy_(torch.tensor(shares, device="cpu"))

    def take_all(self) -> None:
        """Collate every further batch of this pass."""
        self._shares[self._pipeline] = 1
        self._shares[: self._pipeline] = 0
        self._shares[self._pipeline + 1 :] = 0

    def __call__(self, samples: list[Any]) -> Loaded:
        present_pass, seed = self._pass_and_seed.tolist()
        process, count = self._count_batch(present_pass)
        # The processes yield in turn. Each starts with a different pipeline, so all of them collate for this pipeline.
        turns = _turns(tuple(self._shares.tolist()))
        pipeline = turns[(count + process) % len(turns)]
        request = Request.for_all(range(len(samples)), seed_of(seed, process, count))

        digests = tuple(map(sample_digest, spread_over(samples)))
        is_own = pipeline == self._pipeline
        kept = sealed(samples) if is_own or get_worker_info() is not None else samples
        raw = _RawBatch(pipeline, request, digests, kept)
        if not is_own and kept is not None:
            return None, raw
        return self._collate(samples, request), raw


@cache
def _turns(shares: tuple[int, ...]) -> list[int]:
    return assign(sum(shares), shares)
