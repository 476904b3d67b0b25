"""How `heturun.Pipeline` opens the data sets and splits the batches that it is given. The first data start the job."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pipeline.api.evaluation import (
    as_batch,
    first_batch,
    loss_without_labels,
    named_sets,
    output_split,
    validation_split,
)
from pipeline.api.loop_data import LoopData, split_batch
from pipeline.api.loop_passes import Passes
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.frontend.cut import trial_conditions
from pipeline.frontend.generation import labelled_prompt
from pipeline.loading.batch_source import BatchSource, Order
from pipeline.loading.collate import Collate, Collator
from pipeline.loading.counting import Count
from pipeline.loading.loader import KeptFeeds
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.seeding import TRAIN, VALIDATION
from pipeline.loading.split import Split
from pipeline.loading.startup_process import end_startup_processes
from pipeline.loading.user_batches import UserData, prepare_data, prepare_own_batches
from pipeline.loading.user_data import Loaded, ignored_options, warn_of_ignored_options
from pipeline.models.min_batch_size import INDEPENDENT
from pipeline.models.replay.batch import Loss
from pipeline.stepped.calls import JobCall
from pipeline.stepped.job import SteppedJob
from pipeline.train.plan import Evaluation
from pipeline.train.run import loader_options

logger = get_logger(__name__, rank_zero_only=True)

_WITH_NEW_DATA = {  # keyed by the name of the `Pipeline` method
    "batches": JobCall.BATCHES_OF_NEW_DATA,
    "evaluate": JobCall.EVALUATE_NEW_DATA,
    "predict": JobCall.PREDICT_NEW_DATA,
}


class LoopInputs:
    """Opens data sets and splits batches. The keywords are the arguments of `Pipeline`.

    Args:
        has_workers: whether the user has given the number of loader processes, which then overrides a DataLoader's.

    Attributes:
        predicts_only: whether the model was cut on a batch without labels.
    """

    def __init__(
        self,
        job: SteppedJob,
        passes: Passes,
        *,
        loss: Loss | None,
        count: Count | None,
        collate: Collate | None,
        example: Any,
        evaluation: Evaluation,
        has_workers: bool,
    ) -> None:
        self.evaluation = evaluation
        self.predicts_only = False
        self._job = job
        self._passes = passes
        self._loss = loss
        self._count = count
        self._collate = collate
        self._processing_class = job.files.processing_class
        self._example = example
        self._conditions = trial_conditions(job.settings, job.world)
        self._data: dict[str, LoopData] = {}  # the latest data set for each purpose
        self._has_workers = has_workers
        self._has_warned_unsplit = False
        self._named_options: set[str] = set()  # ignored DataLoader options that a warning has named

    def named_sets(self, data: Any) -> dict[str, Any]:
        """Return name -> data set for the argument of `Pipeline.evaluate`."""
        if "batches" not in self._data:
            return named_sets(data, None)
        train = self._data["batches"]
        return named_sets(data, train.data, train.options)

    def open_for_training(self, loaded: Loaded, collate: Collate | None) -> LoopData:
        """Like `open`, but the DataLoader may be a new loader over a data set that is open already."""
        collate = loaded.collate or collate or self._collate
        self._name_ignored_options(loaded.loader, collate, "batches")
        options = self._options().following(loaded.loader)
        order = None if loaded.sampler is None else Order(loaded.sampler, self._job.settings.batch_size)
        loop_data = self._open(loaded.data, collate, "batches", "", options, order)
        return replace(loop_data, options=options.for_data(loaded.data, seed=self._job.settings.seed, split=TRAIN))

    def open(self, data: Any, collate: Collate | None, action: str, name: str = "") -> LoopData:
        """Return the readers of a data set. A new data set is compared between the ranks; the first starts the job."""
        collate = collate or self._collate
        self._name_ignored_options(data, collate, action)
        return self._open(data, collate, action, name, self._options())

    def _options(self) -> LoaderOptions:
        return loader_options(self._job.settings, self._job.world, is_given=self._has_workers)

    def _name_ignored_options(self, loader: Any, collate: Collate | None, action: str) -> None:
        ignored = ignored_options(loader, self._options(), has_collate=collate is not None, trains=action == "batches")
        if not self._named_options.issuperset(ignored):
            self._named_options.update(ignored)
            warn_of_ignored_options(ignored, f"the data of pipe.{action}")

    def _open(
        self,
        data: Any,
        collate: Collate | None,
        action: str,
        name: str,
        options: LoaderOptions,
        order: Order | None = None,
    ) -> LoopData:
        key = action + name
        self.check_has_loss(action)
        if key not in self._data or not self._data[key].is_for(data, collate):
            try:
                self._data[key] = self._open_new(data, collate, action, options, order)
            finally:
                end_startup_processes()
        return self._data[key]

    def _open_new(
        self, data: Any, collate: Collate | None, action: str, options: LoaderOptions, order: Order | None
    ) -> LoopData:
        trains = action == "batches"
        self._job.files.note_collator(collate)
        model_with_loss = self._job.model if self._loss is None else None
        collator = Collator(
            collate, model_with_loss, self.evaluation.label_names, processing_class=self._processing_class
        )
        source = BatchSource(
            data,
            collator,
            seed=self._job.settings.seed,
            split=TRAIN if trains else VALIDATION,
            options=options,
            batch_size=self._job.settings.batch_size,
        )
        if not len(source):
            raise UserError(f"pipe.{action} was given no samples; pass a non-empty data set")
        draws = source.digest_of_draws() if trains else None
        if source.stacks and source.loader_order is not None:
            order = source.loader_order
            with suppress(UserError):  # micro-batches of one sample need not stack
                source.probe(order)
        if not self._job.is_started and action == "predict":
            self.start_for_prediction(first_batch(source))
        if not self._job.is_started:
            self._start(self._prepare(data, collate, options, order))
        has_rows = not trains or source.traits.has_rows
        self._passes.make_way_for(action)
        self._job.agree(_WITH_NEW_DATA[action])
        split = replace(self._split_of(source, action), draws=draws)
        self._job.data_passes.admit(split, for_training=trains)
        if source.options.persistent:
            split = replace(split, kept_feeds=KeptFeeds([(split.inputs, split.targets)]))
        return LoopData(data, collate, source, split, source.options, has_rows)

    def _split_of(self, source: BatchSource, action: str) -> Split:
        data = self._job.data
        evaluation = self.evaluation
        if action == "evaluate":
            return validation_split(
                data, source, evaluation, called="the data set of pipe.evaluate", remedy="call pipe.predict"
            )
        if action == "predict":
            return output_split(data, source, evaluation.label_names)
        return data.split(source)

    def microbatches(self, batch: Any) -> list[tuple[Any, int]]:
        """Return the micro-batches of a step, with their numbers of samples."""
        microbatches = self._job.batch.microbatches[self._job.world.pipeline]
        min_samples = self._job.least_samples
        parts = split_batch(batch, microbatches, min_samples=min_samples, origin=self._passes.batch)
        counts = self._job.data.counts
        if counts is not None and self._job.checks_batches and not counts.are_proportional(parts):
            return [(batch, sum(samples for _, samples in parts))]
        if len(parts) != 1 or self._has_warned_unsplit:
            return parts
        _, samples = parts[0]
        possible_parts = min(microbatches, samples // min_samples)
        if possible_parts > 1:
            self._has_warned_unsplit = True
            logger.warning(
                "a batch runs as one micro-batch, since heturun cannot determine which of its values belong to which "
                "sample; make every tensor have one row per sample, or use heturun.fit, which collates each "
                "micro-batch separately"
            )
        return parts

    def check_has_loss(self, action: str) -> None:
        """Raise `UserError` if the action needs a loss, and the model was cut without one."""
        if self.predicts_only and action != "predict":
            raise UserError(
                f"pipe.{action} needs the loss, but the model was split using data without labels; "
                "call pipe.batches or pipe.evaluate first, or pass a labelled batch to Pipeline as example="
            )

    # --- starting the job

    def _prepare(self, data: Any, collate: Collate | None, options: LoaderOptions, order: Order | None) -> UserData:
        self._job.prepare_for_trials()
        return prepare_data(
            self._job.model,
            data,
            loss=self._loss,
            count=self._count,
            collate=collate,
            processing_class=self._processing_class,
            label_names=self.evaluation.label_names,
            seed=self._job.settings.seed,
            batch_size=self._job.settings.batch_size,
            microbatch_size=self._job.settings.batch_size,
            order=order,
            example=self._example,
            conditions=self._conditions,
            options=options,
        )

    def start_on_batch(self, batch: Any) -> None:
        """Start the job on a batch of the user's own."""
        parts, sizes = zip(*split_batch(batch, self._job.settings.num_microbatches, min_samples=2), strict=True)
        self._job.prepare_for_trials()
        prepared = prepare_own_batches(
            self._job.model,
            parts,
            loss=self._loss,
            count=self._count,
            example=self._example,
            conditions=self._conditions,
        )
        coupling = INDEPENDENT if self.predicts_only else None  # without a loss, there is nothing to test
        self._start(replace(prepared, own_batch=batch, own_batch_size=sum(sizes), coupling=coupling))

    def start_for_prediction(self, batch: Any) -> bool:
        """If this first batch has no labels, start the job on `example`, or else without a loss, and return True."""
        batch = as_batch(batch, None)
        self._job.prepare_for_trials()
        stand_in = loss_without_labels(self._job.model, self._loss, batch, self._conditions)
        if stand_in is None:
            return False
        if self._example is None:
            self._loss = stand_in
            self._count = None
            self.predicts_only = True
            self.evaluation = replace(self.evaluation, compute_metrics=None, label_names=None)
        self.start_on_batch(batch)
        return True

    def start_on_prompt(self, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        """Start the job on `example`, or else on the arguments of `generate`."""
        example = self._example
        if example is None:
            example = labelled_prompt(self._job.model, self._loss, args, kwargs)
        self.start_on_batch(example)

    def _start(self, prepared: UserData) -> None:
        self._job.start(prepared, loss=self._loss, evaluation=self.evaluation)
