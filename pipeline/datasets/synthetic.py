"""Synthetic images and token sequences, generated on demand from their index.

Both are learnable, so a falling loss is meaningful. An image is noise added to a coarse pattern of its class. A token
sequence consists of two ascending runs; the second is "next" if it continues the first:

    [CLS] 7 8 9 10 11 [SEP] 12 13 14 15 [SEP]   next, label 0        (15 % of the tokens are masked)
    [CLS] 7 8 9 10 11 [SEP] 40 41 42 43 [SEP]   not next, label 1
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import override

import torch
from torch import Tensor

from pipeline.datasets.base import BatchSamples, Labels, Options, Split, Splits, epoch_and_index, generator_for
from pipeline.errors import UserError
from pipeline.loading.loader import Batch, Key

IGNORE = -1  # the label of a token that is not to be predicted, as in pipeline/datasets/nlp/bert_shards.py
PAD, UNK, CLS, SEP, MASK, FIRST_WORD = range(6)
MASKED_SHARE = 0.15
_TRAIN = 0
_VAL = 1


def load_images(options: Options) -> Splits:
    """Return synthetic images; by default 10,000 (and 1,000 for validation) of 3 x 32 x 32, in 10 classes."""
    samples = options.samples or 10_000
    val = _images(options, _VAL, max(1, samples // 10)) if options.validation else None
    return Splits(_images(options, _TRAIN, samples), val)


def load_tokens(options: Options) -> Splits:
    """Return masked sequences; by default 10,000 (and 1,000 for validation) of 128 tokens out of 30,522."""
    samples = options.samples or 10_000
    val = _tokens(options, _VAL, max(1, samples // 10)) if options.validation else None
    return Splits(_tokens(options, _TRAIN, samples), val)


def _images(options: Options, part: int, size: int) -> Split:
    classes = options.num_classes or 10
    labels = torch.randint(classes, (size,), generator=generator_for(options.seed, part))
    images = NoisyPatterns(labels, options.image_size or 32, options.seed, part)
    return Split(inputs=images, targets=Labels(labels), size=size, num_classes=classes)


@dataclass(frozen=True, eq=False)
class NoisyPatterns:
    """Image i is the enlarged 4x4 pattern of class labels[i] plus equally strong noise: about mean 0, variance 1."""

    labels: Tensor  # (size,)
    image_size: int
    seed: int
    part: int

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        _, index = epoch_and_index(key)
        label = int(self.labels[index])
        pattern = torch.randn(3, 4, 4, generator=generator_for(self.seed, label))
        at = torch.arange(self.image_size) * 4 // self.image_size
        noise = generator_for(self.seed, 1 + self.part, index)
        image = torch.randn(3, self.image_size, self.image_size, generator=noise)
        return (image.add_(pattern[:, at][:, :, at]).mul_(0.5**0.5),)


def _tokens(options: Options, part: int, size: int) -> Split:
    sequences = CountingSequences(size, options.sequence_length or 128, options.vocab_size or 30522, options.seed, part)
    return Split(
        inputs=TokenInputs(sequences),
        targets=TokenTargets(sequences),
        size=size,
        vocab_size=sequences.vocab_size,
        sequence_length=sequences.length,
        max_predictions=sequences.max_predictions,
    )


@dataclass(frozen=True)
class CountingSequences:
    """Generates the unmasked sequences and their masks."""

    size: int
    length: int
    vocab_size: int
    seed: int
    part: int

    def __post_init__(self) -> None:
        if self.length < 8 or self.vocab_size < FIRST_WORD + 8:
            raise UserError(
                f"synthetic sequences of {self.length} tokens from a vocabulary of {self.vocab_size} are not "
                f"supported; use 8 or more tokens and a vocabulary of {FIRST_WORD + 8} or more"
            )

    @property
    def max_predictions(self) -> int:
        """The maximum number of masked tokens in a sequence: six standard deviations above the mean."""
        mean = self.length * MASKED_SHARE
        return math.ceil(mean + 6 * math.sqrt(mean * (1 - MASKED_SHARE)))

    def draw(self, index: int) -> tuple[Tensor, Tensor, int, int]:
        """Return (tokens (length,), masked (length,) bool, position of the first [SEP], next sentence label)."""
        tokens, masked, not_next = self.draw_batch([index])
        return tokens[0], masked[0], self.middle, int(not_next[0])

    @property
    def middle(self) -> int:
        """The position of the first [SEP]."""
        return self.length // 2

    def draw_batch(self, indices: Sequence[int]) -> tuple[Tensor, Tensor, Tensor]:
        """Return (tokens (samples, length), masked (samples, length) bool, next sentence labels (samples,))."""
        words = self.vocab_size - FIRST_WORD
        first_and_jump = torch.empty(len(indices), 2, dtype=torch.int64)
        not_next = torch.empty(len(indices), dtype=torch.int64)
        uniform = torch.empty(len(indices), self.length)
        for index, own_words, own_label, own_uniform in zip(indices, first_and_jump, not_next, uniform, strict=True):
            generator = generator_for(self.seed, 1 + self.part, index)
            own_words.random_(words, generator=generator)
            own_label.random_(2, generator=generator)
            own_uniform.uniform_(generator=generator)
        first, jump = first_and_jump.unbind(1)
        counted = first[:, None] + torch.arange(self.length)
        counted[:, self.middle + 1 :] += (jump * not_next - 1)[:, None]
        tokens = counted % words + FIRST_WORD
        tokens[:, 0] = CLS
        tokens[:, self.middle] = SEP
        tokens[:, -1] = SEP
        masked = (uniform < MASKED_SHARE) & (tokens >= FIRST_WORD)
        masked[:, 1] |= ~masked.any(1)
        masked &= masked.cumsum(1) <= self.max_predictions
        return tokens, masked, not_next


@dataclass(frozen=True)
class _TokenSamples(BatchSamples):
    sequences: CountingSequences

    @override
    def __len__(self) -> int:
        return self.sequences.size


class TokenInputs(_TokenSamples):
    """BERT's inputs: (input_ids, segment_ids, input_mask), each (length,) int64."""

    @override
    def together(self, keys: list[tuple[int, int]]) -> Batch:
        tokens, masked, _ = self.sequences.draw_batch([index for _, index in keys])
        segments = torch.zeros_like(tokens)
        segments[:, self.sequences.middle + 1 :] = 1
        return tokens.masked_fill(masked, MASK), segments, torch.ones_like(tokens)


class TokenTargets(_TokenSamples):
    """BERT's targets: (labels (length,) int64 with -1 where nothing is masked, next sentence label () int64)."""

    @override
    def together(self, keys: list[tuple[int, int]]) -> Batch:
        tokens, masked, not_next = self.sequences.draw_batch([index for _, index in keys])
        return tokens.masked_fill(~masked, IGNORE), not_next
