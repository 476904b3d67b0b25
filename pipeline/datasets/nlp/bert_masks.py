"""Views of a split's inputs and targets that redraw BERT's masks, or mark the masked positions for the model.

stored words      [CLS] the cat    sat [SEP]
input_ids         [CLS] the [MASK] sat [SEP] [PAD]
labels              -    -  cat     -    -     -
input_mask          1    1  1       1    1     0
marked input_mask   1    1  3       1    1     0        `PREDICTED` is added where there is a label

The head never sees the labels. The marks let it score a fixed number of positions, and cost the stages no further
bytes.
"""

from dataclasses import dataclass, replace
from typing import override

import numpy as np
import torch
from numpy.typing import NDArray

from pipeline.core.stateless_rng import draw
from pipeline.datasets.base import BatchSamples, Split
from pipeline.datasets.nlp.bert_samples import KEEP_SHARE, MASK_SHARE, SpecialTokens
from pipeline.datasets.nlp.bert_shards import IGNORE
from pipeline.errors import UserError
from pipeline.loading.damaged import readable_samples
from pipeline.loading.loader import Batch, Samples, read_batch
from pipeline.loading.read_once import read_once
from pipeline.models.labels import PREDICTED

Keys = list[tuple[int, int]]
_SEED_STREAM = 3  # distinct from the random streams of the two splits and of a user's sampler


def with_marked_positions(split: Split) -> Split:
    """Return the split with its masked positions marked in the input mask, for a head that scores no other position."""
    return replace(split, inputs=_MarkedInputs(split.inputs, split.targets))


@dataclass(frozen=True, eq=False)
class _MarkedInputs(BatchSamples):
    inputs: Samples
    targets: Samples

    @override
    def __len__(self) -> int:
        return len(self.inputs)

    @override
    def together(self, keys: Keys) -> Batch:
        ids, segments, attended = read_batch(self.inputs, keys)
        labels, _ = read_batch(self.targets, keys)
        return ids, segments, attended + PREDICTED * (labels != IGNORE)

    def unmarked(self, index: int) -> Batch:
        """Return the inputs without marks, so that a checkpoint's fingerprint of the data does not depend on them."""
        return self.inputs[0, index]

    def viewed(self) -> tuple[Samples, ...]:
        return self.inputs, self.targets


def with_dynamic_masks(split: Split, special: SpecialTokens, *, seed: int) -> Split:
    """Return the split with new masks in every epoch but the first; each masks as many tokens as the stored mask.

    A mask depends only on the seed, the epoch and the sample's index.

    Raises:
        UserError: the samples do not have these special tokens.
    """
    (example,) = readable_samples(split.inputs, 1)
    first_token = int(example[0][0])
    if first_token != special.cls:
        raise UserError(
            f"--dynamic-masking: the samples begin with token {first_token}, but the vocabulary's [CLS] is "
            f"{special.cls}; set --vocab to the vocabulary that the shards were made with"
        )
    masks = _DynamicMasks(split, special, seed)
    return replace(split, inputs=_Columns(masks, slice(0, 3)), targets=_Columns(masks, slice(3, 5)))


class _DynamicMasks:
    """Reads the three inputs and the two targets of samples, and masks them anew."""

    def __init__(self, split: Split, special: SpecialTokens, seed: int) -> None:
        self.split = split
        self._special = special
        self._words = np.array(special.words)
        self._seed = seed

    def read(self, keys: Keys) -> Batch:
        return read_once(self, tuple(keys), lambda: self._masked(keys))

    def _masked(self, keys: Keys) -> Batch:
        stored_ids, segments, attended = read_batch(self.split.inputs, keys)
        stored_labels, not_next = read_batch(self.split.targets, keys)
        was_masked = stored_labels.numpy() != IGNORE
        words = np.where(was_masked, stored_labels.numpy(), stored_ids.numpy())
        is_word = (attended.numpy() > 0) & (words != self._special.cls) & (words != self._special.sep)
        priority, treatment, replacement = self._uniform(keys, words.shape[1])

        priority[~is_word] = np.inf
        count = was_masked.sum(axis=1, keepdims=True)  # less than the length, since [CLS] has no label
        is_masked = priority < np.take_along_axis(np.sort(priority, axis=1), count, axis=1)
        is_first_epoch = np.array([[epoch == 0] for epoch, _ in keys])
        random_words = self._words[(replacement * len(self._words)).astype(np.int64)]
        ids = np.where(is_masked & (treatment < MASK_SHARE), self._special.mask, words)
        ids = np.where(is_masked & (treatment >= MASK_SHARE + KEEP_SHARE), random_words, ids)
        labels = np.where(is_masked, words, IGNORE)

        ids = np.where(is_first_epoch, stored_ids.numpy(), ids)
        labels = np.where(is_first_epoch, stored_labels.numpy(), labels)
        return torch.from_numpy(ids), segments, attended, torch.from_numpy(labels), not_next

    def _uniform(self, keys: Keys, length: int) -> NDArray[np.float64]:
        """Return three random numbers below 1 for every token, (3, samples, length)."""
        generators = (np.random.default_rng(draw(self._seed, _SEED_STREAM, epoch, index)) for epoch, index in keys)
        return np.stack([generator.random((3, length)) for generator in generators], axis=1)


@dataclass(frozen=True, eq=False)
class _Columns(BatchSamples):
    masks: _DynamicMasks
    columns: slice
    read_with_inputs = True

    @override
    def __len__(self) -> int:
        return self.masks.split.size

    @override
    def together(self, keys: Keys) -> Batch:
        return self.masks.read(keys)[self.columns]

    def viewed(self) -> tuple[Samples, ...]:
        return self.masks.split.inputs, self.masks.split.targets
