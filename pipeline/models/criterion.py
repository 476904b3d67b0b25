"""Losses taken in parts: summed over the micro-batches of a batch they are the loss of the whole batch.

    counts = criterion.count(targets of the whole batch)
    loss(batch) = sum over micro-batches of criterion(outputs, targets, counts)[0]

An ordinary mean cannot do that: micro-batches may differ in size (the last, short batch) and in how many of
their tokens are masked. So the normalisers are counted over the batch before it is split.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor

from pipeline.models.labels import IGNORE_INDEX, as_targets
from pipeline.models.layered import Tensors

TensorSums = dict[str, Tensor]
EVAL = "{epoch} EVAL  loss {loss:.4f} acc {acc:.4f}"  # the reference's line after a validation


class LogFormat(NamedTuple):
    """The log lines of a task, as templates of its means: at the end of an epoch, after a validation, of a window.

    Of an empty one there is no line.
    """

    train: str  # also {epoch}, {lr}, {seconds}
    validation: str  # also {epoch}
    window: str  # what stands after the speed


CLASSIFICATION_FORMAT = LogFormat(  # the reference's, and MXNet's Speedometer's
    "{epoch} TRAIN loss {loss:.4f} acc {acc:.4f} lr {lr:.2e}, time {seconds:.4f}", EVAL, "accuracy={acc:f}"
)

LANGUAGE_MODEL_FORMAT = LogFormat(
    "{epoch} TRAIN loss {loss:.4f} ppl {ppl:.2f} lr {lr:.2e}, time {seconds:.4f}",
    "{epoch} EVAL  loss {loss:.4f} ppl {ppl:.2f}",
    "perplexity={ppl:f}",
)

NO_LOG_LINES = LogFormat("", "", "")  # where somebody else says the same


class Criterion(Protocol):
    """A loss over a batch in parts, the sums from which the metrics of an epoch follow, and what is said of them.

    names: of the sums, "samples" among them. uneven: whether batches of equally many samples may have different counts.
    """

    @property
    def names(self) -> tuple[str, ...]: ...
    @property
    def uneven(self) -> bool: ...
    @property
    def wording(self) -> LogFormat: ...

    def count(self, targets: Tensors) -> Tensors:
        """The normalisers of a WHOLE batch, as 0-dimensional float tensors on the targets' device."""

    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        """This micro-batch's share of the batch's loss (float32), and detached sums to be added up by key."""

    def means(self, sums: Mapping[str, float]) -> dict[str, float]:
        """Metrics of everything added up: 'loss' and what else is logged; of no samples they are not a number."""


class Classification:
    """Softmax cross entropy, averaged as `F.cross_entropy` does over the labels that are not ignored.

    outputs: (scores (batch, classes, ...),); targets: (class numbers or probabilities,), see `pipeline.models.labels`.
    sums: loss, samples (the labels that count), correct, and correct5 ... for each k of top_k beyond 1. Where labels
    are probabilities, the most probable class is the correct one.

    Args:
        ignore_index: the label that is left out. None promises that there is none, which spares replicas one small
            exchange per update to count their labels.
    """

    def __init__(
        self,
        *,
        label_smoothing: float = 0.0,
        top_k: tuple[int, ...] = (1,),
        wording: LogFormat = CLASSIFICATION_FORMAT,
        ignore_index: int | None = IGNORE_INDEX,
    ) -> None:
        if not 0.0 <= label_smoothing < 1.0:
            raise ValueError(f"label smoothing {label_smoothing} is outside 0 <= x < 1")
        if any(k < 1 for k in top_k):
            raise ValueError(f"top-k needs k >= 1; got {top_k}")
        self.label_smoothing = label_smoothing
        self.top_k = tuple(k for k in top_k if k > 1)
        self.names = ("loss", "samples", "correct", *(f"correct{k}" for k in self.top_k))
        self.ignore_index = ignore_index
        self.uneven = ignore_index is not None
        self.wording = wording

    def count(self, targets: Tensors) -> Tensors:
        """(class numbers that are not ignored,) and, if the labels could be probabilities, their distributions.

        Only the scores tell which of the two a label of several dimensions is.
        """
        labels = targets[0]
        classes = self._counted(labels.long())
        return (classes,) if labels.dim() < 2 else (classes, _number_of(labels[:, :1]))

    def _counted(self, classes: Tensor) -> Tensor:
        return _number_of(classes) if self.ignore_index is None else (classes != self.ignore_index).sum().float()

    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        (scores, *_), (labels, *_) = outputs, targets  # the loss stays in float32 whatever autocast made of the scores
        check_values = labels.is_cpu or self.ignore_index is not None  # a GPU is not held up for the built-in data
        labels = as_targets(labels, scores, ignore_index=self.ignore_index, check_values=check_values)
        soft = labels.is_floating_point()
        ignored = IGNORE_INDEX if soft or self.ignore_index is None else self.ignore_index
        total = F.cross_entropy(
            scores.float(), labels, reduction="sum", ignore_index=ignored, label_smoothing=self.label_smoothing
        )
        with torch.no_grad():
            classes = labels.argmax(1) if soft else labels
            kept = classes != ignored
            sums = {
                "loss": total.detach(),
                "samples": kept.sum().float(),
                "correct": ((scores.argmax(1) == classes) & kept).sum(),
            }
            for k in self.top_k:
                best = scores.topk(min(k, scores.shape[1]), dim=1).indices  # (batch, k, ...)
                sums[f"correct{k}"] = ((best == classes[:, None]).any(1) & kept).sum()
        return _divided(total, counts[-1] if soft else counts[0]), sums

    def means(self, sums: Mapping[str, float]) -> dict[str, float]:
        samples = sums.get("samples", 0.0)
        result = {"loss": mean_of(sums, "loss", samples), "acc": mean_of(sums, "correct", samples)}
        return result | {f"acc{k}": mean_of(sums, f"correct{k}", samples) for k in self.top_k}


class BertPretraining:
    """Masked language model plus next sentence (Devlin et al. 2018, arXiv:1810.04805).

    loss = sum of token cross entropies / masked tokens of the batch + sentence cross entropies / batch.
    outputs: (prediction scores (batch, seq, vocab), sentence scores (batch, 2));
    targets: (token ids (batch, seq), `ignore` where nothing was masked; next sentence (batch,), 0 = follows).
    sums: lm (over tokens), masked, ns (over sequences), samples, correct (masked tokens) and ns_correct.
    """

    def __init__(self, *, ignore: int = -1) -> None:
        self.ignore = ignore
        self.names = ("samples", "lm", "masked", "correct", "ns", "ns_correct")
        self.uneven = True
        self.wording = LogFormat(  # the reference's; the two blanks after the loss are its own
            "{epoch} TRAIN loss {loss:.4f}  lm {lm:.4e} ns {ns:.4e} lr {lr:.4e}, time {seconds:.4f}",
            EVAL,
            "loss={loss:f}",
        )

    def count(self, targets: Tensors) -> Tensors:
        """(masked tokens, sequences)."""
        return self._masked(targets[0]), _number_of(targets[1])

    def _masked(self, labels: Tensor) -> Tensor:
        return (labels != self.ignore).sum().float()

    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        (scores, sentence, *_), (labels, follows, *_), (masked, samples) = outputs, targets, counts
        scores, labels = scores.flatten(0, -2), labels.flatten()  # (batch * seq, vocab), (batch * seq,)
        follows = follows.flatten()
        lm = F.cross_entropy(scores.float(), labels, reduction="sum", ignore_index=self.ignore)
        nsp = F.cross_entropy(sentence.float(), follows, reduction="sum")
        loss = _divided(lm, masked) + nsp / samples
        with torch.no_grad():
            sums = {
                "samples": _number_of(follows),
                "lm": lm.detach(),
                "masked": self._masked(labels),
                "correct": (scores.argmax(1) == labels).sum(),  # `ignore` is never an argmax
                "ns": nsp.detach(),
                "ns_correct": (sentence.argmax(1) == follows).sum(),
            }
        return loss, sums

    def means(self, sums: Mapping[str, float]) -> dict[str, float]:
        samples = sums.get("samples", 0.0)
        masked = max(sums.get("masked", 0.0), 1.0) if samples else 0.0  # where nothing was masked, it costs nothing
        lm, ns = mean_of(sums, "lm", masked), mean_of(sums, "ns", samples)
        hits = {"acc": mean_of(sums, "correct", masked), "ns_acc": mean_of(sums, "ns_correct", samples)}
        return {"loss": lm + ns, "lm": lm, "ns": ns, **hits}


class NextWord:
    """Softmax cross entropy of the next word, averaged over the words of the batch.

    outputs: (scores (batch, time, vocabulary),); targets: (words (batch, time or more), `ignore` where there is none,).
    Its perplexity is ChocoSGD's: exp(loss) of each micro-batch, and then their mean by the words in them, which is more
    than exp of the mean loss. sums: loss and ppl (over words), words, correct, and samples (places of the text).
    """

    def __init__(self, *, ignore: int = -1) -> None:
        self.ignore = ignore
        self.names = ("samples", "words", "loss", "ppl", "correct")
        self.uneven = False
        self.wording = LANGUAGE_MODEL_FORMAT

    def count(self, targets: Tensors) -> Tensors:
        """(words, at least 1,)"""
        return (self._words(targets[0]).clamp(min=1),)

    def _words(self, labels: Tensor) -> Tensor:
        return (labels != self.ignore).sum().float()

    def __call__(self, outputs: Tensors, targets: Tensors, counts: Tensors) -> tuple[Tensor, TensorSums]:
        scores = outputs[0].flatten(0, 1)  # (batch * time, vocabulary)
        labels = targets[0][:, : outputs[0].shape[1]].flatten()
        total = F.cross_entropy(scores.float(), labels, reduction="sum", ignore_index=self.ignore)
        with torch.no_grad():
            words = self._words(labels)
            sums = {
                "samples": _number_of(targets[0][:, 0]),
                "words": words,
                "loss": total.detach(),
                "ppl": (total.detach() / words.clamp(min=1)).exp() * words,
                "correct": (scores.argmax(1) == labels).sum(),
            }
        return total / counts[0], sums

    def means(self, sums: Mapping[str, float]) -> dict[str, float]:
        words = sums.get("words", 0.0)
        return {
            "loss": mean_of(sums, "loss", words),
            "ppl": mean_of(sums, "ppl", words),
            "acc": mean_of(sums, "correct", words),
        }


def mean_of(sums: Mapping[str, float], name: str, count: float) -> float:
    """A sum over a count; of nothing it is not a number."""
    return sums[name] / count if count else math.nan


def _divided(total: Tensor, count: Tensor) -> Tensor:
    """A summed loss over its count; 0 where nothing counts. A mean over replicas may be a count between 0 and 1."""
    return total / torch.where(count > 0, count, 1.0)


def _number_of(labels: Tensor) -> Tensor:
    return torch.full((), float(labels.numel()), device=labels.device)


CRITERIA: dict[str, Callable[..., Criterion]] = {
    "classification": Classification,
    "bert": BertPretraining,
    "text": NextWord,
}
