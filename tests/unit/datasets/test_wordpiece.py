"""A vocabulary's normalisation is derived, and its saved tokenizer reads text as the shards were made."""

import json
from pathlib import Path

import pytest
from tokenizers import Tokenizer
from transformers import AutoTokenizer, BertTokenizer

from pipeline.datasets.nlp.wordpiece import SPECIAL, Vocabulary, load_vocabulary
from pipeline.errors import UserError
from tests.unit.core.test_hf_hub import fetch_or_skip

TEXT = "The Café in 北京 is naïve, isn't it?"
UNCASED = ["the", "cafe", "##s"]
CASED = ["The", "the", "Café"]


def write(directory, words, config=None):
    (directory / "vocab.txt").write_text("\n".join([*SPECIAL, *words]), encoding="utf-8")
    if config is not None:
        (directory / "tokenizer_config.json").write_text(json.dumps(config))
    return directory / "vocab.txt"


@pytest.mark.parametrize(
    ("words", "config", "tokens"),
    [
        (UNCASED, None, ["the", "cafe"]),
        (CASED, None, ["The", "Café"]),
        (["the", "café"], None, ["the", "café"]),
        (CASED, {"model_max_length": 512}, ["The", "Café"]),
        (UNCASED, {"do_lower_case": False}, ["[UNK]", "[UNK]"]),
        (["the", "cafe", "café"], {"do_lower_case": True}, ["the", "cafe"]),
        (["the", "cafe", "café"], {"do_lower_case": True, "strip_accents": False}, ["the", "café"]),
    ],
)
def test_normalisation_follows_the_config_else_the_tokens(tmp_path, words, config, tokens):
    for path in (write(tmp_path, words, config), tmp_path):
        assert load_vocabulary(path).tokenizer().encode("The Café").tokens == tokens


def test_cased_contradicts_an_uncased_tokenizer(tmp_path):
    assert not load_vocabulary(write(tmp_path, UNCASED), lowercase=False).lowercase
    with pytest.raises(UserError, match=r"lowercases the text; remove --cased"):
        load_vocabulary(write(tmp_path, UNCASED, {"do_lower_case": True}), lowercase=False)


@pytest.mark.parametrize("options", [{}, {"lowercase": False}, {"strip_accents": False, "splits_chinese": False}])
def test_the_saved_tokenizer_gives_the_ids_of_the_shards_and_can_be_read_back(tmp_path, options):
    words = [*UNCASED, "The", "Café", "café", "北", "北京", ","]
    vocabulary = Vocabulary([*words, *SPECIAL], **options)
    for name, data in vocabulary.files(max_length=64).items():
        (tmp_path / name).write_bytes(data)
    ids = vocabulary.tokenizer().encode(TEXT).ids
    expected = [vocabulary.ids["[CLS]"], *ids, vocabulary.ids["[SEP]"]]
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    assert tokenizer(TEXT)["input_ids"] == expected
    assert tokenizer("the", "the")["token_type_ids"] == [0, 0, 0, 1, 1]
    assert (len(tokenizer), tokenizer.model_max_length) == (len(vocabulary.ids), 64)
    assert Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode(TEXT).ids == expected
    tokenizer.save_pretrained(tmp_path / "saved")
    assert load_vocabulary(tmp_path) == load_vocabulary(tmp_path / "saved") == vocabulary


@pytest.mark.parametrize(
    "lines",
    [
        [*SPECIAL, "the", "cafe", "the", "in", "it"],
        [*SPECIAL, "", "the", "", "cafe", "in"],
        ["[MASK]", *SPECIAL, "the", "cafe"],
        ["[PAD", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the"],
        ["the", "[UNK]", "cafe"],
    ],
    ids=["repeated", "empty lines", "repeated special", "no PAD", "only UNK"],
)
def test_an_irregular_vocabulary_has_the_ids_of_transformers_also_once_it_is_saved(tmp_path, lines):
    (tmp_path / "vocab.txt").write_text("".join(f"{line}\n" for line in lines))
    (tmp_path / "tokenizer_config.json").write_text('{"do_lower_case": true}')
    theirs = BertTokenizer.from_pretrained(tmp_path)
    vocabulary = load_vocabulary(tmp_path)
    assert vocabulary.ids == theirs.get_vocab()

    (tmp_path / "saved").mkdir()
    for name, data in vocabulary.files().items():
        (tmp_path / "saved" / name).write_bytes(data)
    saved = AutoTokenizer.from_pretrained(tmp_path / "saved")
    assert saved(f"{TEXT} [MASK]")["input_ids"] == theirs(f"{TEXT} [MASK]")["input_ids"]
    assert (tmp_path / "saved/vocab.txt").read_text().splitlines()[: len(lines)] == lines
    assert load_vocabulary(tmp_path / "saved/tokenizer.json") == vocabulary


def test_the_text_that_shards_hash_for_a_vocabulary_never_changes():
    expected = "Vocabulary(ids={'b': 0, 'a': 1}, lowercase=True, strip_accents=None, splits_chinese=True)"
    assert repr(Vocabulary(["b", "a"])) == expected


@pytest.mark.parametrize("name", ["uncased", "cased", "multilingual-cased"])
def test_googles_vocabularies_tokenise_as_in_transformers_even_without_their_config(tmp_path, name):
    model = f"google-bert/bert-base-{name}"
    directory = fetch_or_skip(model, ["tokenizer_config.json", "tokenizer.json", "vocab.txt"])
    (tmp_path / "vocab.txt").write_bytes((directory / "vocab.txt").read_bytes())
    vocabulary = load_vocabulary(Path(model))
    assert vocabulary == load_vocabulary(tmp_path / "vocab.txt")
    assert (
        vocabulary.tokenizer().encode(TEXT).ids
        == Tokenizer.from_file(str(directory / "tokenizer.json")).encode(TEXT).ids[1:-1]
    )
