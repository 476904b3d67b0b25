"""The training metrics of TRL's trainers, combined from the micro-batches' metrics.

TRL's `compute_loss` appends one value per batch to each list in `trainer._metrics`, and its `log` averages the lists.
Here `compute_loss` runs once per micro-batch, on the last stage of each pipeline. The values are means over different
things, so each metric has its rule. A metric that a further subclass adds is assumed to be a mean over the samples.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch

from pipeline.core import patches
from pipeline.loading.counting import Count

TOKENS = "num_tokens"  # a running total
_RECORDS = ("_metrics", "_stored_metrics")  # mode -> metric -> its value in each batch
RULES = {  # class -> metric -> "min", "max", or what it is a mean over
    "SFTTrainer": {"entropy": "labels", "mean_token_accuracy": "labels", "aux_loss": "labels"},
    "DPOTrainer": {
        "aux_loss": "samples",
        "entropy": "completion tokens",
        "logits/chosen": "chosen tokens",
        "logits/rejected": "rejected tokens",
        "mean_token_accuracy": "chosen tokens",
        "rewards/chosen": "samples",
        "rewards/rejected": "samples",
        "rewards/accuracies": "samples",
        "rewards/margins": "samples",
        "logps/chosen": "samples",
        "logps/rejected": "samples",
    },
    "RewardTrainer": {
        "min_reward": "min",
        "mean_reward": "samples",
        "max_reward": "max",
        "accuracy": "samples",
        "margin": "samples",
    },
    "KTOTrainer": {
        "kl": "samples",
        "entropy": "completion tokens",
        "logits/chosen": "chosen tokens",
        "logits/rejected": "rejected tokens",
        "rewards/chosen": "chosen samples",
        "logps/chosen": "chosen samples",
        "rewards/rejected": "rejected samples",
        "logps/rejected": "rejected samples",
        "aux_loss": "samples",
    },
}
_KNOWN_LOSSES = ("SFTTrainer", "DPOTrainer", "RewardTrainer")  # any other class's loss counts as custom
_MARGINS = "rewards/margins"

Numbers = Mapping[str, float]
ByBatch = dict[int, dict[str, float]]  # the index of a batch -> the name of a metric -> a value


@dataclass
class MetricTerms:
    """The metrics of some micro-batches, in a form that can be combined with those of the same batches' other parts."""

    sums: ByBatch = field(default_factory=dict)  # sums of the weighted values, and of the token counts
    weights: ByBatch = field(default_factory=dict)
    minima: ByBatch = field(default_factory=dict)
    maxima: ByBatch = field(default_factory=dict)


def trl_class(trainer: Any) -> Any:
    """Return the class of TRL that a trainer derives from, if heturun knows its loss and its evaluation; else None."""
    return _base_among(trainer, _KNOWN_LOSSES)


def has_trl_metrics(trainer: Any) -> bool:
    return _base_among(trainer, RULES) is not None


def _base_among(trainer: Any, names: Collection[str]) -> Any:
    bases = type(trainer).__mro__
    return next((base for base in bases if base.__name__ in names and base.__module__.startswith("trl.")), None)


class TrlMetrics:
    """Takes what the `compute_loss` of one of TRL's trainers records, and gives it back for whole batches.

    Attributes:
        names: the metrics' names, in the order of the log; every rank learns them in the start-up's trials.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        name = _base_among(trainer, RULES).__name__
        self._rules = RULES[name]
        self._is_unpaired = name == "KTOTrainer"
        self.names: dict[str, None] = {}

    @contextmanager
    def taking(self) -> Iterator[dict[str, float]]:
        """Keep the trainer's records unchanged; afterwards the yielded dict has the body's training metrics."""
        records: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        values: dict[str, float] = {}
        tokens = patches.TRL_RECORDS.original(self._trainer, "_total_train_tokens")
        with patches.TRL_RECORDS.applied(self._trainer, _metrics=records, _total_train_tokens=tokens):
            yield values
        for name, recorded in records["train"].items():
            if recorded and (name == TOKENS or name in self._rules):
                self.names[name] = None
            if recorded:
                values[name] = float(sum(recorded) / len(recorded))

    def add(self, terms: MetricTerms, batch: int, sizes: Numbers, values: Numbers) -> None:
        """Add a micro-batch to `terms`, given its `sizes_of` and its metrics. Without labels it has no metrics."""
        sums = terms.sums.setdefault(batch, {})
        weights = terms.weights.setdefault(batch, {})
        minima = terms.minima.setdefault(batch, {})
        maxima = terms.maxima.setdefault(batch, {})
        sums[TOKENS] = sums.get(TOKENS, 0) + sizes["tokens"]
        for name, value in values.items():
            rule = self._rules.get(name)
            if rule == "min":
                minima[name] = min(minima.get(name, value), value)
            elif rule == "max":
                maxima[name] = max(maxima.get(name, value), value)
            elif name != TOKENS:
                weight = sizes.get(rule or "samples", sizes["samples"])
                sums[name] = sums.get(name, 0.0) + weight * value
                weights[name] = weights.get(name, 0) + weight

    def of_batch(self, terms: MetricTerms, batch: int) -> Numbers:
        """Return a batch's metrics, given the terms of its micro-batches in all pipelines."""
        metrics = terms.minima[batch] | terms.maxima[batch]
        metrics[TOKENS] = round(terms.sums[batch][TOKENS])
        for name, weight in terms.weights[batch].items():
            metrics[name] = terms.sums[batch][name] / (weight or 1)
        if self._is_unpaired:  # a batch, and so also a part of it, may lack one kind of sample and its metrics
            if "rewards/chosen" in metrics and "rewards/rejected" in metrics:
                metrics[_MARGINS] = metrics["rewards/chosen"] - metrics["rewards/rejected"]
            return metrics
        of_subclass = {name: value for name, value in metrics.items() if name != TOKENS and name not in self._rules}
        # TRL, too, logs 0 for a mean over nothing.
        return {name: metrics.get(name, 0.0) for name in self.names} | of_subclass

    def record(self, metrics: Numbers) -> None:
        """Store in the trainer what its `compute_loss` would have recorded for a batch with these metrics."""
        trainer = self._trainer
        records = trainer._metrics["train"]
        for name, value in metrics.items():
            if name == TOKENS:
                patches.TRL_RECORDS.set(trainer, _total_train_tokens=trainer._total_train_tokens + value)
                records[name] = [trainer._total_train_tokens]
            else:
                records[name].append(value)


@contextmanager
def taking_evaluation_records(trainer: Any) -> Iterator[dict[str, Any]]:
    """Keep any TRL trainer's records unchanged; afterwards the yielded dict has the records that the body made."""
    taken: dict[str, Any] = {}
    records: dict[str, Any] = {}
    if any(base.__module__.startswith("trl.") for base in type(trainer).__mro__):
        names = [name for name in _RECORDS if isinstance(getattr(trainer, name, None), dict)]
        records = {name: defaultdict(lambda: defaultdict(list)) for name in names}
    with patches.TRL_RECORDS.applied(trainer, **records):
        yield taken
    for name, by_mode in records.items():
        taken[name] = {mode: dict(values) for mode, values in by_mode.items() if values}


def add_evaluation_records(trainer: Any, taken: Mapping[str, Any]) -> None:
    """Give the trainer the records of a batch that `taking_evaluation_records` has taken."""
    for name, by_mode in taken.items():
        for mode, metrics in by_mode.items():
            records = getattr(trainer, name)[mode]
            for metric, values in metrics.items():
                earlier = [] if metric == TOKENS else records.get(metric, [])
                earlier.extend(values)
                records[metric] = earlier


def sizes_of(inputs: Mapping[str, Any], samples: int, labels: Count | None) -> dict[str, int]:
    """Return the counts, such as of samples and tokens, that a micro-batch's metrics may be means over."""
    sizes = {"samples": samples, "tokens": 0}
    if labels is not None:
        sizes["labels"] = int(labels(inputs))
    if "attention_mask" in inputs:
        sizes["tokens"] = int(inputs["attention_mask"].sum())
    elif "position_ids" in inputs:
        sizes["tokens"] = inputs["position_ids"].numel()
    if "completion_mask" in inputs:
        predicted = inputs["completion_mask"][..., 1:]
        is_chosen = torch.arange(len(predicted), device=predicted.device) < len(predicted) // 2
        if "label" in inputs and len(inputs["label"]) == len(predicted):  # KTO's rows are not pairs
            is_chosen = torch.as_tensor(inputs["label"], dtype=torch.bool, device=predicted.device)
        sizes["chosen samples"] = int(is_chosen.sum())
        sizes["rejected samples"] = len(predicted) - sizes["chosen samples"]
        sizes["chosen tokens"] = int(predicted[is_chosen].sum())
        sizes["rejected tokens"] = int(predicted[~is_chosen].sum())
        sizes["completion tokens"] = sizes["chosen tokens"] + sizes["rejected tokens"]
    return sizes
