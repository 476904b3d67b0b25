"""The error that a Trainer raises where `auto_find_batch_size` would try again with a smaller batch."""

from collections.abc import Iterator
from contextlib import contextmanager
from textwrap import shorten
from typing import Any

from accelerate.utils.memory import should_reduce_batch_size

from pipeline.errors import UserError
from pipeline.hf_trainer.jobs import Jobs


@contextmanager
def explaining_lack_of_memory(trainer: Any, jobs: Jobs, *, is_evaluation: bool) -> Iterator[None]:
    """Turn an error after which `auto_find_batch_size` would start again into a `UserError`."""
    try:
        yield
    except RuntimeError as error:
        cause: BaseException | None = error
        if not should_reduce_batch_size(error):
            cause = error.__cause__  # transformers wraps the error of an evaluation
        if not trainer.args.auto_find_batch_size or not should_reduce_batch_size(cause):
            raise
        if is_evaluation:
            work = f"the evaluation after step {trainer.state.global_step}"
            remedy = "lower per_device_eval_batch_size, or set eval_accumulation_steps"
        else:
            work = f"step {trainer.state.global_step + 1}"
            remedy = _remedy_for_a_step(jobs)
        detail = shorten(str(cause), 160, placeholder=" ...")
        raise UserError(
            f"{work} needs more memory than {jobs.world.device} on {jobs.world.host} has available ({detail}), and "
            f"heturun does not retry with a smaller batch, despite auto_find_batch_size; {remedy}"
        ) from error


def _remedy_for_a_step(jobs: Jobs) -> str:
    other_ways = "use gradient checkpointing, shorter samples or more stages"
    present = ""
    if jobs.is_started:
        batch = jobs.running.batch
        count = batch.microbatches[jobs.world.pipeline]
        if count >= batch.sizes[jobs.world.pipeline]:
            return f"a micro-batch already has only one sample, so {other_ways}"
        present = f" than {count}"
    return f"use more --microbatches{present}, which keeps the batch size, or {other_ways}"
