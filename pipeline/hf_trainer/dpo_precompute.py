"""`precompute_ref_log_probs` of TRL's `DPOTrainer`.

TRL's constructor would run the whole model on every rank. Here the data sets get their columns from the stages, when
training or an evaluation begins, and before a checkpoint has replaced the weights.

The columns are not cached, so a resume computes them again. With several stages, such a run cannot resume a checkpoint
of the stock class.
"""

import hashlib
import math
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any

import torch
from accelerate.utils import send_to_device
from transformers.utils.logging import tqdm

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.hf_trainer.batches import microbatch
from pipeline.hf_trainer.differing_data import SEED_REMEDY
from pipeline.hf_trainer.dpo import COLUMNS
from pipeline.hf_trainer.job import TrainerJob
from pipeline.hf_trainer.jobs import Jobs
from pipeline.hf_trainer.loader_processes import options_of_arguments
from pipeline.hf_trainer.trl_metrics import trl_class
from pipeline.hf_trainer.whole.handover import Handover
from pipeline.loading.startup_process import StartupProcess
from pipeline.loading.user_data import has_batched_transform

MICROBATCHES_PER_STAGE = 4  # micro-batches per stage in one pass; the pipeline drains after each pass
_TOKEN_COLUMNS = ("prompt_ids", "chosen_ids", "rejected_ids")


class Precomputing:
    """Postpones a trainer's `precompute_ref_log_probs`; does nothing for a trainer without that option."""

    def __init__(self, trainer: Any, jobs: Jobs, handover: Handover) -> None:
        self._trainer = trainer
        self._jobs = jobs
        self._handover = handover
        self._must_precompute = False

    def postpone(self) -> None:
        """Keep TRL's constructor from precomputing; call it after the constructor of transformers' Trainer has run."""
        trainer = self._trainer
        is_dpo = getattr(trl_class(trainer), "__name__", None) == "DPOTrainer"  # KTO has the argument too
        self._must_precompute = is_dpo and bool(trainer.args.precompute_ref_log_probs)
        if self._must_precompute:
            patches.DPO_PRECOMPUTE.set(trainer, _precompute_ref_logps=self._with_reference)

    def run_if_due(self) -> None:
        """Give the constructor's data sets their columns, unless that is already done; all ranks call it."""
        if not self._must_precompute:
            return
        self._must_precompute = False
        trainer = self._trainer
        with patches.ONE_OPTIMIZER.applied(trainer, create_optimizer=partial(type(trainer).create_optimizer, trainer)):
            self._jobs.current()
        with self._handover.taking_model():
            trainer.train_dataset = self._with_reference(trainer.train_dataset, "train")
            if isinstance(trainer.eval_dataset, dict):
                trainer.eval_dataset = {
                    name: self._with_reference(data, name) for name, data in trainer.eval_dataset.items()
                }
            elif trainer.eval_dataset is not None:
                trainer.eval_dataset = self._with_reference(trainer.eval_dataset, "eval")

    def _with_reference(self, dataset: Any, name: str, batch_size: int | None = None) -> Any:
        """Return the data set with the columns, or unchanged during the constructor. `batch_size` is ignored."""
        if not hasattr(dataset, "__len__"):
            raise UserError(
                f"precompute_ref_log_probs=True cannot add columns to the {name} data, which are a stream; "
                "pass a Dataset, or remove the option"
            )
        if self._must_precompute:
            return dataset
        dataset = dataset.remove_columns([column for column in COLUMNS if column in dataset.column_names])
        with self._handover.taking_model():
            job = self._jobs.ensure_started()
            job.synchronise()
            if not job.peers.are_alike(_checksum(dataset)):
                raise UserError(
                    f"precompute_ref_log_probs=True needs the same {name} samples in the same order on all ranks; "
                    f"{SEED_REMEDY}"
                )
            with job.passes.with_fixed_weights():
                parts = self._reference_of_rows(job, dataset, name)
        # `add_column` would run the transform on a filtered data set, and store the results.
        if has_batched_transform(dataset):
            dataset = dataset.with_format(None).flatten_indices().with_format(**_format_of(dataset))
        for column in COLUMNS:
            dataset = dataset.add_column(column, torch.cat([part[column] for part in parts]).float().numpy())
        return dataset

    def _reference_of_rows(self, job: TrainerJob, dataset: Any, name: str) -> list[Mapping[str, Any]]:
        """Return the columns of all micro-batches. The pipelines take passes in turn, unless the job is elastic."""
        batch = job.batch
        size = min(math.ceil(samples / count) for samples, count in zip(batch.sizes, batch.microbatches, strict=True))
        rows_per_pass = size * MICROBATCHES_PER_STAGE * max(job.world.placement.depths)
        pipelines = 1 if job.settings.elastic else job.num_pipelines
        rows = range(len(dataset))
        passes = (rows[start : start + rows_per_pass] for start in rows[::rows_per_pass])

        parts: list[Mapping[str, Any]] = []
        args = self._trainer.args
        collator = self._trainer.data_collator
        is_silent = args.disable_tqdm or not job.is_main
        with (
            closing(StartupProcess(options_of_arguments(args, dataset), [dataset, collator])) as reader,
            tqdm(total=len(rows), desc=f"Reference log probs of the {name} data", disable=is_silent) as progress,
        ):
            while turn := list(islice(passes, pipelines)):
                local_parts = []
                if job.pipeline % pipelines < len(turn):
                    batches = reader.call(_collated, dataset, collator, turn[job.pipeline % pipelines], size)
                    local_parts = self._reference_pass(job, batches)
                for source, source_rows in enumerate(turn):
                    parts += job.peers.from_pipeline(source, local_parts) if pipelines > 1 else local_parts
                    progress.update(len(source_rows))
        return parts

    def _reference_pass(self, job: TrainerJob, batches: list[Any]) -> list[Any]:
        trainer = self._trainer
        reference = job.loss.reference
        assert reference is not None
        with job.call():
            if trainer.ref_model is None:
                return reference.in_stages(job.passes, [microbatch(inputs) for inputs in batches])
            on_device = (send_to_device(inputs, job.world.device) for inputs in batches)
            return [send_to_device(reference.columns(trainer.model, inputs), "cpu") for inputs in on_device]


def _collated(dataset: Any, collator: Callable[[list[Any]], Any], rows: range, size: int) -> list[Any]:
    samples = [dataset[row] for row in rows]
    return [collator(samples[start : start + size]) for start in range(0, len(samples), size)]


def _format_of(dataset: Any) -> dict[str, Any]:
    """Return the keywords of `with_format` that reproduce this data set's format."""
    keywords = dict(dataset.format)
    of_transform = keywords.pop("format_kwargs")
    return {**keywords, **of_transform}


def _checksum(dataset: Any) -> str:
    checksum = hashlib.sha256()
    for rows in dataset.with_format(None).iter(batch_size=1000):
        checksum.update(repr([rows.get(column) for column in _TOKEN_COLUMNS]).encode())
    return checksum.hexdigest()
