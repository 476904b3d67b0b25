"""WordPiece: read or train a vocabulary, build BERT's tokenizer from it, and save that for transformers."""

import json
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers

from pipeline.core.io.hf_hub import fetch, is_hub_model_id, missing_owner_hint
from pipeline.core.io.text_files import open_text, read_text
from pipeline.errors import UserError

VOCABULARY = "vocab.txt"
TOKENIZER = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
SPECIAL = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
_APPENDED = ("[SEP]", "[PAD]", "[CLS]", "[MASK]")  # the order in which transformers appends those that a file lacks
ALPHABET = 1000  # this many of the most frequent characters are always kept, as in BERT's own vocabulary
COVERAGE = 0.9995  # share of the text that the kept characters cover, with more than ALPHABET of them if needed
UNREACHABLE = 0.005  # a normalisation that changes at most this share of the tokens matches the vocabulary
_WORDS_PER_LINE = 1000
_MAX_JSON_BYTES = 100_000_000


@dataclass(frozen=True)
class Vocabulary:
    """The tokens of a vocabulary, and how text is normalised for them. Shards record a hash of its `repr`.

    Attributes:
        tokens: the token of each id.
        ids: the id of each token, in ascending order. A repeated token has its last id, as in transformers.
        strip_accents: whether to strip accents; None follows `lowercase`, as BERT does.
        splits_chinese: whether each Chinese character is a word.
    """

    tokens: Sequence[str] = field(repr=False, compare=False)
    ids: dict[str, int] = field(init=False)
    lowercase: bool = True
    strip_accents: bool | None = None
    splits_chinese: bool = True

    def __post_init__(self) -> None:
        ids = {token: number for number, token in enumerate(self.tokens)}
        object.__setattr__(self, "ids", dict(sorted(ids.items(), key=lambda item: item[1])))

    @property
    def has_capitals(self) -> bool:
        return _changes_tokens(str.lower, self.tokens)

    def deleted(self, characters: Mapping[str, int]) -> int:
        """Return how many of these counted characters the normalisation deletes; an accent counts as a character."""
        normalise = self._normaliser().normalize_str
        deleted = 0
        for character, count in characters.items():
            before = unicodedata.normalize("NFD", character)
            after = unicodedata.normalize("NFD", normalise(character))
            deleted += count * max(0, len(before) - len(after))
        return deleted

    def _normaliser(self) -> normalizers.BertNormalizer:
        return normalizers.BertNormalizer(
            lowercase=self.lowercase, strip_accents=self.strip_accents, handle_chinese_chars=self.splits_chinese
        )

    def describe(self) -> str:
        case = "lower case" if self.lowercase else "capitals"
        strips_accents = self.lowercase if self.strip_accents is None else self.strip_accents
        return f"{len(self.tokens):,} tokens, for text with {case} and {'no ' * strips_accents}accents"

    def tokenizer(self) -> Tokenizer:
        """Return BERT's tokenizer: normalise, cut at white space and punctuation, longest pieces first."""
        tokenizer = Tokenizer(models.WordPiece(self.ids, unk_token="[UNK]", max_input_chars_per_word=100))
        tokenizer.normalizer = self._normaliser()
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
            VOCABULARY: "".join(f"{token}\n" for token in self.tokens).encode(),
            TOKENIZER: tokenizer.to_str().encode(),
            TOKENIZER_CONFIG: (json.dumps(config, indent=2) + "\n").encode(),
        }


def load_vocabulary(path: Path, *, lowercase: bool | None = None) -> Vocabulary:
    """Read a vocabulary as `read_tokens` does, with the normalisation that its tokenizer states or its tokens show.

    Special tokens that the file lacks are appended, as transformers appends them.

    Args:
        lowercase: whether the user asks for lower case; None if unspecified.

    Raises:
        UserError: `read_tokens` fails, there is no [UNK], or the tokenizer contradicts `lowercase`.
    """
    file = vocabulary_file(path)
    tokens = read_tokens(file)
    if "[UNK]" not in tokens:
        raise UserError(f"{file}: [UNK] is missing; a BERT vocabulary has {', '.join(SPECIAL)}")
    tokens += [token for token in _APPENDED if token not in tokens]
    stated = _stated_normalisation(file)
    if lowercase is False and stated.get("do_lower_case"):
        raise UserError(f"--cased is set, but the tokenizer of {path} lowercases the text; remove --cased")
    if lowercase is None:
        lowercase = stated.get("do_lower_case", not _changes_tokens(str.lower, tokens))
    strip_accents = stated.get("strip_accents")
    if lowercase and "do_lower_case" not in stated and strip_accents is None:
        stripper = normalizers.BertNormalizer(False, False, strip_accents=True, lowercase=False)
        strip_accents = False if _changes_tokens(stripper.normalize_str, tokens) else None
    return Vocabulary(tokens, lowercase, strip_accents, stated.get("tokenize_chinese_chars", True))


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
    except ValueError, RecursionError:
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
    if not (isinstance(ids, dict) and ids and all(number in range(2 * len(ids)) for number in ids.values())):
        raise UserError(f"{path}: not a WordPiece tokenizer; pass a BERT tokenizer or a vocab.txt")
    by_id = {number: token for token, number in ids.items()}
    last = int(max(by_id))
    # A vocab.txt with a repeated token leaves gaps in the ids. Repeating the last token leaves the same gaps.
    return [by_id.get(number, by_id[last]) for number in range(last + 1)]


def read_tokens(path: Path) -> list[str]:
    """The tokens of a vocab.txt or tokenizer.json, of a directory with one, or of a model on the Hub.

    A token's id is its line number. White space after a token, and blank lines at the end, are dropped. Only LF,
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
            tokens = [_token_in(line) for line in lines]
    except UserError as error:
        raise UserError(f"{unreadable}: {str(error).removeprefix(f'{path}: ')}{missing_owner_hint(path)}") from error
    while tokens and not tokens[-1].strip(" \t"):
        tokens.pop()
    if not tokens:
        raise UserError(f"{unreadable}: it is empty; {remedy}")
    return tokens


def _token_in(line: str) -> str:
    token = line.rstrip()
    if token in ("", "##"):  # the token is white space, as two of Google's Chinese tokens are
        return line.rstrip(" \t\n") or line.rstrip("\n")
    return token


def train_vocabulary(
    lines: Iterable[str],
    size: int,
    *,
    lowercase: bool,
    strip_accents: bool | None = None,
    character_coverage: float = COVERAGE,
) -> list[str]:
    """Train a vocabulary of at most `size` tokens, deterministically; return them in the order of their IDs.

    The `tokenizers` trainer numbers continuations (##a) in hash-map order and breaks ties by number, so they are passed
    in beforehand in a fixed order. It also drops rare characters in random order, so they are removed from its input.

    Raises:
        UserError: `size` is too small for the special tokens and the alphabet.
    """
    normaliser = normalizers.BertNormalizer(lowercase=lowercase, strip_accents=strip_accents)
    words = _count_words(lines, normaliser.normalize_str)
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


def _count_words(lines: Iterable[str], normalise: Callable[[str], str]) -> Counter[str]:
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
