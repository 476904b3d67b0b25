"""An evaluation whose batches the pipelines divide among themselves, in proportion to their shares of training.

    a round:   each pipeline reads and evaluates its batches ──► all exchange the results ──► Trainer's loop gets them

Apart from random numbers, the batches and the results are those of a single process, unless the code also keeps state
from a batch (`side_effects.py`) or waits for other ranks. Such code's round is undone, and from then on every pipeline
evaluates every batch. The same happens if the ranks' data differ, or if the data set ignores its indices.
"""

import heapq
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain, islice
from operator import itemgetter
from typing import Annotated, Any, NamedTuple
from weakref import WeakKeyDictionary, finalize

import torch
from accelerate.data_loader import DataLoaderStateMixin
from accelerate.state import GradientState
from accelerate.utils import send_to_device
from torch.utils.data import DataLoader

from pipeline.core import patches
from pipeline.core.agreement import Fold, decode_inner_record, encode_record
from pipeline.errors import UserError
from pipeline.hf_trainer.differing_data import COPIES, DATA_DIFFER, FirstSamples
from pipeline.hf_trainer.evaluation_batches import EvaluationBatches
from pipeline.hf_trainer.evaluation_steps import owners_of_attributes
from pipeline.hf_trainer.exchange import digest
from pipeline.hf_trainer.job import TrainerJob
from pipeline.hf_trainer.loader_processes import WorkerInit, options_of_loader, until_the_vote
from pipeline.hf_trainer.row_reading import (
    Request,
    Requests,
    RowReader,
    checksum_of_order,
    drawing_from,
    is_prepared,
    loader_like,
    on_device_of,
    own_seed_of,
    prepared_like,
    saved_generators,
    seed_of,
    spread_over,
)
from pipeline.hf_trainer.side_effects import SideEffects
from pipeline.hf_trainer.trl_metrics import add_evaluation_records, taking_evaluation_records
from pipeline.loading.startup_process import StartupProcess
from pipeline.models.replay.trial import checking_collectives
from pipeline.train.evaluation.last_stages import as_bytes, from_bytes

BATCHES_PER_ROUND = 4  # batches per round for a pipeline with an average share
_WAITS = "the evaluation code waits for other ranks"
_PURPOSE = "shared evaluation"  # this evaluation's entry in `ForwardPasses.storing_objects`


class _Start(NamedTuple):
    """What the ranks agree on before they divide a data set: `Round.data`, and their encoded `FirstSamples`."""

    data: Annotated[list[int | None] | None, Fold.SAME]
    first_samples: Annotated[Any, Fold.RECORD]


class Round(NamedTuple):
    """What the ranks agree on after each round, and also before each round of a stream.

    Attributes:
        data: the checksums by which the ranks compare their data; None if they differ.
        problem: why the round does not count; the text completes "since".
        lengths: the size of each rank's results, in bytes.
    """

    data: Annotated[list[int | None] | None, Fold.SAME] = []  # noqa: RUF012
    problem: Annotated[str | None, Fold.FIRST] = None
    stores_objects: Annotated[bool, Fold.ANY] = False
    lengths: Annotated[dict[int, int], Fold.MAX] = {}  # noqa: RUF012


class _Readers(NamedTuple):
    """The objects that read one pipeline's batches of an evaluation, and the samples that the ranks compare."""

    loader: DataLoader[Any]
    requests: Requests
    side: StartupProcess
    reader: RowReader


class _NeedsAllRanks(BaseException):
    """A step has called a collective of the whole job. Not an `Exception`, because the step might catch that."""


def assign(batches: int, sizes: Sequence[int]) -> list[int]:
    """Return the pipeline of each batch, such that any consecutive batches are divided in proportion to `sizes`.

    >>> assign(5, [4, 4]), assign(8, [6, 2])
    ([0, 1, 0, 1, 0], [0, 0, 0, 1, 0, 0, 0, 1])
    """
    taken = [0] * len(sizes)
    ends = sorted((1 / size, pipeline) for pipeline, size in enumerate(sizes) if size)
    pipelines = []
    for _ in range(batches):
        _, pipeline = ends[0]
        pipelines.append(pipeline)
        taken[pipeline] += 1
        heapq.heapreplace(ends, ((taken[pipeline] + 1) / sizes[pipeline], pipeline))
    return pipelines


class SharedEvaluation(DataLoaderStateMixin):  # type: ignore[misc]
    """Stands in for a loader. While Trainer's loop holds a batch, `prediction_step` returns that batch's result.

    Args:
        persistent: the readers whose processes outlive an evaluation, keyed by the loaders that they replace.
        keeps_processes: whether this loader's processes outlive the evaluation.
        own_step: the trainer's `prediction_step`, if the program has its own.

    Attributes:
        has_voted: whether the ranks have already voted on the current batch, and no rank had a signal.
    """

    def __init__(
        self,
        trainer: Any,
        job: TrainerJob,
        loader: Any,
        persistent: WeakKeyDictionary[Any, Any],
        *,
        keeps_processes: bool,
        own_step: Any,
        loss_only: bool,
        ignore_keys: list[str] | None,
    ) -> None:
        self.has_voted = False
        self.gradient_state = GradientState()
        self._trainer = trainer
        self._job = job
        self._loader = loader
        self._persistent = persistent
        self._keeps_processes = keeps_processes
        self._own_step = getattr(own_step, "__func__", own_step)
        self._preprocess = trainer.preprocess_logits_for_metrics  # saved: `evaluation.py` may unset it on the trainer
        self._loss_only = loss_only
        self._ignore_keys = ignore_keys
        self._reader = RowReader(loader, trainer.data_collator)
        self._seed = seed_of(zlib.crc32(torch.get_rng_state().numpy().tobytes()), trainer.state.global_step)
        collator_seed = own_seed_of(trainer.data_collator)  # a seed asks for the same masks in every evaluation
        self._loading_seed = self._seed if collator_seed is None else collator_seed
        self._sampled: Iterator[Sequence[Any]] = iter(())
        self._unshared: EvaluationBatches | None = None
        self._iteration = self._iterate()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._iteration

    def close(self) -> None:
        """Restore the trainer's methods, even if its loop has failed."""
        self._iteration.close()
        readers = self._persistent.get(self._loader)
        if readers is not None:  # the readers would keep this object alive, and so their own weak key
            readers.requests.use(lambda: iter(()))

    @property
    def checksum(self) -> int:
        """The checksum of the batches that all ranks have loaded."""
        return 0 if self._unshared is None else self._unshared.checksum

    def _iterate(self) -> Generator[Any]:
        job = self._job
        restore_generators = saved_generators(self._loader)
        own_batches, problem = self._begin_reading()
        if problem == COPIES:
            restore_generators()
        problem = problem or self._known_problem()

        left = range(len(self._indices))
        while left and problem is None:
            results, problem = self._run_round(left[: self._round_length], own_batches)
            for number, result in zip(left, results, strict=False):
                with self._at_batch(number), self._replaying(result) as inputs:
                    yield inputs
            left = left[len(results) :]
        self.has_voted = False
        del own_batches
        if problem is not None:
            inform_of_unshared(job, problem)
            yield from self._without_sharing(left)

    def _known_problem(self) -> str | None:
        return "the evaluation code stores Python objects" if _PURPOSE in self._job.passes.storing_objects else None

    @property
    def _round_length(self) -> int:
        # `batch_eval_metrics` is for logits that are too large to be kept.
        per_pipeline = 1 if self._trainer.args.batch_eval_metrics else BATCHES_PER_ROUND
        return per_pipeline * self._job.num_pipelines

    # --- reading

    @cached_property
    def _indices(self) -> list[Sequence[Any]]:
        return [tuple(indices) for indices in self._sampled]

    @cached_property
    def _pipelines(self) -> list[int]:
        return assign(len(self._indices), self._job.batch_sizes)

    def _request(self, number: int) -> Request:
        return Request.for_all(self._indices[number], seed_of(self._loading_seed, number))

    def _begin_reading(self) -> tuple[Iterator[Any], str | None]:
        """Return this pipeline's batches, and why the pipelines cannot divide them, if their data are the reason."""
        job = self._job
        readers = self._readers()
        try:
            readers.side.start()
            loaded = until_the_vote(readers.loader)  # its processes read while the compared samples are read
            samples = [index for indices in self._indices for index in indices]
            digests = readers.side.call(RowReader.digests, readers.reader, spread_over(samples))
        finally:
            if not self._keeps_processes:
                readers.side.close()
        first = list(islice(loaded, 1))
        own_batches = map(itemgetter(0), chain(first, loaded))

        first_sample = None
        if first and job.world.stage == 0:
            _, request = first[0]
            first_sample = request.first_sample
        data = [checksum_of_order(self._indices), *digests]
        _, agreed = job.vote_in_evaluation(_Start(data, encode_record(FirstSamples.of(first_sample, digests))))
        if agreed.data is None:
            return own_batches, DATA_DIFFER
        if decode_inner_record(FirstSamples, agreed.first_samples).are_copies:
            return own_batches, COPIES
        return own_batches, None

    def _new_loader(self, requests: Requests, worker_seed: int, **options: Any) -> DataLoader[Any]:
        loader = self._loader
        init = WorkerInit(loader.dataset, loader.worker_init_fn, worker_seed)
        return loader_like(loader, self._reader, batch_sampler=requests, worker_init_fn=init, **options)

    def _readers(self) -> _Readers:
        """Return the readers. Starting their loader draws the same global random numbers as starting the trainer's."""
        loader = self._loader
        if is_prepared(loader):
            loader.set_epoch(loader.iteration)

        def own_requests() -> Iterator[Request]:
            numbers = [number for number, pipeline in enumerate(self._pipelines) if pipeline == self._job.pipeline]
            for number in numbers:
                yield replace(self._request(number), notes_first_sample=number == numbers[0])

        def begin_sampling() -> Iterator[Request]:
            self._sampled = iter(loader.batch_sampler)
            return own_requests()

        readers: _Readers | None = self._persistent.get(loader)
        if readers is None:
            requests = Requests(loader.batch_sampler, begin_sampling)
            options = {"collate_fn": tuple, "persistent_workers": self._keeps_processes}
            own_loader = self._new_loader(requests, seed_of(self._seed, self._job.pipeline), **options)
            side = StartupProcess(options_of_loader(self._trainer.args, loader), [self._reader])
            readers = _Readers(own_loader, requests, side, self._reader)
            if self._keeps_processes:
                self._persistent[loader] = readers
                finalize(loader, side.close)
        readers.requests.use(begin_sampling)
        return readers

    def _without_sharing(self, numbers: range) -> Iterator[Any]:
        loader = self._loader
        requests = Requests(loader.batch_sampler, lambda: map(self._request, numbers))
        options = {"collate_fn": itemgetter(0), "generator": torch.Generator(), "persistent_workers": False}
        rest = prepared_like(loader, self._new_loader(requests, self._seed, **options))
        self._unshared = EvaluationBatches(rest, self._job.peers.batch_group, self._trainer.args)
        for inputs in self._unshared:
            with self._replaying(self._evaluate(on_device_of(loader, inputs))) as kept_inputs:
                yield kept_inputs

    @contextmanager
    def _at_batch(self, number: int) -> Iterator[None]:
        """Act as the innermost loader at this batch, from which Accelerate learns to trim the last batch's results."""
        self.begin()
        self.end_of_dataloader = is_prepared(self._loader) and self._is_last(number)
        try:
            yield
        finally:
            self.end()

    def _is_last(self, number: int) -> bool:
        return number == len(self._indices) - 1

    # --- a round

    def _run_round(self, numbers: range, own_batches: Iterator[Any]) -> tuple[list[Any], str | None]:
        """Return the results of these batches; if the round is discarded, no results and the reason."""
        job = self._job
        effects = self._watch()
        problems: list[str] = []
        own_results = []
        try:
            with drawing_from(seed_of(self._seed, numbers.start, job.pipeline), job.world.device):
                for number in numbers:
                    if self._pipelines[number] != job.pipeline:
                        continue
                    inputs = on_device_of(self._loader, next(own_batches))
                    if job.world.num_stages > 1 and not job.passes.are_alike(digest(inputs)):
                        problems.append(DATA_DIFFER)
                        break
                    with self._at_batch(number), self._keeping_to_this_pipeline(problems.append):
                        own_results.append(self._evaluate(inputs))
        except _NeedsAllRanks:
            problems.append(_WAITS)
        try:
            data = as_bytes(send_to_device(own_results, "cpu"))
        except UserError:
            data = as_bytes([])
            problems.append("the results contain objects that cannot be sent between ranks")

        problem = next(iter(problems), None) or effects.describe()
        stores_objects = problem is not None and effects.has_stored_an_object()
        vote, agreed = job.vote_in_evaluation(Round([], problem, stores_objects, {job.world.rank: len(data)}))
        self.has_voted = vote.signal is None
        if agreed.stores_objects:
            job.passes.storing_objects.add(_PURPOSE)
        if agreed.problem is not None:
            effects.undo()
            return [], agreed.problem
        by_pipeline = [iter(from_bytes(part)) for part in job.peers.from_all_pipelines(data, agreed.lengths)]
        return [next(by_pipeline[self._pipelines[number]]) for number in numbers], None

    def _watch(self) -> SideEffects:
        trainer = self._trainer
        job = self._job
        code = job.loss.added_to_state()
        owners = owners_of_attributes(trainer, job)
        if job.loss.is_custom or self._own_step is not None:
            code |= job.loss.own_code()
            code["prediction_step"] = self._own_step
        else:  # transformers' own step does not use what a model records about its last batch
            owners = {name: owner for name, owner in owners.items() if not name.startswith("model")}
        if not self._loss_only:
            code["preprocess_logits_for_metrics"] = self._preprocess
        return SideEffects(job.model, job.world.device, code, owners, job.loss.other_models())

    @contextmanager
    def _keeping_to_this_pipeline(self, note: Callable[[str], None]) -> Iterator[None]:
        """Suppress the operations that all ranks would have to do together, and report each to `note`."""
        trainer = self._trainer

        def check_group(group: Any, _: str) -> None:
            if self._job.peers.is_default_group(group):
                raise _NeedsAllRanks

        with ExitStack() as stack:
            stack.enter_context(checking_collectives(check_group))
            stack.enter_context(
                patches.ACCELERATOR.applied(trainer.accelerator, wait_for_everyone=partial(note, _WAITS))
            )
            stack.enter_context(
                patches.TRAINING_LOG.applied(trainer, log=lambda *_, **__: note("the evaluation code calls self.log"))
            )
            yield

    # --- a batch

    def _evaluate(self, inputs: Any) -> list[Any]:
        """Return what Trainer's loop needs of a batch. The loss stays on its device, which avoids a synchronisation."""
        trainer = self._trainer
        with taking_evaluation_records(trainer) as records:
            loss, logits, labels = trainer.prediction_step(
                trainer.model, inputs, self._loss_only, ignore_keys=self._ignore_keys
            )
        if logits is not None and trainer.preprocess_logits_for_metrics is not None:
            logits = trainer.preprocess_logits_for_metrics(logits, labels)
        kept_inputs: Mapping[str, Any] = {}
        if "inputs" in trainer.args.include_for_metrics:
            main_input = getattr(trainer.model, "main_input_name", "input_ids")
            kept_inputs = dict(inputs) if trainer.args.batch_eval_metrics else {main_input: inputs[main_input]}
        return [loss, *send_to_device([logits, labels, kept_inputs], "cpu"), records]

    @contextmanager
    def _replaying(self, result: Sequence[Any]) -> Iterator[Any]:
        """Let `prediction_step` return this result in the body, and yield the inputs that the metrics ask for."""
        trainer = self._trainer
        *values, records = result
        add_evaluation_records(trainer, records)
        device = self._job.world.device if trainer.args.batch_eval_metrics else "cpu"
        loss, logits, labels, inputs = send_to_device(values, device)
        with patches.SHARED_EVALUATION.applied(
            trainer, prediction_step=lambda *_, **__: (loss, logits, labels), preprocess_logits_for_metrics=None
        ):
            yield inputs


def inform_of_unshared(job: TrainerJob, reason: str) -> None:
    job.peers.inform_once(
        f"each of the {job.num_pipelines} pipelines reads and evaluates the entire evaluation set, since {reason}"
    )
