"""WordPiece: read or train a vocabulary, build BERT's tokenizer from it, and save that for transformers."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers

from pipeline.core.io.hf_hub import fetch, is_hub_model_id, missing_owner_hint
from pipeline.core.io.text_files import open_text, read_text
from pipeline.core.limits import quoted
from pipeline.core.log import get_logger
from pipeline.errors import UserError

logger = get_logger(__name__)

VOCABULARY = "vocab.txt"
TOKENIZER = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
SPECIAL = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
ALPHABET = 1000  # this many of the most frequent characters are always kept, as in BERT's own vocabulary
COVERAGE = 0.9995  # share of the text that the kept characters cover, with more than ALPHABET of them if needed
UNREACHABLE = 0.005  # a normalisation that changes at most this share of the tokens matches the vocabulary
_WORDS_PER_LINE = 1000
_MAX_JSON_BYTES = 100_000_000


@dataclass(frozen=True)
class Vocabulary:
    """The ids of the tokens, in ascending order, and how text is normalised for them.

    Attributes:
        strip_accents: whether to strip accents; None follows `lowercase`, as BERT does.
        splits_chinese: whether each Chinese character is a word.
    """

    ids: dict[str, int]
    lowercase: bool = True
    strip_accents: bool | None = None
    splits_chinese: bool = True

    def describe(self) -> str:
        case = "lower case" if self.lowercase else "capitals"
        strips_accents = self.lowercase if self.strip_accents is None else self.strip_accents
        return f"{len(self.ids):,} tokens, for text with {case} and {'no ' * strips_accents}accents"

    def tokenizer(self) -> Tokenizer:
        """Return BERT's tokenizer: normalise, cut at white space and punctuation, longest pieces first."""
        tokenizer = Tokenizer(models.WordPiece(self.ids, unk_token="[UNK]", max_input_chars_per_word=100))
        tokenizer.normalizer = normalizers.BertNormalizer(
            lowercase=self.lowercase, strip_accents=self.strip_accents, handle_chinese_chars=self.splits_chinese
        )
        tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
        return tokenizer

    def files(self, *, max_length: int = 512) -> dict[str, bytes]:
        """Return the files that transformers' AutoTokenizer loads, by name, for a model of `max_length` positions."""
        tokenizer = self.tokenizer()
        tokenizer.add_special_tokens(list(SPECIAL))
        tokenizer.decoder = decoders.WordPiece()
        tokenizer.post_processor = processors.TemplateProcessing(
            single="[CLS] $A [SEP]",
            pair="[CLS] $A [SEP] $B:1 [SEP]:1",
            special_tokens=[(token, self.ids[token]) for token in ("[CLS]", "[SEP]")],
        )
        config = {
            "tokenizer_class": "BertTokenizer",
            "do_lower_case": self.lowercase,
            "strip_accents": self.strip_accents,
            "tokenize_chinese_chars": self.splits_chinese,
            "model_max_length": max_length,
        }
        return {
            VOCABULARY: "".join(f"{token}\n" for token in self.ids).encode(),
            TOKENIZER: tokenizer.to_str().encode(),
            TOKENIZER_CONFIG: (json.dumps(config, indent=2) + "\n").encode(),
        }


def load_vocabulary(path: Path, *, lowercase: bool | None = None) -> Vocabulary:
    """Read a vocabulary as `read_tokens` does, with the normalisation that its tokenizer states or its tokens show.

    Args:
        lowercase: whether the user asks for lower case; None if unspecified.

    Raises:
        UserError: `read_vocabulary` fails, or the tokenizer contradicts `lowercase`.
    """
    file = vocabulary_file(path)
    ids = read_vocabulary(file)
    stated = _stated_normalisation(file)
    is_uncased = stated.get("do_lower_case", not _changes_tokens(str.lower, ids))
    if lowercase is False and stated.get("do_lower_case"):
        raise UserError(f"--cased is set, but the tokenizer of {path} lowercases the text; remove --cased")
    if lowercase is False and is_uncased and _changes_tokens(str.upper, ids):
        logger.warning(f"warning: --cased is set, but {path} is mostly lower case, so capitalised words become [UNK]")
    if lowercase is None:
        lowercase = bool(is_uncased)
    strip_accents = stated.get("strip_accents")
    if lowercase and "do_lower_case" not in stated and strip_accents is None:
        stripper = normalizers.BertNormalizer(False, False, strip_accents=True, lowercase=False)
        strip_accents = False if _changes_tokens(stripper.normalize_str, ids) else None
    return Vocabulary(ids, lowercase, strip_accents, stated.get("tokenize_chinese_chars", True))


def _changes_tokens(normalise: Callable[[str], str], tokens: Iterable[str]) -> bool:
    """Whether a normalisation changes more than a few of the ordinary tokens, so that no text could reach them."""
    words = [token for token in tokens if token[:1] + token[-1:] not in ("[]", "<>")]
    return sum(normalise(word) != word for word in words) > UNREACHABLE * len(words)


def _stated_normalisation(file: Path) -> dict[str, bool]:
    """Return the switches of the tokenizer that a vocabulary belongs to, under their names in its config."""
    stated = {}
    if file.suffix == ".json":
        normaliser = _read_json(file).get("normalizer") or {}
        stated["do_lower_case"] = normaliser.get("lowercase")
        stated["strip_accents"] = normaliser.get("strip_accents")
        stated["tokenize_chinese_chars"] = normaliser.get("handle_chinese_chars")
    config = file.with_name(TOKENIZER_CONFIG)
    if file.name in (VOCABULARY, TOKENIZER) and config.is_file():
        stated |= _read_json(config)
    return {name: value for name, value in stated.items() if isinstance(value, bool)}


def _read_json(path: Path) -> dict[str, Any]:
    try:
        values = json.loads(read_text(path, limit=_MAX_JSON_BYTES))
    except (ValueError, RecursionError):
        values = None
    if not isinstance(values, dict):
        raise UserError(f"{path}: not a JSON object; pass the files that a tokenizer's save_pretrained writes")
    return values


def vocabulary_file(path: Path) -> Path:
    """Return the vocabulary file of a directory or of a model on the Hub; any other path is returned unchanged."""
    if is_hub_model_id(path):
        path = fetch(path, [TOKENIZER_CONFIG, TOKENIZER, VOCABULARY], option="--vocab")
    if not path.is_dir():
        return path
    if (path / TOKENIZER).is_file() and not (path / VOCABULARY).is_file():
        return path / TOKENIZER
    return path / VOCABULARY


def _json_tokens(path: Path) -> list[str]:
    model = _read_json(path).get("model")
    ids = model.get("vocab") if isinstance(model, dict) and "max_input_chars_per_word" in model else None
    if not isinstance(ids, dict) or set(ids.values()) != set(range(len(ids))):
        raise UserError(f"{path}: not a WordPiece tokenizer; pass a BERT tokenizer or a vocab.txt")
    return sorted(ids, key=ids.__getitem__)


def read_tokens(path: Path) -> list[str]:
    """The tokens of a vocab.txt or tokenizer.json, of a directory with one, or of a model on the Hub.

    A token's id is its line number. Spaces and tabs after a token, and blank lines at the end, are dropped. Only LF,
    CRLF and CR end a line: U+2028, U+0085 and their like can be tokens.

    Raises:
        UserError: no such file, or no text.
    """
    path = vocabulary_file(path)
    if path.suffix == ".json":
        return _json_tokens(path)
    unreadable = f"{path}: not a readable vocabulary"
    remedy = "pass a vocab.txt with one token per line"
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
        raise UserError(f"{path}: {missing[0]} is missing; a BERT vocabulary has {', '.join(SPECIAL)}")
    if len(vocabulary) != len(tokens):
        twice = next(token for token, count in Counter(tokens).items() if count > 1)
        first, second, *_ = (number for number, token in enumerate(tokens, 1) if token == twice)
        what = quoted(twice) if twice else "an empty line"
        raise UserError(f"{path}: {what} occurs twice (lines {first} and {second}); list each token only once")
    return vocabulary


def tokenizer_for(vocabulary: dict[str, int], *, lowercase: bool) -> Tokenizer:
    """Return BERT's tokenizer for these token ids."""
    return Vocabulary(vocabulary, lowercase).tokenizer()


def train_vocabulary(
    lines: Iterable[str], size: int, *, lowercase: bool, character_coverage: float = COVERAGE
) -> list[str]:
    """Train a vocabulary of at most `size` tokens, deterministically; return them in the order of their IDs.

    The `tokenizers` trainer numbers continuations (##a) in hash-map order and breaks ties by number, so they are passed
    in beforehand in a fixed order. It also drops rare characters in random order, so they are removed from its input.

    Raises:
        UserError: `size` is too small for the special tokens and the alphabet.
    """
    words = _count_words(lines, lowercase=lowercase)
    alphabet = _frequent_characters(words, coverage=character_coverage, room=size // 2)
    spellable = {word: count for word, count in words.items() if alphabet.issuperset(word)}
    continuations = sorted({f"##{character}" for word in spellable for character in word[1:]})
    least = len(SPECIAL) + len(continuations) + len({word[0] for word in spellable})
    if size < least:
        raise UserError(
            f"a vocabulary of {size} tokens is too small for the text's characters; use --train-vocab {least} or more"
        )
    trainer = trainers.WordPieceTrainer(
        vocab_size=size, special_tokens=[*SPECIAL, *continuations], limit_alphabet=len(alphabet), show_progress=False
    )
    tokenizer = Tokenizer(models.WordPiece(unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.train_from_iterator(_repeated(spellable), trainer)
    ids = tokenizer.get_vocab()
    return sorted(ids, key=ids.__getitem__)


def _count_words(lines: Iterable[str], *, lowercase: bool) -> Counter[str]:
    normalise = normalizers.BertNormalizer(lowercase=lowercase).normalize_str
    cut = pre_tokenizers.BertPreTokenizer().pre_tokenize_str
    spellings: Counter[str] = Counter()  # normalising each distinct spelling once is much faster
    for line in lines:
        spellings.update(line.split(" "))
    words: Counter[str] = Counter()
    for spelling, count in spellings.items():
        for word, _ in cut(normalise(spelling)):
            words[word] += count
    if not words:
        raise UserError("no words to train a vocabulary on; pass text with --input")
    return words


def _frequent_characters(words: Counter[str], *, coverage: float, room: int) -> set[str]:
    """The most frequent characters: ALPHABET of them, then more up to that coverage, if their tokens fit in `room`."""
    counts: Counter[str] = Counter()
    for word, count in words.items():
        for character in word:
            counts[character] += count
    forms = Counter({*((word[0], "first") for word in words), *((c, "later") for word in words for c in word[1:])})
    characters: set[str] = set()
    covered = 0
    tokens = 0
    for character in sorted(counts, key=lambda character: (-counts[character], character)):
        tokens += forms[character, "first"] + forms[character, "later"]
        if len(characters) >= ALPHABET and (covered >= coverage * counts.total() or tokens > room):
            break
        characters.add(character)
        covered += counts[character]
    return characters


def _repeated(words: dict[str, int]) -> Iterator[str]:
    """Every word as often as it was counted, in lines of bounded length."""
    for word, count in words.items():
        for done in range(0, count, _WORDS_PER_LINE):
            yield " ".join([word] * min(_WORDS_PER_LINE, count - done))
