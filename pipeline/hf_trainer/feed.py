"""The batches of one call of a Trainer's `train`, from its loader to the `Step` of each update.

With several pipelines, each reads its own rows (`own_rows.py`), and the ranks add up what they have counted
(`step_totals.py`). Otherwise, and for the reasons in `why_whole`, every rank reads the global batch.

Batches stay on the host, where counting needs no device synchronisation, unless a subclass's code would see them there.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

from pipeline.hf_trainer.batches import ROWS_REMEDY, Batch, Shares, Step, Usage, without_samples
from pipeline.hf_trainer.checks import is_overridden
from pipeline.hf_trainer.exchange import digest
from pipeline.hf_trainer.jobs import Jobs
from pipeline.hf_trainer.own_rows import EVERYTHING, IndexedRows, OwnRows, Portion, StreamRows
from pipeline.hf_trainer.row_reading import (
    Request,
    checksum_of_order,
    collate_of,
    drawing_from,
    has_stream,
    is_code_of,
    is_prepared,
    on_device_of,
    prepared_like,
    seed_of,
    why_whole,
)
from pipeline.hf_trainer.step_totals import StepTotals, main_shape, usage_of
from pipeline.torch_internals import tree_flatten

_SEEING_BATCHES = (  # the methods of Trainer that get a batch before the pipeline does
    *("get_batch_samples", "_get_num_items_in_batch", "training_step", "_prepare_inputs", "_prepare_input"),
    "floating_point_ops",
)


@dataclass(frozen=True)
class _Share:
    """A pipeline's rows of a batch, as the loader has read them.

    Attributes:
        leaves: the batch's values; `versions` has its tensors' version counters, which in-place writes increase.
    """

    request: Request
    usage: Usage
    leaves: list[Any]
    versions: list[int]

    def is_unchanged_in(self, inputs: Mapping[str, Any]) -> bool:
        leaves = _leaves_of(inputs)
        if len(leaves) != len(self.leaves) or _versions_of(leaves) != self.versions:
            return False
        return all(leaf is own for leaf, own in zip(leaves, self.leaves, strict=True))


class Feed:
    """Turns the loader's batches into each update's `Step`. Construct it before heturun wraps the trainer's methods.

    Args:
        run: the number of trainings that the trainer has started afresh before; each draws different random numbers.

    Attributes:
        batches: the batches of the current update that have reached `training_step`.
        has_own_resume: whether the program has replaced `get_resumed_dataloader`, which gets the loop's loader.
    """

    def __init__(self, trainer: Any, jobs: Jobs, run: int = 0) -> None:
        self.batches: list[Batch] = []
        self.has_own_resume = not is_code_of("transformers", trainer.get_resumed_dataloader)
        self._trainer = trainer
        self._jobs = jobs
        self._run = run
        self._epoch = 0
        self._compared_epoch: int | None = None
        self._collate: Any = None  # the global loader's collator; a callback may replace it
        self._has_own_sampling = is_overridden(trainer, "get_batch_samples")
        self._has_own_step = is_overridden(trainer, "training_step")
        is_seen = any(is_overridden(trainer, name) for name in _SEEING_BATCHES)
        self._stays_on_host = not is_seen and not callable(trainer.loss_is_mean_over)
        self._global_loader: Any = None
        self._loader: Any = None
        self._rows: OwnRows | None = None
        self._why_whole: str | None = None
        self._has_made_step = False
        self._is_packed = False
        self._short_updates = 0  # updates in a row whose whole batches have fewer rows than there are pipelines

        # State of the current update:
        self._shares: list[_Share] = []
        self._are_as_loaded = True  # whether the batches have reached `training_step` unchanged
        self._first_inputs: Any = None
        self._first_whole: Any = None  # the global batch, in the first update
        self._whole_usage: Usage | None = None  # usage of the global batches, if they have been read again

    # --- loading

    def loader_of_epoch(self, loader: Any, epoch: int) -> Any:
        """Return what Trainer's loop is to iterate in place of the loader of the global batches."""
        self._epoch = epoch
        if loader is not self._global_loader or collate_of(loader) is not self._collate:
            self.close()
            self._collate = collate_of(loader)
            self._global_loader = loader
            self._rows = self._own_rows_of(loader)
            self._loader = loader
            if self._stays_on_host and is_prepared(loader):
                self._loader = prepared_like(loader, loader.base_dataloader)
        if self._rows is None:
            return self._loader

        # The seed includes the step, so that a resumed epoch's loader processes do not repeat earlier random numbers.
        epoch_key = (self._trainer.args.seed, self._run, epoch)
        worker_seed = seed_of(*epoch_key, self._trainer.state.global_step, self._jobs.world.pipeline)
        self._rows.begin_epoch(epoch_key, worker_seed)
        self._rows.take_portion(self._portion())
        return self._rows.loader

    def _own_rows_of(self, loader: Any) -> OwnRows | None:
        trainer = self._trainer
        if self._jobs.world.num_pipelines == 1:
            return None
        self._why_whole = why_whole(loader, is_elastic=self._jobs.running.settings.elastic)
        if self._why_whole is None and has_stream(loader) and loader.batch_size == 1:
            self._why_whole = "the stream yields whole batches"
        if self._has_own_sampling:
            self._why_whole = f"{type(trainer).__name__} overrides get_batch_samples"
        if self.has_own_resume:
            self._why_whole = f"{type(trainer).__name__} overrides get_resumed_dataloader"
        if self._why_whole is not None:
            return None
        if has_stream(loader):
            return StreamRows(loader, trainer.data_collator, trainer.args, is_resumed=trainer.state.global_step > 0)
        return IndexedRows(loader, trainer.data_collator, trainer.args)

    def close(self) -> None:
        """End the processes of this pipeline's loader."""
        if self._rows is not None:
            self._rows.close()

    @property
    def _uses_one_ranks_batches(self) -> bool:
        return self._has_made_step and self._jobs.running.uses_one_ranks_batches

    def _portion(self) -> Portion:
        if self._uses_one_ranks_batches:
            return EVERYTHING
        job = self._jobs.running
        sizes = job.batch_sizes
        return Portion(sum(sizes[: job.pipeline]), sizes[job.pipeline], sum(sizes[job.pipeline + 1 :]))

    def load_update(self, load: Callable[..., Any], batches: Iterator[Any], count: int, device: Any) -> tuple[Any, Any]:
        """Return the next `count` batches and their `num_items_in_batch`. `load` is Trainer's `get_batch_samples`."""
        if self._stays_on_host:
            device = torch.device("cpu")
        self._shares = []
        self._whole_usage = None
        if self._rows is not None:
            self._rows.take_portion(self._portion())
            if self._compared_epoch != self._epoch and not self._uses_one_ranks_batches:
                self._rows.prepare_comparison()
            batches = itertools.starmap(self._take, self._rows.batches(batches))
        started = perf_counter()
        loaded, items = load(batches, count, device)
        self._note_loading(perf_counter() - started)
        stand_ins = [inputs for inputs, share in zip(loaded, self._shares, strict=False) if not share.request.rows]
        if stand_ins and items is not None:
            items = items - self._trainer._get_num_items_in_batch(stand_ins, device)
        return loaded, items

    def _note_loading(self, waited_s: float) -> None:
        """Report the time to read this pipeline's rows. Reading whole batches takes equally long for any share."""
        if not self._jobs.is_started:
            return
        requests = [share.request for share in self._shares]
        reads = [(request.read_s, len(request.rows)) for request in requests if request.read_s and request.rows]
        self._jobs.running.note_loading(waited_s, reads, processes=self.loader_processes)

    @property
    def loader_processes(self) -> int:
        loader = self._trainer.callback_handler.train_dataloader
        return int(getattr(getattr(loader, "base_dataloader", loader), "num_workers", 0))

    def _take(self, inputs: Any, request: Request) -> Any:
        inputs = self._placed(inputs)
        if hasattr(inputs, "items") and not self._uses_one_ranks_batches:
            leaves = _leaves_of(inputs)
            self._shares.append(_Share(request, usage_of(self._trainer, inputs), leaves, _versions_of(leaves)))
        return inputs

    def _placed(self, inputs: Any) -> Any:
        return inputs if self._stays_on_host else on_device_of(self._global_loader, inputs)

    # --- Trainer's `training_step`

    def drawing_own_numbers(self, place: str) -> AbstractContextManager[None]:
        """Return a context for a subclass's code "before" or "after" `training_step`, which may augment its rows."""
        index = len(self.batches) - (place == "after")
        if not self._has_own_step or index >= len(self._shares):
            return nullcontext()
        return drawing_from(seed_of(self._shares[index].request.seed, place), self._jobs.world.device)

    def add(self, inputs: Any) -> None:
        """Take a batch that has reached `training_step`."""
        index = len(self.batches)
        if not index:
            self._first_inputs = inputs
            self._are_as_loaded = True
        seed = None
        if index < len(self._shares):
            seed = self._shares[index].request.seed
            self._are_as_loaded &= not self._has_own_step or self._shares[index].is_unchanged_in(inputs)
        self.batches.append(self._batch_of(inputs, seed))

    def _batch_of(self, inputs: Any, seed: int | None) -> Batch:
        """Wrap `inputs` in a `Batch`. With a `seed`, each later collation or preparation gets its own random stream."""
        trainer = self._trainer
        device = self._jobs.world.device
        calls = itertools.count()

        def drawing(function: Callable[[Any], Any], argument: Any) -> Any:
            if seed is None:
                return function(argument)
            with drawing_from(seed_of(seed, next(calls)), device):
                return function(argument)

        collate = partial(drawing, trainer.data_collator)
        if self._stays_on_host:
            return Batch(inputs, collate, dict, is_for_another_device=device.type != "cpu")
        return Batch(inputs, collate, partial(drawing, trainer._prepare_inputs))

    def batch_to_start_on(self) -> Batch:
        """Return the first global batch; this pipeline's rows, if a subclass has changed them on their way."""
        if self._shares and self._are_as_loaded:
            return self._jobs.batch_of(self._read_first_whole())
        if self._stays_on_host:
            return self._jobs.batch_of(self._first_inputs)
        return self.batches[0]

    def _read_first_whole(self) -> Any:
        assert self._rows is not None
        if self._first_whole is None:
            self._first_whole = self._placed(self._rows.whole(self._shares[0].request))
        return self._first_whole

    def step(self, items: Any, *, is_scaled: bool, needs_loss_at_once: bool) -> Step:
        """Return the current update."""
        step = Step(list(self.batches), _as_number(items), is_scaled, needs_loss_at_once)
        if self._shares:
            requests = [share.request for share in self._shares]
            own_shares = Shares(
                samples=[len(request.rows) for request in requests],
                usage=[share.usage for share in self._shares],
                order=checksum_of_order([request.order for request in requests]),
                first_order=checksum_of_order([requests[0].order]) if has_stream(self._global_loader) else None,
                first_sample=requests[0].first_sample,
                digests=self._digests(),
                read_whole=partial(self._whole_step, step) if self._are_as_loaded else None,
            )
            step = step._replace(shares=own_shares)
        return step

    def _digests(self) -> list[int | None]:
        """Return what the ranks compare: a few samples when an epoch begins, and at the start a global batch too."""
        assert self._rows is not None
        if self._compared_epoch == self._epoch:
            return []
        self._compared_epoch = self._epoch
        digests = self._rows.digests(self._shares[0].request)
        if self._has_made_step:
            return digests
        whole = self._read_first_whole()
        shape = main_shape(self._trainer, whole)
        self._is_packed = shape[:1] == (1,) and len(self._shares[0].request.indices) > 1
        return [digest(without_samples(whole)), *digests]

    def _whole_step(self, step: Step) -> Step:
        assert self._rows is not None
        self._rows.take_portion(EVERYTHING)
        loaded = [self._placed(inputs) for inputs in self._rows.again([share.request for share in self._shares])]
        self._whole_usage = _sum([usage_of(self._trainer, inputs) for inputs in loaded])
        items = self._trainer._get_num_items_in_batch(loaded, self._jobs.world.device)
        return step._replace(batches=[self._batch_of(inputs, None) for inputs in loaded], items=_as_number(items))

    def after_update(self, totals: StepTotals) -> None:
        """Add the other pipelines' rows to Trainer's counts, and log it if every pipeline reads the whole batch."""
        trainer = self._trainer
        self._has_made_step = True
        self._first_whole = None
        if self._rows is not None:
            self._rows.end_update()
        if self._shares:
            counts_padding = trainer.args.include_num_input_tokens_seen != "non_padding"
            whole = self._whole_usage or totals.usage(is_packed=self._is_packed, counts_padding=counts_padding)
            own = _sum([share.usage for share in self._shares])
            trainer.current_flos += whole.flos - own.flos
            trainer.state.num_input_tokens_seen += whole.tokens - own.tokens

        pipelines = self._jobs.world.num_pipelines
        reason = self._why_whole
        if reason is None and self._uses_one_ranks_batches:
            reason = self._jobs.running.why_one_ranks_batches
        if reason is not None and pipelines > 1:
            self._jobs.running.peers.inform_once(
                f"each of the {pipelines} pipelines reads the whole global batch, not just its own rows, since {reason}"
            )
        if self._why_whole is not None:
            self._warn_of_idle_pipelines()

    def _warn_of_idle_pipelines(self) -> None:
        pipelines = self._jobs.world.num_pipelines
        is_short = all(batch.size < pipelines for batch in self.batches)
        self._short_updates = self._short_updates + 1 if is_short else 0
        if self._short_updates > 1:  # an epoch's last batch may well be short
            self._jobs.running.peers.warn_once(
                f"a global batch has fewer rows than the {pipelines} pipelines, so some of them idle; {ROWS_REMEDY}"
            )

    @property
    def has_shares(self) -> bool:
        """Whether the last update was read in shares, so that Trainer's counts cover all pipelines."""
        return bool(self._shares) and self._whole_usage is None


def _leaves_of(inputs: Mapping[str, Any]) -> list[Any]:
    return tree_flatten(list(inputs.items()))[0]


def _versions_of(leaves: Sequence[Any]) -> list[int]:
    return [leaf._version for leaf in leaves if isinstance(leaf, Tensor) and not leaf.is_inference()]


def _as_number(items: Any) -> float | None:
    return None if items is None else float(items)


def _sum(usage: Sequence[Usage]) -> Usage:
    return Usage(sum(part.flos for part in usage), sum(part.tokens for part in usage))
