"""WordPiece: read or train a vocabulary, and build BERT's tokenizer from it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, trainers

from pipeline.core.io.hf_hub import fetch, is_hub_model_id, missing_owner_hint
from pipeline.core.io.text_files import open_text
from pipeline.core.limits import quoted
from pipeline.errors import UserError

VOCABULARY = "vocab.txt"
SPECIAL = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
ALPHABET = 1000  # characters that are kept in any case, the most frequent ones, as in BERT's own vocabulary
COVERAGE = 0.9995  # of the text, by the characters that are kept; more of them than ALPHABET where it needs them
_WORDS_PER_LINE = 1000


def read_tokens(path: Path) -> list[str]:
    """The lines of a vocab.txt, or of that of a model on the hub (`google-bert/bert-base-uncased`).

    A token's id is its line number. Spaces and tabs after a token, and blank lines at the end, are dropped. Only LF,
    CRLF and CR end a line: U+2028, U+0085 and their like can be tokens.

    Raises:
        UserError: no such file, or no text.
    """
    if is_hub_model_id(path):
        path = fetch(path, [VOCABULARY], option="--vocab") / VOCABULARY
    unreadable = f"{path}: not a readable vocabulary"
    remedy = "give a vocab.txt, one token a line"
    try:
        with open_text(path, remedy=remedy) as lines:
            tokens = [line.rstrip(" \t\n") or line.rstrip("\n") for line in lines]
    except UserError as error:
        raise UserError(f"{unreadable}: {str(error).removeprefix(f'{path}: ')}{missing_owner_hint(path)}") from error
    while tokens and not tokens[-1].strip(" \t"):
        tokens.pop()
    if not tokens:
        raise UserError(f"{unreadable}: it is empty; {remedy}")
    return tokens


def read_vocabulary(path: Path) -> dict[str, int]:
    """Return the token IDs of a vocab.txt.

    Raises:
        UserError: the file is missing or not text, lacks a special token, or repeats a token.
    """
    tokens = read_tokens(path)
    vocabulary = {token: number for number, token in enumerate(tokens)}
    missing = [token for token in SPECIAL if token not in vocabulary]
    if missing:
        raise UserError(f"{path}: no {missing[0]} in it; a BERT vocabulary has {', '.join(SPECIAL)}")
    if len(vocabulary) != len(tokens):
        twice = next(token for token, count in Counter(tokens).items() if count > 1)
        first, second, *_ = (number for number, token in enumerate(tokens, 1) if token == twice)
        what = quoted(twice) if twice else "an empty line"
        raise UserError(f"{path}: {what} occurs twice (lines {first} and {second}); give every token one line")
    return vocabulary


def tokenizer_for(vocabulary: dict[str, int], *, lowercase: bool) -> Tokenizer:
    """BERT's tokenizer: normalise, cut at white space and punctuation, longest pieces first."""
    tokenizer = Tokenizer(models.WordPiece(vocabulary, unk_token="[UNK]", max_input_chars_per_word=100))
    tokenizer.normalizer = normalizers.BertNormalizer(lowercase=lowercase)
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    return tokenizer


def train_vocabulary(
    lines: Iterable[str], size: int, *, lowercase: bool, character_coverage: float = COVERAGE
) -> list[str]:
    """Train a vocabulary of at most `size` tokens, deterministically; return them in the order of their IDs.

    The `tokenizers` trainer numbers continuations (##a) in hash-map order and breaks ties by number, so they are passed
    in beforehand in a fixed order. It also drops rare characters in random order, so it is given none.

    Raises:
        UserError: `size` is too small for the special tokens and the alphabet.
    """
    words = _count_words(lines, lowercase=lowercase)
    alphabet = _frequent_characters(words, coverage=character_coverage, room=size // 2)
    kept = {word: count for word, count in words.items() if alphabet.issuperset(word)}
    continuations = sorted({f"##{character}" for word in kept for character in word[1:]})
    least = len(SPECIAL) + len(continuations) + len({word[0] for word in kept})
    if size < least:
        raise UserError(f"a vocabulary of {size} does not hold the alphabet; give --train-vocab {least} or more")
    trainer = trainers.WordPieceTrainer(
        vocab_size=size, special_tokens=[*SPECIAL, *continuations], limit_alphabet=len(alphabet), show_progress=False
    )
    tokenizer = Tokenizer(models.WordPiece(unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.train_from_iterator(_repeated(kept), trainer)
    ids = tokenizer.get_vocab()
    return sorted(ids, key=ids.__getitem__)


def _count_words(lines: Iterable[str], *, lowercase: bool) -> Counter[str]:
    normalise = normalizers.BertNormalizer(lowercase=lowercase).normalize_str
    cut = pre_tokenizers.BertPreTokenizer().pre_tokenize_str
    words: Counter[str] = Counter()
    for line in lines:
        words.update(word for word, _ in cut(normalise(line)))
    if not words:
        raise UserError("no words to train a vocabulary on; give text with --input")
    return words


def _frequent_characters(words: Counter[str], *, coverage: float, room: int) -> set[str]:
    """The most frequent characters: ALPHABET of them, then more up to that coverage, if their tokens fit in `room`."""
    counts: Counter[str] = Counter()
    for word, count in words.items():
        for character in word:
            counts[character] += count
    forms = Counter({*((word[0], "first") for word in words), *((c, "later") for word in words for c in word[1:])})
    kept: set[str] = set()
    covered = 0
    tokens = 0
    for character in sorted(counts, key=lambda character: (-counts[character], character)):
        tokens += forms[character, "first"] + forms[character, "later"]
        if len(kept) >= ALPHABET and (covered >= coverage * counts.total() or tokens > room):
            break
        kept.add(character)
        covered += counts[character]
    return kept


def _repeated(words: dict[str, int]) -> Iterator[str]:
    """Every word as often as it was counted, in lines of bounded length."""
    for word, count in words.items():
        for done in range(0, count, _WORDS_PER_LINE):
            yield " ".join([word] * min(_WORDS_PER_LINE, count - done))
