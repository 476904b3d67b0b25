"""Log what a subclass records in `compute_loss`, which runs to its end on the last stage only, once per micro-batch.

compute_loss calls self.log(...)      the micro-batches' values are averaged, and all ranks log them once per batch
it stores values for its own `log`    they stay on the last stages, whose `log` supplies the entry for all ranks
"""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

import transformers

from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.hf_trainer.exchange import sendable
from pipeline.hf_trainer.trl_metrics import ByBatch, trl_class
from pipeline.stepped.peers import Peers

logger = get_logger(__name__)

Logs = dict[str, Any]
# What a subclass's `log` raises where its records are missing.
_WITHOUT_RECORDS = (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


def add_log_calls(sums: ByBatch, batch: int, weight: float, calls: Sequence[Mapping[str, Any]]) -> None:
    """Add the numbers that a micro-batch's loss has passed to `self.log` to the weighted sums of its batch."""
    for position, logs in enumerate(calls):
        of_batch = sums.setdefault(batch, {})
        for name, value in sendable(logs).items():
            if isinstance(value, int | float) and weight:
                for key, term in ((f"{position} sum {name}", weight * value), (f"{position} weight {name}", weight)):
                    of_batch[key] = of_batch.get(key, 0.0) + term


def mean_log_calls(sums: ByBatch) -> list[Logs]:
    """Return the calls of `self.log` for the whole batches, given the sums over all their micro-batches."""
    calls: dict[tuple[int, int], Logs] = {}
    for batch, of_batch in sums.items():
        for key, total in of_batch.items():
            position, kind, name = key.split(" ", 2)
            if kind == "sum":
                calls.setdefault((batch, int(position)), {})[name] = total / of_batch[f"{position} weight {name}"]
    return [calls[place] for place in sorted(calls)]


def log_from_last_stages(trainer: Any, peers: Peers, is_last_stage: bool, logs: Logs, *more: Any, **named: Any) -> None:
    """Run the subclass's `log`, and log on every rank the entries that it makes on the last stages. Collective."""
    entries: list[Logs] = []
    with patches.TRAINING_LOG.applied(transformers.Trainer, log=lambda _, logs, *__, **___: entries.append(logs)):
        try:
            type(trainer).log(trainer, logs, *more, **named)
        except _WITHOUT_RECORDS as error:
            if is_last_stage:
                raise
            logger.debug("the subclass's log() needs values that only the last stage records: %r", error)
            entries = entries or [logs]
    recorded = [sendable(entry) for entry in entries] if is_last_stage else None
    for position, shared in enumerate(peers.decide_on_lowest(recorded, _mean_over_pipelines)):
        if position == len(entries):
            entries.append({})
        entries[position].update(shared)
    for entry in entries:
        transformers.Trainer.log(trainer, entry, *more, **named)


def _mean_over_pipelines(by_rank: Sequence[list[Logs] | None]) -> list[Logs]:
    pipelines = [entries for entries in by_rank if entries]
    if not pipelines:
        return []
    means = []
    for position, entry in enumerate(pipelines[0]):
        versions = [entries[position] for entries in pipelines if position < len(entries)]
        means.append({name: _mean([version[name] for version in versions if name in version]) for name in entry})
    return means


def _mean(values: Sequence[Any]) -> Any:
    are_numbers = all(isinstance(value, int | float) for value in values)
    return fmean(values) if are_numbers and len(set(values)) > 1 else values[0]


def log_alone(trainer: Any, logs: Logs, *more: Any, **named: Any) -> None:
    """Run the subclass's `log`; fall back to the library's `log` if it fails on a rank without training's records."""
    entries = len(trainer.state.log_history)
    try:
        type(trainer).log(trainer, logs, *more, **named)
    except _WITHOUT_RECORDS as error:
        if len(trainer.state.log_history) > entries:
            raise
        logger.debug("the subclass's log() needs values that are recorded during training: %r", error)
        library_log(trainer, logs, *more, **named)


def library_log(trainer: Any, logs: Logs, *more: Any, **named: Any) -> None:
    """Log without the subclass's `log`."""
    library_class = trl_class(trainer) or transformers.Trainer
    library_class.log(trainer, logs, *more, **named)
