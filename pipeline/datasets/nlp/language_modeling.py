"""WikiText-2 and the Penn Treebank for truncated BPTT: the text is split into parallel streams, read in windows.

    a b c d e f g h i j k l      2 streams, windows of 2      stream 0    a b | c d | e      targets    b c | d e | f
                                                              stream 1    g h | i j | k                 h i | j k | l

A sample is one window of one stream (`places` is the number of streams). A batch has one window of every stream, and
the next batch their successors. Both corpora are already tokenised; words are lower-cased and split at spaces. Every
line ends with <eos>, and a leading space counts as a word, as in ChocoSGD. (Merity et al. 2016, arXiv:1609.07843;
Marcus et al. 1993; Mikolov et al. 2010.)
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from pipeline.core.io.text_files import open_text
from pipeline.datasets.base import Options, Split, Splits, epoch_and_index, required_data_dir
from pipeline.errors import UserError
from pipeline.loading.loader import Key

UNKNOWN = "<unk>"
PADDING = "<pad>"
END = "<eos>"
IGNORE = -1  # the target beyond the end of a short window
PIECE = 35  # the default window length, in words


def load_wikitext2(options: Options) -> Splits:
    """Load wiki.train.tokens and wiki.valid.tokens from the data directory, or from torchtext's subdirectory."""
    return _load("wikitext2", "wiki.{}.tokens", ("", "wikitext-2", "wikitext-2/wikitext-2"), options)


def load_ptb(options: Options) -> Splits:
    """Load ptb.train.txt and ptb.valid.txt from the data directory, or from torchtext's subdirectory."""
    return _load("ptb", "ptb.{}.txt", ("", "penn-treebank"), options)


def _load(name: str, files: str, directories: Sequence[str], options: Options) -> Splits:
    train = files.format("train")
    valid = files.format("valid")
    remedy = f"pass --data DIR, a directory that contains {train} and {valid}"
    data_dir = required_data_dir(options.data_dir, what=name, remedy=remedy)
    corpus_dir = next(
        (data_dir / directory for directory in directories if (data_dir / directory / train).is_file()), None
    )
    if corpus_dir is None:
        raise UserError(f"{name}: no {train} in {data_dir}; {remedy}")
    text = list(words(corpus_dir / train))
    vocabulary = build_vocabulary(text)
    val = None
    if options.validation and (corpus_dir / valid).is_file():
        val = _split(numbered(words(corpus_dir / valid), vocabulary), vocabulary, options, apart=options.pipelines)
    elif options.validation:
        options.warn(f"{name}: no {valid} in {corpus_dir}; training continues without validation")
    return Splits(_split(numbered(text, vocabulary), vocabulary, options, apart=1), val)


def words(path: Path) -> Iterator[str]:
    """Yield the words of a file; raises `UserError` if it is not text."""
    with open_text(path) as lines:
        for line in lines:
            if line.startswith(" "):
                yield " "
            yield from line.lower().split()
            yield END


def build_vocabulary(text: Iterable[str]) -> dict[str, int]:
    """Map words to IDs: <unk>, <pad>, then by descending frequency, with ties in alphabetical order.

    >>> build_vocabulary("b a c b".split())
    {'<unk>': 0, '<pad>': 1, 'b': 2, 'a': 3, 'c': 4}
    """
    counts = Counter(text)
    known = sorted(counts.keys() - {UNKNOWN, PADDING}, key=lambda word: (-counts[word], word))
    return {word: number for number, word in enumerate((UNKNOWN, PADDING, *known))}


def numbered(text: Iterable[str], vocabulary: Mapping[str, int]) -> Tensor:
    """Return the word IDs, (words,) int64; unknown words become <unk>."""
    return torch.tensor([vocabulary.get(word, vocabulary[UNKNOWN]) for word in text])


def _split(text: Tensor, vocabulary: Mapping[str, int], options: Options, *, apart: int) -> Split:
    length = options.sequence_length or PIECE
    places = options.batch_size * options.pipelines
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
    """Split the text into `places` equal streams, padded at its end: (places, words per stream).

    Raises:
        UserError: a stream would have no word to predict.
    """
    width = math.ceil(len(text) / places)
    if width < 2:
        raise UserError(
            f"a text of {len(text)} words is too short for {places} parallel streams; "
            "use fewer pipelines or a smaller --batch-size"
        )
    return torch.nn.functional.pad(text, (0, width * places - len(text)), value=padding).view(places, width)


@dataclass(frozen=True, eq=False)
class BpttWindows:
    """Numbers the windows, of up to `length` words, of all streams.

    `apart` is 1 if a global batch has all streams. It is P if each of P pipelines reads a contiguous P-th of the
    samples, as in validation: then the first P-th of the streams comes first, to its end.

        2 streams, apart 1    a b   g h   c d   i j   e   k          apart 2    a b   c d   e     g h   i j   k
    """

    columns: Tensor  # (places, words)
    length: int
    apart: int = 1

    def __len__(self) -> int:
        return len(self.columns) * self.steps

    @property
    def steps(self) -> int:
        """The number of windows per stream."""
        return math.ceil((self.columns.shape[1] - 1) / self.length)

    def find(self, keys: Sequence[Key]) -> tuple[Tensor, Tensor]:
        """Return each sample's stream and the offset of its first word, both (samples,)."""
        indices = torch.tensor([epoch_and_index(key)[1] for key in keys])
        together = len(self.columns) // self.apart
        group = indices // (together * self.steps)
        within = indices % (together * self.steps)
        return group * together + within % together, within // together * self.length


@dataclass(frozen=True, eq=False)
class BpttInputs:
    """(words (time,), stream ()) int64; in a batch, time is the length of the longest window."""

    pieces: BpttWindows

    def __len__(self) -> int:
        return len(self.pieces)

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        words, places = self.together([epoch_and_index(key)])
        return words[0], places[0]

    def together(self, keys: list[tuple[int, int]]) -> tuple[Tensor, ...]:
        places, starts = self.pieces.find(keys)
        last = self.pieces.columns.shape[1] - 1  # the last word is only a target
        time = min(self.pieces.length, last - int(starts.min()))
        at = (starts[:, None] + torch.arange(time)).clamp(max=last)  # the targets ignore this padding
        return self.pieces.columns[places[:, None], at], places


@dataclass(frozen=True, eq=False)
class BpttTargets:
    """(next words (length,),) int64, with -1 beyond the end of the stream."""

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
