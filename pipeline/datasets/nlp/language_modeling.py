"""WikiText-2 and the Penn Treebank as text that is read on: at many places at once, piece by piece.

    a b c d e f g h i j k l      2 places, pieces of 2 words      place 0    a b | c d | e      next    b c | d e | f
                                                                  place 1    g h | i j | k              h i | j k | l

A sample is a piece of one place, and samples are numbered so that a batch has one of every place, and the next batch
the next ones (`BpttWindows`). Words are those between spaces, for both texts are tokenised, in small letters; every line
ends with <eos>, and one that begins with a space has that as its first word, as in ChocoSGD.
(Merity et al. 2016, arXiv:1609.07843; Marcus et al. 1993; Mikolov et al. 2010.)
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from pipeline.core.io.text_files import open_text
from pipeline.data.loader import Key
from pipeline.datasets.base import Options, Split, Splits, epoch_and_index, required_data_dir
from pipeline.errors import UserError

UNKNOWN, PADDING, END = "<unk>", "<pad>", "<eos>"
IGNORE = -1  # where a piece is shorter than others
PIECE = 35  # words, unless asked otherwise


def load_wikitext2(options: Options) -> Splits:
    """wiki.train.tokens and wiki.valid.tokens, in the folder or where torchtext puts them."""
    return _load("wikitext2", "wiki.{}.tokens", ("", "wikitext-2", "wikitext-2/wikitext-2"), options)


def load_ptb(options: Options) -> Splits:
    """ptb.train.txt and ptb.valid.txt, likewise."""
    return _load("ptb", "ptb.{}.txt", ("", "penn-treebank"), options)


def _load(name: str, files: str, folders: Sequence[str], options: Options) -> Splits:
    train, valid = files.format("train"), files.format("valid")
    remedy = f"give --data DIR with {train} and {valid} in it"
    given = required_data_dir(options.data_dir, what=name, remedy=remedy)
    found = next((given / folder for folder in folders if (given / folder / train).is_file()), None)
    if found is None:
        raise UserError(f"{name}: no {train} in {given}; {remedy}")
    text = list(words(found / train))
    vocabulary = build_vocabulary(text)
    val = None
    if options.validation and (found / valid).is_file():
        val = _split(numbered(words(found / valid), vocabulary), vocabulary, options, apart=options.pipelines)
    elif options.validation:
        options.warn(f"{name}: no {valid} in {found}; training goes on without validation")
    return Splits(_split(numbered(text, vocabulary), vocabulary, options, apart=1), val)


def words(path: Path) -> Iterator[str]:
    """The words of a file, one after the other; a `UserError` where it is not text."""
    with open_text(path) as lines:
        for line in lines:
            if line.startswith(" "):
                yield " "
            yield from line.lower().split()
            yield END


def build_vocabulary(text: Iterable[str]) -> dict[str, int]:
    """Word -> number: <unk>, <pad>, and the others from the most to the least frequent, equally frequent ones by name.

    >>> build_vocabulary("b a c b".split())
    {'<unk>': 0, '<pad>': 1, 'b': 2, 'a': 3, 'c': 4}
    """
    counts = Counter(text)
    known = sorted(counts.keys() - {UNKNOWN, PADDING}, key=lambda word: (-counts[word], word))
    return {word: number for number, word in enumerate((UNKNOWN, PADDING, *known))}


def numbered(text: Iterable[str], vocabulary: Mapping[str, int]) -> Tensor:
    """(words,) int64; what is not in the vocabulary is <unk>."""
    return torch.tensor([vocabulary.get(word, vocabulary[UNKNOWN]) for word in text])


def _split(text: Tensor, vocabulary: Mapping[str, int], options: Options, *, apart: int) -> Split:
    length, places = options.sequence_length or PIECE, options.batch_size * options.pipelines
    pieces = BpttWindows(batchify(text, places, padding=vocabulary[PADDING]), length, apart)
    return Split(
        inputs=BpttInputs(pieces),
        targets=BpttTargets(pieces),
        size=len(pieces),
        vocab_size=len(vocabulary),
        sequence_length=length,
        places=places,
    )


def batchify(text: Tensor, places: int, *, padding: int) -> Tensor:
    """(places, words of each): the text cut into as many equal parts, padded at its end.

    Raises:
        UserError: there is no word to predict in each of them.
    """
    width = -(-len(text) // places)
    if width < 2:
        raise UserError(
            f"a text of {len(text)} words cannot be read at {places} places at once; give fewer pipelines or a "
            f"smaller --batch-size"
        )
    return torch.nn.functional.pad(text, (0, width * places - len(text)), value=padding).view(places, width)


@dataclass(frozen=True, eq=False)
class BpttWindows:
    """The samples of a text, of up to `length` words.

    apart: 1 where all places come in one batch of all pipelines. Where P pipelines read a P-th of the samples each, one
        after the other, it is P: the first P-th of the places comes first, to its end.

        2 places, apart 1    a b   g h   c d   i j   e   k          apart 2    a b   c d   e     g h   i j   k
    """

    columns: Tensor  # (places, words)
    length: int
    apart: int = 1

    def __len__(self) -> int:
        return len(self.columns) * self.steps

    @property
    def steps(self) -> int:
        """Pieces of each place."""
        return -(-(self.columns.shape[1] - 1) // self.length)

    def find(self, keys: Sequence[Key]) -> tuple[Tensor, Tensor]:
        """Of each sample the place, and the first word there: (samples,) and (samples,)."""
        indices = torch.tensor([epoch_and_index(key)[1] for key in keys])
        together = len(self.columns) // self.apart
        group, within = indices // (together * self.steps), indices % (together * self.steps)
        return group * together + within % together, within // together * self.length


@dataclass(frozen=True, eq=False)
class BpttInputs:
    """(words (time,), place ()) int64; in a batch, time is that of the longest piece."""

    pieces: BpttWindows

    def __len__(self) -> int:
        return len(self.pieces)

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        words, places = self.together([epoch_and_index(key)])
        return words[0], places[0]

    def together(self, keys: list[tuple[int, int]]) -> tuple[Tensor, ...]:
        places, starts = self.pieces.find(keys)
        last = self.pieces.columns.shape[1] - 1  # is only predicted
        time = min(self.pieces.length, last - int(starts.min()))
        at = (starts[:, None] + torch.arange(time)).clamp(max=last)  # what a shorter piece has too much is not counted
        return self.pieces.columns[places[:, None], at], places


@dataclass(frozen=True, eq=False)
class BpttTargets:
    """(the word after each (length,),) int64, -1 behind the end of the text."""

    pieces: BpttWindows

    def __len__(self) -> int:
        return len(self.pieces)

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        (following,) = self.together([epoch_and_index(key)])
        return (following[0],)

    def together(self, keys: list[tuple[int, int]]) -> tuple[Tensor, ...]:
        places, starts = self.pieces.find(keys)
        last = self.pieces.columns.shape[1] - 1
        at = starts[:, None] + 1 + torch.arange(self.pieces.length)
        return (self.pieces.columns[places[:, None], at.clamp(max=last)].masked_fill(at > last, IGNORE),)
