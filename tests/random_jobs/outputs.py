"""What a script computes with its model: logits, the loss, a metric and generated tokens."""

from collections.abc import Mapping

import torch
from torch.nn import functional as F

from tests.random_jobs.data import collate, ignored_label, prediction_rows


def labels_of(batch):
    if isinstance(batch, Mapping):
        return batch["labels"]
    return batch[1]


def logits_of(model, batch):
    if isinstance(batch, Mapping):
        return model(**batch).logits
    return model(batch[0])


def _targets(job, labels):
    """Return the labels that belong to the logits of each position."""
    if job.task == "causal":
        return F.pad(labels[:, 1:], (0, 1), value=ignored_label(job))
    return labels


def count_targets(job, batch):
    return (_targets(job, labels_of(batch)) != ignored_label(job)).sum()


def own_loss(job, logits, labels, reduction="mean"):
    class_weights = 1.0 + torch.arange(logits.shape[-1]) % 3
    if job.own_loss == "noisy":  # too faint to show beside the reference's own draws
        logits = logits + 1e-9 * torch.randn_like(logits)
    loss = F.cross_entropy(
        logits.flatten(0, -2),
        _targets(job, labels).flatten(),
        weight=class_weights if job.own_loss == "class weights" else None,
        ignore_index=ignored_label(job),
        label_smoothing=0.1,
        reduction="sum" if job.own_loss == "sum" else reduction,
    )
    if job.own_loss == "sum":
        return loss / 50
    if job.own_loss == "rare positives":  # about one sample in eight
        positives = labels.reshape(len(labels), -1).clamp(min=0).sum(1) % 8 == 1
        return loss / (1 + positives.sum())
    if job.own_loss == "contrastive":
        features = logits if logits.dim() == 2 else logits[:, -1 if job.padding == "left" else 0]
        features = F.normalize(features)
        return loss + F.cross_entropy(features @ features.T, torch.arange(len(features)))
    return loss


def loss_of(job, model, batch):
    if job.loss == "own":
        return own_loss(job, logits_of(model, batch), labels_of(batch))
    if isinstance(batch, Mapping):
        return model(**batch).loss
    return F.cross_entropy(logits_of(model, batch), labels_of(batch))


def _first_output(outputs):
    if isinstance(outputs, tuple):
        outputs = outputs[0]
    return torch.as_tensor(outputs)


def reduced_logits(outputs, labels=None):
    return _first_output(outputs).logsumexp(-1)


def score(job, outputs, labels):
    """Return a metric that is continuous, and depends on the order of the rows."""
    values = _first_output(outputs)
    labels = torch.as_tensor(labels)
    if values.dim() > labels.dim():
        values = reduced_logits(values)
    is_counted = (labels != -100) & (labels != ignored_label(job))  # batches are joined with -100
    row_sums = torch.where(is_counted, values, 0).reshape(len(labels), -1).sum(1)
    row_weights = torch.arange(1.0, len(labels) + 1) / len(labels)
    return float(row_sums @ row_weights / is_counted.sum())


def metric_options(job):
    """Return the arguments for metrics, which `fit`, `Pipeline` and Trainer name alike."""
    options = {}
    if job.metrics:
        options["compute_metrics"] = lambda prediction: {"score": score(job, *prediction)}
    if job.metrics == "reduced":
        options["preprocess_logits_for_metrics"] = reduced_logits
    return options


def without_padding(job, predictions):
    """Return the predictions for the real positions of `prediction_rows`; the others depend on the batches."""
    predictions = _first_output(predictions)
    if job.task in ("classes", "images"):
        return predictions
    batch = collate(job, prediction_rows(job))
    return predictions[batch["attention_mask"].bool()]


@torch.no_grad()
def predicted_logits(job, model):
    batch = collate(job, prediction_rows(job))
    return without_padding(job, logits_of(model.eval(), batch))


def generated_tokens(job, model):
    """Return how anything with a `generate` method continues two prompts, if the job generates."""
    if not job.generate:
        return None
    prompts = torch.tensor([[0, 5, 6, 7], [8, 9, 10, 11]])
    return model.generate(
        input_ids=prompts,
        attention_mask=(prompts > 0).long(),
        min_new_tokens=3,
        max_new_tokens=3,
        do_sample=False,
        num_beams={"greedy": 1, "beams": 2}[job.generate],
    )
