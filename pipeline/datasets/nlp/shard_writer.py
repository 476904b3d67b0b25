"""Write one HDF5 shard of BERT's samples from articles.

    articles -> sentences -> WordPiece ids -> groups of articles -> masked sentence pairs, shuffled -> appended rows

Only one group is in memory at a time. A shard records what it was made from, so that a later run can keep it.
"""

import io
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, override

import h5py
import numpy as np
from numpy.typing import NDArray

from pipeline.datasets.nlp.article_store import ArticleStore
from pipeline.datasets.nlp.bert_samples import Article, Sample, SampleConfig, make_samples, special_tokens
from pipeline.datasets.nlp.sentence_splitter import sentences
from pipeline.datasets.nlp.wordpiece import Vocabulary
from pipeline.errors import UserError

UNFINISHED = ".unfinished"  # marker file that is next to the shards until all are written
GROUP_TOKENS = 1 << 19  # tokens in a group of articles that are paired and shuffled together
CACHED_WORDS = 1 << 16
PIECES = 4  # --long-sentences split limits a piece to 1/PIECES of a sequence, so that both segments fit
ROWS_PER_CHUNK = 32  # small chunks, so that reading one row decompresses little else
_RECORD = "heturun"  # the HDF5 attribute that holds a shard's source and statistics


class Written(NamedTuple):
    """Statistics of one shard.

    Attributes:
        tokens, unknown, cut: token counts of the shard's text: all, [UNK], and truncated.
        row_tokens, masked: the tokens in the shard's rows without the padding, and how many are to be predicted.
        not_next: the rows whose second segment is from another article.
    """

    rows: int
    tokens: int
    unknown: int
    cut: int
    row_tokens: int = 0
    masked: int = 0
    not_next: int = 0


def total(statistics: Iterable[Written]) -> Written:
    return Written(*map(sum, zip(*statistics, strict=True)))


@dataclass(frozen=True, kw_only=True)
class ShardWriter:
    """Writes shard n of `shards` from the articles n, n + shards, n + 2 shards ... of `store`.

    Attributes:
        source: a hash of all that the shards' contents depend on.
    """

    store: ArticleStore
    vocabulary: Vocabulary
    recipe: SampleConfig
    shards: int
    dup_factor: int
    seed: int
    splits_sentences: bool
    source: str

    def finished(self, path: Path) -> Written | None:
        """Return the statistics of the shard at `path`, if it was written from the same source."""
        try:
            with h5py.File(path, "r", locking="best-effort") as file:
                source, name, statistics = json.loads(file.attrs[_RECORD])
                # shards written by 0.4.0 lack this count
                not_next = int(np.count_nonzero(file["next_sentence_labels"]))
        except OSError, KeyError, ValueError:
            return None
        return Written(*statistics)._replace(not_next=not_next) if (source, name) == (self.source, path.name) else None

    def write(self, number: int, target: Path) -> Written:
        """Write a shard atomically."""
        partial = self.store.directory / target.name
        with _PatientFile(partial, "w+") as raw:
            with h5py.File(raw, "w") as file:
                statistics = []
                for arrays, written in self._row_groups(number, target.name):
                    _append(file, arrays)
                    raw.raise_if_failed()
                    statistics.append(written)
                file.attrs[_RECORD] = json.dumps([self.source, target.name, total(statistics)])
            raw.raise_if_failed()
            os.fsync(raw.fileno())
        partial.replace(target)
        return total(statistics)

    def _row_groups(self, number: int, name: str) -> Iterator[tuple[dict[str, NDArray[Any]], Written]]:
        """Yield the rows of each group of a shard's articles, with their statistics."""
        first_article = 0
        for group in _groups(self._tokenised(number)):
            if len(group) < 2:
                raise UserError(
                    f"{name}: {len(group)} non-empty articles, but at least 2 are needed; use fewer --shards"
                )
            arrays = to_arrays(self._samples(group, number, first_article), self.recipe)
            yield arrays, self._statistics(group, arrays)
            first_article += len(group)

    @property
    def _room(self) -> int:
        """The number of tokens in a sequence, not counting [CLS] and the two [SEP]."""
        return self.recipe.sequence_length - 3

    def _tokenised(self, number: int) -> Iterator[Article]:
        tokenizer = self.vocabulary.tokenizer()

        @lru_cache(CACHED_WORDS)  # no token spans a space, and most words recur
        def word_ids(word: str) -> list[int]:
            ids: list[int] = tokenizer.encode(word, add_special_tokens=False).ids
            return ids

        for paragraphs in self.store.read(range(number, self.store.count, self.shards)):
            lines = (sentence for paragraph in paragraphs for sentence in sentences(paragraph))
            encoded = ([token for word in line.split(" ") for token in word_ids(word)] for line in lines)
            article = [sentence for sentence in encoded if sentence]
            if self.splits_sentences:
                article = _in_pieces(article, self._room // PIECES)
            if article:
                yield article

    def _samples(self, group: Sequence[Article], number: int, first_article: int) -> list[Sample]:
        special = special_tokens(self.vocabulary.ids)
        samples: list[Sample] = []
        for repeat in range(self.dup_factor):
            for article in range(len(group)):
                random = Random(f"{self.seed} {number} {repeat} {first_article + article}")
                samples += make_samples(article, group, recipe=self.recipe, special=special, random=random)
        Random(f"{self.seed} {number}").shuffle(samples)
        return samples

    def _statistics(self, group: Sequence[Article], arrays: dict[str, NDArray[Any]]) -> Written:
        lines = [sentence for article in group for sentence in article]
        unknown = self.vocabulary.ids["[UNK]"]
        return Written(
            rows=len(arrays["input_ids"]),
            tokens=sum(map(len, lines)),
            unknown=sum(sentence.count(unknown) for sentence in lines),
            cut=sum(max(0, len(sentence) - self._room) for sentence in lines),
            row_tokens=int(np.count_nonzero(arrays["input_mask"])),
            masked=int(np.count_nonzero(arrays["masked_lm_positions"])),
            not_next=int(np.count_nonzero(arrays["next_sentence_labels"])),
        )


def _in_pieces(article: Article, longest: int) -> Article:
    """Split an article's sentences into pieces of at most `longest` tokens."""
    return [sentence[start : start + longest] for sentence in article for start in range(0, len(sentence), longest)]


def _groups(articles: Iterable[Article]) -> Iterator[list[Article]]:
    """Yield the articles in groups of about `GROUP_TOKENS` tokens; the last takes the rest, so that none is tiny."""
    full: list[Article] = []
    group: list[Article] = []
    tokens = 0
    for article in articles:
        group.append(article)
        tokens += sum(map(len, article))
        if full and len(group) > 1 and tokens >= GROUP_TOKENS // 4:
            yield full
            full = []
        if len(group) > 1 and tokens >= GROUP_TOKENS:
            full = group
            group = []
            tokens = 0
    yield full + group


def _append(file: h5py.File, arrays: dict[str, NDArray[Any]]) -> None:
    for key, array in arrays.items():
        if key in file:
            file[key].resize(len(file[key]) + len(array), axis=0)
            file[key][-len(array) :] = array
        else:
            width = array.shape[1:]
            file.create_dataset(
                key, data=array, compression="gzip", chunks=(ROWS_PER_CHUNK, *width), maxshape=(None, *width)
            )


class _PatientFile(io.FileIO):
    """A file that keeps its errors for later, because HDF5 crashes if the disk fills up while it is writing."""

    _error: OSError | None = None

    @override
    def write(self, data: Any, /) -> int:
        rest = memoryview(data).cast("B")
        size = len(rest)
        try:
            while rest:
                rest = rest[super().write(rest) :]
        except OSError as error:
            self._error = error
        return size

    @override
    def truncate(self, size: int | None = None, /) -> int:
        try:
            return super().truncate(size)
        except OSError as error:
            self._error = error
            return 0

    def raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error


def to_arrays(samples: Sequence[Sample], recipe: SampleConfig) -> dict[str, NDArray[np.signedinteger[Any]]]:
    """Return the six zero-padded arrays that `pipeline.datasets.nlp.bert_shards` reads."""
    rows = len(samples)
    length = recipe.sequence_length
    predictions = recipe.predictions
    arrays: dict[str, NDArray[np.signedinteger[Any]]] = {
        "input_ids": np.zeros((rows, length), np.int32),
        "input_mask": np.zeros((rows, length), np.int8),
        "segment_ids": np.zeros((rows, length), np.int8),
        "masked_lm_positions": np.zeros((rows, predictions), np.int32),
        "masked_lm_ids": np.zeros((rows, predictions), np.int32),
        "next_sentence_labels": np.array([sample.not_next for sample in samples], np.int8),
    }
    for row, sample in enumerate(samples):
        arrays["input_ids"][row, : len(sample.ids)] = sample.ids
        arrays["input_mask"][row, : len(sample.ids)] = 1
        arrays["segment_ids"][row, sample.first_length : len(sample.ids)] = 1
        arrays["masked_lm_positions"][row, : len(sample.positions)] = sample.positions
        arrays["masked_lm_ids"][row, : len(sample.masked_ids)] = sample.masked_ids
    return arrays
