"""A job's samples, their order, and how they become batches."""

import random

import torch
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import IterableDataset, default_collate

from tests.random_jobs.models import VOCABULARY

MAX_LENGTH = 10


def ignored_label(job):
    return 0 if job.model == "own" else -100


def training_rows(job):
    return _rows(job, job.samples, seed=1)


def validation_rows(job):
    return _rows(job, 9, seed=2)


def prediction_rows(job):
    return _rows(job, 5, seed=3)


def _rows(job, count, seed):
    generator = torch.Generator().manual_seed(seed)
    return [_row(job, index, generator) for index in range(count)]


def _row(job, index, generator):
    length = 8
    if job.padding:
        length = MAX_LENGTH - index * 3 % 7
    tokens = torch.randint(3, VOCABULARY, (length,), generator=generator)
    labels = _labels(job, index, tokens)
    if job.task != "images":
        return {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": labels}
    image = torch.randn(1, 6, 6, generator=generator)
    if job.model == "cnn":
        return image, labels
    return {"pixel_values": image, "labels": labels}


def _labels(job, index, tokens):
    if job.task == "causal":
        labels = tokens.clone()
    elif job.task == "tags":
        labels = tokens % 3
    elif job.task in ("classes", "images"):
        labels = tokens[0] % 3
    else:
        labels = tokens.flip(0)
    if job.ignored_labels and labels.dim() == 1:
        prompt_length = 1 + index % 3
        labels[:prompt_length] = ignored_label(job)
    if job.ignored_labels == "rows" and index % 5 in (1, 2):  # two in a row, so that a micro-batch may have no label
        labels.fill_(ignored_label(job))
    return labels


def collate(job, rows):
    if job.task == "images":
        return default_collate(rows)
    fills = {"input_ids": 0, "attention_mask": 0, "labels": ignored_label(job)}
    return {key: _padded(job, [row[key] for row in rows], fills[key]) for key in rows[0]}


def _padded(job, tensors, fill):
    if tensors[0].dim() == 0:
        return torch.stack(tensors)
    if job.padding == "left":  # to a fixed length, since absolute positions would depend on the longest sample
        return torch.stack([F.pad(tensor, (MAX_LENGTH - len(tensor), 0), value=fill) for tensor in tensors])
    return pad_sequence(tensors, batch_first=True, padding_value=fill)


def sampled_order(job, epoch):
    """Return the indices that the job's own sampler draws for an epoch."""
    generator = random.Random(epoch)
    if job.order == "repeats":
        return generator.choices(range(job.samples), k=job.samples)
    return generator.sample(range(job.samples), job.samples)


class OwnSampler:
    def __init__(self, job):
        self.job = job
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(sampled_order(self.job, self.epoch))


class SizedSampler(OwnSampler):
    def __len__(self):
        return self.job.samples


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class SizedStream(Stream):
    def __len__(self):
        return len(self.rows)


def training_set(job):
    rows = training_rows(job)
    if job.order == "endless":
        return Stream(rows)
    if job.order == "stream":
        return SizedStream(rows)
    return rows
