"""Build BERT's pre-training samples from tokenised articles: masked pairs of sentence runs.

    [CLS] a a a a [SEP] b b b [SEP]        half of the time b follows a, otherwise it comes from another article

(Devlin et al., BERT, 2018, section 3.1 and appendix A.1; parameters as in NVIDIA's create_pretraining_data.py.)
All randomness comes from the `random.Random` given.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random

from pipeline.datasets.nlp.wordpiece import SPECIAL

Sentence = list[int]  # token ids
Article = list[Sentence]

NVIDIA_PREDICTIONS = 20  # NVIDIA's most masked tokens at length 128; shorter sequences get as many columns
# Shares of the chosen words that become [MASK] and that stay; the rest become random words.
MASK_SHARE = 0.8
KEEP_SHARE = 0.1


@dataclass(frozen=True)
class SpecialTokens:
    """The IDs of [CLS], [SEP] and [MASK], and of all ordinary tokens."""

    cls: int
    sep: int
    mask: int
    words: Sequence[int]


def special_tokens(vocabulary: Mapping[str, int]) -> SpecialTokens:
    """Return the ids of the special tokens and of the ordinary words."""
    words = [number for token, number in vocabulary.items() if token not in SPECIAL and not token.startswith("[unused")]
    return SpecialTokens(vocabulary["[CLS]"], vocabulary["[SEP]"], vocabulary["[MASK]"], words)


@dataclass(frozen=True, kw_only=True)
class SampleConfig:
    """The length and the masking rate of samples."""

    sequence_length: int = 128
    max_predictions: int | None = None
    masked_lm_prob: float = 0.15
    short_seq_prob: float = 0.1

    @property
    def predictions(self) -> int:
        """The most masked tokens of a sample: `max_predictions`, else enough for a full sequence."""
        return self.max_predictions or max(NVIDIA_PREDICTIONS, math.ceil(self.sequence_length * self.masked_lm_prob))


@dataclass(frozen=True)
class Sample:
    """One row of a shard before padding; `masked_ids` are the original tokens at the ascending `positions`."""

    ids: list[int]
    first_length: int  # length of segment 0, including the first [SEP]
    positions: list[int]
    masked_ids: list[int]
    not_next: bool


def make_samples(
    number: int, articles: Sequence[Article], *, recipe: SampleConfig, special: SpecialTokens, random: Random
) -> Iterator[Sample]:
    """Yield the samples of article `number`; random second segments come from the other articles."""
    for first, second, not_next in sentence_pairs(number, articles, recipe=recipe, random=random):
        truncate(first, second, recipe.sequence_length - 3, random)
        ids = [special.cls, *first, special.sep, *second, special.sep]
        positions, masked_ids = mask(ids, recipe=recipe, special=special, random=random)
        yield Sample(ids, len(first) + 2, positions, masked_ids, not_next)


def sentence_pairs(
    number: int, articles: Sequence[Article], *, recipe: SampleConfig, random: Random
) -> Iterator[tuple[Sentence, Sentence, bool]]:
    """Yield (first segment, second segment, not next); most pairs fill a sequence, a few are much shorter."""
    article = articles[number]
    room = recipe.sequence_length - 3
    target = random.randint(2, room) if random.random() < recipe.short_seq_prob else room
    start = 0
    while start < len(article):
        stop = _run(article, start, target)
        cut = start + (random.randint(1, stop - start - 1) if stop - start > 1 else 1)
        first = _joined(article[start:cut])
        if cut == stop or random.random() < 0.5:
            yield first, _random_segment(number, articles, target - len(first), random), True
            start = cut  # what was set aside for the second half is used later
        else:
            yield first, _joined(article[cut:stop]), False
            start = stop


def _run(article: Article, start: int, target: int) -> int:
    """The end of the shortest run of sentences from `start` with `target` tokens, or the end of the article."""
    tokens = 0
    for stop in range(start, len(article)):
        tokens += len(article[stop])
        if tokens >= target:
            return stop + 1
    return len(article)


def _random_segment(number: int, articles: Sequence[Article], length: int, random: Random) -> Sentence:
    """About `length` tokens, one sentence at least, from a random place in another article."""
    other = random.randrange(len(articles) - 1)
    article = articles[other + (other >= number)]
    start = random.randrange(len(article))
    return _joined(article[start : _run(article, start, length)])


def _joined(sentences: Article) -> Sentence:
    return [token for sentence in sentences for token in sentence]


def truncate(first: Sentence, second: Sentence, room: int, random: Random) -> None:
    """Drop tokens from either end of the longer segment, in place, until both fit into `room` tokens."""
    while len(first) + len(second) > room:
        longer = first if len(first) > len(second) else second
        longer.pop(0 if random.random() < 0.5 else -1)


def mask(
    ids: list[int], *, recipe: SampleConfig, special: SpecialTokens, random: Random
) -> tuple[list[int], list[int]]:
    """Mask tokens of `ids` in place; return their ascending positions and their original IDs.

    Of the chosen tokens, 80 % become [MASK], 10 % a random token, and 10 % stay.
    """
    separators = (special.cls, special.sep)
    candidates = [place for place, token in enumerate(ids) if token not in separators]
    wanted = max(1, round(len(ids) * recipe.masked_lm_prob))
    positions = sorted(random.sample(candidates, min(recipe.predictions, wanted, len(candidates))))
    originals = [ids[place] for place in positions]
    for place in positions:
        draw = random.random()
        if draw < MASK_SHARE:
            ids[place] = special.mask
        elif draw >= MASK_SHARE + KEEP_SHARE:
            ids[place] = random.choice(special.words)
    return positions, originals
