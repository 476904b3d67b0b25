"""BERT data preparation from plain text: articles, sentences, vocabulary, sentence pairs, masking and shards."""

import hashlib
import io
import itertools
import os
import re
import subprocess
import sys
import unicodedata
from dataclasses import replace
from pathlib import Path
from random import Random

import h5py
import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from transformers import AutoTokenizer

from pipeline import datasets
from pipeline.datasets.nlp.bert_samples import (
    SampleConfig,
    SpecialTokens,
    make_samples,
    mask,
    sentence_pairs,
    special_tokens,
    truncate,
)
from pipeline.datasets.nlp.bert_shards import IGNORE
from pipeline.datasets.nlp.prepare_wiki import Job, losses, main, parser, prepare
from pipeline.datasets.nlp.sentence_splitter import articles, sentences
from pipeline.datasets.nlp.shard_writer import ShardWriter
from pipeline.datasets.nlp.wordpiece import SPECIAL, Vocabulary, load_vocabulary, train_vocabulary
from pipeline.errors import UserError
from tests.conftest import ROOT, shared_data, thorough

TEXT = "the cat dog bird river town was saw left and found small old red near under over many few great"
WORDS = TEXT.split()


def random_text(count: int, seed: int = 0) -> str:
    """Generate articles of a few sentences, separated by blank lines."""
    random = Random(seed)

    def sentence() -> str:
        return " ".join(random.choices(WORDS, k=random.randint(3, 12))).capitalize() + "."

    return "\n\n".join("\n".join(" ".join(sentence() for _ in range(6)) for _ in range(3)) for _ in range(count)) + "\n"


@pytest.fixture
def text(tmp_path: Path) -> Path:
    path = tmp_path / "wiki.txt"
    path.write_text(random_text(24), encoding="utf-8")
    return path


@pytest.fixture
def vocab(tmp_path: Path) -> Path:
    path = tmp_path / "given_vocab.txt"
    path.write_text("\n".join([*SPECIAL, ".", *WORDS]) + "\n", encoding="utf-8")
    return path


JOB = Job(recipe=SampleConfig(sequence_length=48, max_predictions=7), shards=3, dup_factor=2, seed=9)
JOB_128 = replace(JOB, recipe=SampleConfig(short_seq_prob=0))
TOKENIZER_FILES = ["tokenizer.json", "tokenizer_config.json", "vocab.txt"]
QUIET = Console(file=io.StringIO())


# ---- articles ----------------------------------------------------------------------------------------------------


def test_wikitext_articles_begin_at_first_level_headings_and_lose_all_headings() -> None:
    text = """
 = First =

 One . Two .
 = = Section = =
 Three , whose constant is c
 = 1 henry . More .

 = Second ( film ) =
 Four .
"""
    assert list(articles(io.StringIO(text))) == [
        ["One . Two .", "Three , whose constant is c", "= 1 henry . More ."],
        ["Four ."],
    ]


def test_formula_between_equals_signs_is_not_a_title() -> None:
    text = " = Filter =\n A fact . The inductance L\n = 1 henry and capacitance C =\n 1 farad .\n = Film =\n Text .\n"
    assert list(articles(io.StringIO(text))) == [["A fact . The inductance L", "1 farad ."], ["Text ."]]


def test_a_title_may_follow_a_list() -> None:
    text = " = Wrestler =\n Moves\n Backbreaker\n = Ironclad =\n Text .\n"
    assert list(articles(io.StringIO(text))) == [["Moves", "Backbreaker"], ["Text ."]]


def test_wikiextractor_articles_are_split_at_doc_tags_without_the_repeated_title() -> None:
    text = """<doc id="1" url="" title="Anarchism">
Anarchism

Anarchism is a theory.

It has a history.
</doc>
<doc id="2" url="" title="Autism">
Autism

Autism is a condition.
</doc>
"""
    expected = [["Anarchism is a theory.", "It has a history."], ["Autism is a condition."]]
    assert list(articles(io.StringIO(text))) == expected


def test_plain_text_articles_are_split_at_blank_lines() -> None:
    text = "\n\nOne is here.\nIt goes on.\n\n\n== Heading ==\nTwo.\n"
    assert list(articles(io.StringIO(text))) == [["One is here.", "It goes on."], ["Two."]]
    assert list(articles(io.StringIO(""))) == []


def test_real_wikitext_file_splits_into_60_articles() -> None:
    with (shared_data("wiki") / "wiki.test.raw").open(encoding="utf-8") as file:
        found = list(articles(file))
    assert len(found) == 60  # of WikiText-2's test split
    assert found[0][0].startswith("Robert Boulter is an English film , television and theatre actor .")
    assert not any(line.startswith("= ") and line.endswith(" =") for article in found for line in article)


# ---- sentences ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "expected",
    [
        ["He left.", "She came."],
        ["Dr. No met J. F. Kennedy in the U.S. in 1962.", "He left!", "Did she?"],
        ['He said "Go."', '"No," said she.'],
        ["It cost 3.5 million.", "In 2004 it fell."],
        ["See e.g. Smith et al. 2004 for more."],
        ["He was born c. 1200.", "Ålesund is a town.", "Élan is not."],
        ["The site example.com is up.", "Yes."],
        ["What ?!", "Indeed ."],
        ["他走了。", "她来了！", "“真的吗？”", "是。"],
        ["그는 갔다.", "그녀는 왔다.", "정말?", "그렇다."],
        ["वह गया।", "वह आई।"],
        ["ذهب.", "هل جاءت؟", "نعم."],
        ["all is in small letters here.", "it goes on, e.g. like this!", "and ends."],
        ["iPhones sell. and this is no new one.", "This is."],
    ],
)
def test_paragraph_is_split_at_sentence_boundaries(expected: list[str]) -> None:
    assert sentences(" ".join(expected)) == expected


def test_wikitext_punctuation_escapes_are_undone() -> None:
    assert sentences("A low @-@ pass costs 3 @.@ 5 or 4 @,@ 000 .") == ["A low-pass costs 3.5 or 4,000 ."]


@given(st.text(alphabet="aB .!?\"'(1Ä", max_size=60))
def test_sentences_joined_give_the_paragraph_back(paragraph: str) -> None:
    assert " ".join(sentences(paragraph)) == " ".join(paragraph.split())


# ---- vocabulary --------------------------------------------------------------------------------------------------


def test_a_trained_vocabulary_has_the_special_tokens_first_the_size_asked_for_and_no_unknown_words() -> None:
    lines = random_text(30).splitlines()
    tokens = train_vocabulary(lines, 80, lowercase=True)
    assert tuple(tokens[:5]) == SPECIAL and len(tokens) == len(set(tokens)) == 80
    tokenizer = Vocabulary(tokens).tokenizer()
    for line in lines:
        encoded = tokenizer.encode(line, add_special_tokens=False)
        assert 1 not in encoded.ids
        assert "".join(encoded.tokens).replace("##", "") == line.lower().replace(" ", "")


TRAIN = """
import hashlib, sys
from pipeline.datasets.nlp.wordpiece import train_vocabulary
tokens = train_vocabulary(sys.stdin, 150, lowercase=False)
print(hashlib.sha256(" ".join(tokens).encode()).hexdigest())
"""


@pytest.mark.integration
def test_the_same_text_gives_the_same_vocabulary_in_every_process() -> None:
    endings = ("", "ing", "ly", "er", "est", "\u00e9", "q")
    words = " ".join(word + ending for word in random_text(9).split() for ending in endings)
    run = [sys.executable, "-c", TRAIN]
    printed = {
        subprocess.run(run, input=words, cwd=ROOT, capture_output=True, text=True, timeout=100, check=True).stdout
        for _ in range(2)
    }
    assert len(printed) == 1 and len(printed.pop()) == 65


def test_a_vocabulary_too_small_for_the_alphabet_is_refused() -> None:
    with pytest.raises(
        UserError,
        match=r"a vocabulary of 20 tokens is too small for the text's characters; use --train-vocab \d+ or more",
    ):
        train_vocabulary(random_text(2).splitlines(), 20, lowercase=True)
    with pytest.raises(UserError, match="no words to train a vocabulary on"):
        train_vocabulary([" ", ""], 1000, lowercase=True)


def test_large_alphabet_is_limited_by_character_coverage_and_vocabulary_size() -> None:
    characters = [chr(0x4E00 + number) for number in range(3000)]
    text = [" ".join(characters)]
    assert set(characters) <= set(train_vocabulary(text, 8000, lowercase=True, character_coverage=1.0))
    half = train_vocabulary(text, 8000, lowercase=True, character_coverage=0.5)
    assert sum(token in characters for token in half) == 1500
    small = train_vocabulary(text, 4000, lowercase=True)  # half of it for the alphabet
    assert 1999 <= sum(token in characters for token in small) <= 2001


@pytest.mark.parametrize("ending", ["\n", "\r\n"])
def test_a_line_of_a_vocabulary_does_not_end_at_unicode_separators(ending: str, tmp_path: Path) -> None:
    tokens = [*SPECIAL, "\u2028", "\u0085", "\x0b", "\x1c", "a"]
    (tmp_path / "v.txt").write_bytes("".join(token + ending for token in tokens).encode())
    assert load_vocabulary(tmp_path / "v.txt").ids == {token: number for number, token in enumerate(tokens)}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("[PAD]\n[CLS]\n[SEP]\na\n", r"\[UNK\] is missing"),
        (b"\xff\xfe", "not a readable vocabulary"),
        (None, "not a readable vocabulary"),
    ],
)
def test_invalid_vocabulary_is_reported_with_its_path(
    content: str | bytes | None, message: str, tmp_path: Path
) -> None:
    path = tmp_path / "v.txt"
    if content is not None:
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(UserError, match=f"{path}: {message}"):
        load_vocabulary(path)


# ---- pairs and masks ---------------------------------------------------------------------------------------------

CLS = 2
SEP = 3
MASK = 4
SPECIAL_IDS = SpecialTokens(CLS, SEP, MASK, range(5, 10_000))


def numbered_articles(count: int, random: Random) -> list[list[list[int]]]:
    """Article a holds the tokens 1000 (a + 1), 1000 (a + 1) + 1, ... in sentences of random length."""
    made = []
    for article in range(count):
        numbers = itertools.count(1000 * (article + 1))
        made.append([[next(numbers) for _ in range(random.randint(1, 20))] for _ in range(random.randint(1, 15))])
    return made


@given(st.integers(0, 10_000), st.integers(8, 64))
def test_second_segment_follows_the_first_or_comes_from_another_article(seed: int, length: int) -> None:
    random = Random(seed)
    corpus = numbered_articles(4, random)
    for first, second, not_next in sentence_pairs(
        1, corpus, recipe=SampleConfig(sequence_length=length), random=random
    ):
        assert first and second
        assert first == list(range(first[0], first[0] + len(first))) and first[0] // 1000 == 2
        if not_next:
            assert {token // 1000 for token in second} <= {1, 3, 4}
        else:
            assert second[0] == first[-1] + 1


@given(st.integers(0, 10_000))
def test_sentence_pairs_cover_the_article_once_in_order(seed: int) -> None:
    random = Random(seed)
    corpus = numbered_articles(3, random)
    used = []
    for first, second, not_next in sentence_pairs(0, corpus, recipe=SampleConfig(sequence_length=32), random=random):
        used += first + ([] if not_next else second)
    assert used == [token for sentence in corpus[0] for token in sentence]


def test_about_half_of_the_pairs_are_not_next() -> None:
    random = Random(0)
    corpus = [[[1000 * (a + 1) + i] * 5 for i in range(2000)] for a in range(2)]
    drawn = [not_next for _, _, not_next in sentence_pairs(0, corpus, recipe=SampleConfig(), random=random)]
    assert len(drawn) >= 100 and 0.4 < np.mean(drawn) < 0.6


@given(st.integers(0, 10_000), st.integers(8, 40), st.integers(1, 9))
def test_sample_fits_the_sequence_length_and_its_labels_undo_the_masking(
    seed: int, length: int, predictions: int
) -> None:
    random = Random(seed)
    corpus = numbered_articles(3, random)
    recipe = SampleConfig(sequence_length=length, max_predictions=predictions)
    for sample in make_samples(0, corpus, recipe=recipe, special=SPECIAL_IDS, random=random):
        assert len(sample.ids) <= length
        assert sample.ids[0] == CLS and sample.ids[sample.first_length - 1] == SEP == sample.ids[-1]
        assert 1 <= len(sample.positions) == len(sample.masked_ids) <= predictions
        assert sample.positions == sorted(set(sample.positions)) and sample.positions[0] > 0
        whole = list(sample.ids)
        for place, token in zip(sample.positions, sample.masked_ids, strict=True):
            whole[place] = token
        assert MASK not in whole and whole.count(SEP) == 2 and whole.count(CLS) == 1


@given(st.integers(1, 50), st.integers(1, 50), st.integers(2, 60), st.integers(0, 99))
def test_truncation_shortens_the_longer_segment_and_empties_neither(a: int, b: int, room: int, seed: int) -> None:
    first = list(range(a))
    second = list(range(100, 100 + b))
    truncate(first, second, room, Random(seed))
    assert len(first) + len(second) == min(a + b, room) and first and second
    assert first == list(range(first[0], first[-1] + 1)) and second == list(range(second[0], second[-1] + 1))
    if a + b > room:
        assert abs(len(first) - len(second)) <= 1 or len(first) == a or len(second) == b


def test_fifteen_percent_are_chosen_of_which_80_are_masked_10_replaced_10_kept() -> None:
    random = Random(1)
    masked = replaced = kept = total = 0
    for _ in range(400):
        words = [CLS, *(random.randint(5, 9999) for _ in range(98)), SEP]
        ids = list(words)
        positions, originals = mask(ids, recipe=SampleConfig(max_predictions=99), special=SPECIAL_IDS, random=random)
        assert len(positions) == 15 and originals == [words[place] for place in positions]
        assert all(ids[i] == words[i] for i in set(range(100)) - set(positions))
        masked += sum(ids[place] == MASK for place in positions)
        kept += sum(ids[place] == words[place] for place in positions)
        replaced += sum(ids[place] not in (MASK, words[place]) for place in positions)
        total += len(positions)
    shares = np.array([masked, replaced, kept]) / total
    assert np.abs(shares - [0.8, 0.1, 0.1]).max() < 0.02


def test_random_words_are_never_special_tokens(vocab: Path) -> None:
    special = special_tokens(load_vocabulary(vocab).ids | {"[unused3]": 900})
    assert sorted(special.words) == list(range(5, 6 + len(WORDS)))


# ---- files -------------------------------------------------------------------------------------------------------


def digests(folder: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(folder.iterdir())}


def test_shards_have_nvidias_names_keys_types_and_compression(text: Path, vocab: Path, tmp_path: Path) -> None:
    rows = [shard.rows for shard in prepare([text], tmp_path / "out", JOB, vocab=vocab, console=QUIET)]
    assert sorted(digests(tmp_path / "out")) == [
        *TOKENIZER_FILES,
        *(f"wikicorpus_en_training_{i}.hdf5" for i in range(3)),
    ]
    for number, count in enumerate(rows):
        with h5py.File(tmp_path / "out" / f"wikicorpus_en_training_{number}.hdf5") as file:
            stored = {key: (value.dtype.str, value.shape, value.compression) for key, value in file.items()}
        assert stored == {
            "input_ids": ("<i4", (count, 48), "gzip"),
            "input_mask": ("|i1", (count, 48), "gzip"),
            "segment_ids": ("|i1", (count, 48), "gzip"),
            "masked_lm_positions": ("<i4", (count, 7), "gzip"),
            "masked_lm_ids": ("<i4", (count, 7), "gzip"),
            "next_sentence_labels": ("|i1", (count,), "gzip"),
        }


def test_prepared_shards_can_be_loaded_and_restore_the_text(text: Path, vocab: Path, tmp_path: Path) -> None:
    job = Job(recipe=JOB.recipe, shards=2, test_shards=1)
    rows = [shard.rows for shard in prepare([text], tmp_path / "out", job, vocab=vocab, console=QUIET)]
    splits = datasets.load(
        "wiki", kind="tokens", data_dir=tmp_path / "out", vocab_size=6 + len(WORDS), sequence_length=48
    )
    assert splits.val is not None and [splits.train.size, splits.val.size] == [sum(rows[:2]), rows[2]]
    tokens = (tmp_path / "out" / "vocab.txt").read_text().splitlines()
    plain = " ".join(text.read_text().lower().replace(".", " .").split())
    for index in range(0, splits.train.size, 7):
        ids, segments, used = splits.train.inputs[index]
        labels, _ = splits.train.targets[index]
        whole = torch.where(labels != IGNORE, labels, ids)
        first = whole[(segments == 0) & (used == 1)][1:-1]
        second = whole[segments == 1][:-1]
        for half in (first, second):
            assert " ".join(tokens[token] for token in half.tolist()) in plain
        assert int(used.sum()) == len(first) + len(second) + 3


@pytest.mark.integration
def test_the_shards_do_not_depend_on_the_number_of_processes(text: Path, tmp_path: Path) -> None:
    for processes in (1, 2):
        prepare([text], tmp_path / f"{processes}", JOB, train_vocab=80, processes=processes, console=QUIET)
    assert digests(tmp_path / "1") == digests(tmp_path / "2")


def test_another_seed_gives_other_shards_from_the_same_vocabulary(text: Path, tmp_path: Path) -> None:
    for seed in (1, 2):
        job = Job(recipe=JOB.recipe, shards=2, seed=seed)
        prepare([text], tmp_path / f"{seed}", job, train_vocab=80, console=QUIET)
    first = digests(tmp_path / "1")
    second = digests(tmp_path / "2")
    assert [name for name in first if first[name] == second[name]] == TOKENIZER_FILES


def test_nothing_but_shards_and_vocabulary_is_left_behind(text: Path, vocab: Path, tmp_path: Path) -> None:
    prepare([text], tmp_path / "out", JOB, vocab=vocab, console=QUIET)
    prepare([text], tmp_path / "out", JOB, vocab=vocab, console=QUIET)  # over its own shards
    assert all(name in TOKENIZER_FILES or name.startswith("wikicorpus_en_") for name in digests(tmp_path / "out"))


def test_directory_with_extra_shards_from_another_run_is_rejected(text: Path, vocab: Path, tmp_path: Path) -> None:
    prepare([text], tmp_path / "out", JOB, vocab=vocab, console=QUIET)
    with pytest.raises(UserError, match=r"wikicorpus_en_training_2\.hdf5 is from another run"):
        prepare([text], tmp_path / "out", Job(recipe=JOB.recipe, shards=2), vocab=vocab, console=QUIET)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            ["--shards", "13"],
            r"24 articles cannot fill 13 shards, .* provide more text \(.*\), or --shards 12 or fewer",
        ),
        (["--shards", "0"], "--shards is 0; use 1 or more"),
        (["--seq-length", "4"], "--seq-length is 4; use 8 or more"),
        (["--max-predictions", "0"], "--max-predictions is 0"),
        (["--dup-factor", "0"], "--dup-factor is 0"),
        (["--masked-lm-prob", "1.5"], "--masked-lm-prob is 1.5; use a probability from 0 to 1"),
        (["--processes", "0"], "--processes is 0"),
        (["--train-vocab", "100"], "exactly one vocabulary is needed"),
        (["--vocab", "nowhere.txt"], "nowhere.txt: not a readable vocabulary"),
        (["--input", "nowhere.txt"], "--input: no file nowhere.txt"),
    ],
)
def test_usage_errors_print_one_line_and_exit_2(
    arguments: list[str],
    message: str,
    text: Path,
    vocab: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    given_arguments = ["--input", str(text), "--output", str(tmp_path / "out"), "--vocab", str(vocab)]
    assert main([*given_arguments, "--processes", "1", *arguments]) == 2
    assert re.fullmatch(f"error: {message}.*", capsys.readouterr().err.splitlines()[-1])


def test_too_few_articles_error_explains_the_blank_line_separator(vocab: Path, tmp_path: Path) -> None:
    (tmp_path / "one.txt").write_text("The cat.\nThe dog.\n")
    with pytest.raises(UserError, match=r"^1 article cannot fill 1 shard, .*blank lines separate articles\)$"):
        prepare([tmp_path / "one.txt"], tmp_path / "out", Job(recipe=JOB.recipe, shards=1), vocab=vocab, console=QUIET)


def test_an_empty_input_beside_another_is_named(text: Path, vocab: Path, tmp_path: Path) -> None:
    (tmp_path / "empty.txt").touch()
    output = io.StringIO()
    assert prepare([text, tmp_path / "empty.txt"], tmp_path / "out", JOB, vocab=vocab, console=Console(file=output))
    assert f"warning: --input {tmp_path / 'empty.txt'} is empty" in output.getvalue()


def test_records_whose_texts_are_all_empty_are_refused_as_such(vocab: Path, tmp_path: Path) -> None:
    (tmp_path / "wiki_00").write_text('{"title": "Anarchism", "text": ""}\n' * 3)
    with pytest.raises(UserError, match=r'wiki_00 has no record with prose in its "text" field; check the download'):
        prepare([tmp_path / "wiki_00"], tmp_path / "out", JOB, vocab=vocab, console=QUIET)


def test_unknown_and_truncated_tokens_are_counted_and_reported(vocab: Path, tmp_path: Path) -> None:
    """One word in ten is unknown, and sentences of 110 tokens do not fit into a sequence of 48."""
    long = " ".join([*WORDS[:9], "zebra"] * 11)
    (tmp_path / "text.txt").write_text("\n\n".join([long] * 4))
    job = Job(recipe=JOB.recipe, shards=1, dup_factor=1)
    for way, cut in (("cut", (110 - 45) / 110), ("split", 0.0)):
        job = replace(job, long_sentences=way)
        (written,) = prepare([tmp_path / "text.txt"], tmp_path / way, job, vocab=vocab, console=QUIET)
        assert written.unknown / written.tokens == pytest.approx(0.1)
        assert written.cut / written.tokens == pytest.approx(cut)
        lines = losses([written], trained=False)
        assert lines[0] == f"10.00% of the tokens are [UNK], {cut:.2%} of the text was lost to truncation"
        assert ["--long-sentences split" in line for line in lines[1:]] == [False, True][: len(lines) - 1]
        assert "a vocabulary made for this text" in lines[1]


MARKED = {
    "Hindi": "नदी के पास एक पुराना पुल है",
    "Thai": "ฉันกินข้าวที่บ้าน",
    "Japanese": "でんしゃでパンをたべる",
    "Vietnamese": "Bạn bán cái bàn",
    "Danish": "Universitetsbibliotekets hovedbygning ligger umiddelbart bagved botanikernes forskerpark på sydsiden",
}


def prepare_sentence(sentence, directory, job=JOB, **vocabulary):
    """Prepare articles that are this one sentence; return the log, and the unmasked ids of a first segment."""
    (directory / "text.txt").write_text("\n\n".join([sentence] * 6), encoding="utf-8")
    log = io.StringIO()
    prepare([directory / "text.txt"], directory / "out", job, **vocabulary, console=Console(file=log))
    train = datasets.load("wiki", kind="tokens", data_dir=directory / "out", validation=False).train
    (ids, segments, used), (labels, _) = train.inputs[0], train.targets[0]
    return log.getvalue(), torch.where(labels == IGNORE, ids, labels)[(segments == 0) & (used == 1)].tolist()


@pytest.mark.parametrize("language", MARKED)
def test_a_trained_vocabulary_keeps_the_marks_that_spell_a_language(language, tmp_path):
    sentence = MARKED[language]
    log, ids = prepare_sentence(sentence, tmp_path, train_vocab=200)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")
    assert tokenizer(sentence)["input_ids"] == ids
    assert tokenizer.decode(ids, skip_special_tokens=True).split() == sentence.lower().split()
    assert "normalisation deleted 0 of" in log and "warning" not in log


def test_a_trained_vocabulary_strips_rare_accents(tmp_path):
    _, ids = prepare_sentence(f"{TEXT} {TEXT} {TEXT} near the café", tmp_path, JOB_128, train_vocab=300)
    assert AutoTokenizer.from_pretrained(tmp_path / "out").decode(ids).endswith("the cafe [SEP]")


def test_a_given_vocabulary_strips_marks_and_the_report_counts_them(vocab, tmp_path):
    sentence = MARKED["Hindi"] + MARKED["Vietnamese"]
    marks = sum(unicodedata.category(character) == "Mn" for character in unicodedata.normalize("NFD", sentence))
    log, _ = prepare_sentence(sentence, tmp_path, vocab=vocab)
    assert f"deleted {6 * marks} of the {6 * len(sentence.replace(' ', ''))} characters of the text" in log
    assert "warning: the vocabulary strips accents" in log


def test_cased_is_refused_if_only_the_text_has_capitals(vocab, tmp_path):
    job = replace(JOB, lowercase=False)
    assert prepare_sentence("the cat", tmp_path, job, vocab=vocab)[1] == [2, 6, 7, 3]
    with pytest.raises(UserError, match=r"would become \[UNK\]; remove --cased"):
        prepare_sentence("The cat", tmp_path, job, vocab=vocab)


def test_full_disk_gives_a_one_line_error_with_the_free_space(
    text: Path, vocab: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    work = tmp_path / "out" / ".prepare-wiki"
    work.mkdir(parents=True)
    (work / "wikicorpus_en_training_0.hdf5").symlink_to("/dev/full")
    arguments = ["--input", str(text), "--output", str(tmp_path / "out"), "--vocab", str(vocab), "--processes", "1"]
    arguments += ["--shards", "2"]
    assert main(arguments) == 2
    last = capsys.readouterr().err.splitlines()[-1]
    assert re.fullmatch(
        rf"error: --output {tmp_path}/out: the disk is full \([\d.]+ MB free\); free some space.*", last
    )
    assert sorted(digests(tmp_path / "out")) == [".unfinished", *TOKENIZER_FILES]


def test_an_interrupted_run_is_resumed_to_the_same_shards(text, tmp_path, monkeypatch):
    prepare([text], tmp_path / "whole", JOB, train_vocab=80, console=QUIET)
    write = ShardWriter.write
    written = []

    def interrupted_once(writer, number, target):
        written.append(number)
        if written == [0, 1]:
            raise KeyboardInterrupt
        return write(writer, number, target)

    monkeypatch.setattr(ShardWriter, "write", interrupted_once)
    with pytest.raises(KeyboardInterrupt):
        prepare([text], tmp_path / "out", JOB, train_vocab=80, console=QUIET)
    with pytest.raises(UserError, match=r"has not finished writing .*run the same command again"):
        datasets.load("wiki", kind="tokens", data_dir=tmp_path / "out", validation=False)
    statistics = prepare([text], tmp_path / "out", JOB, train_vocab=80, console=QUIET)
    assert written == [0, 1, 1, 2] and digests(tmp_path / "out") == digests(tmp_path / "whole")
    assert prepare([text], tmp_path / "out", JOB, train_vocab=80, console=QUIET) == statistics and len(written) == 4

    prepare([text], tmp_path / "out", replace(JOB, dup_factor=1), train_vocab=80, console=QUIET)
    prepare([text], tmp_path / "out", replace(JOB, dup_factor=1), train_vocab=81, console=QUIET)
    text.write_text(text.read_text().replace("cat", "dog", 1))
    prepare([text], tmp_path / "out", replace(JOB, dup_factor=1), train_vocab=81, console=QUIET)
    assert written[4:] == [0, 1, 2] * 3


@pytest.mark.parametrize(
    ("options", "articles", "size", "expected"),
    [
        ({}, 60, 10**6, (16, 0)),
        ({}, 7, 10**4, (3, 0)),
        ({"test_shards": 1}, 7, 10**4, (2, 1)),
        ({}, 6 * 10**6, 16 * 10**9, (2000, 1)),
        ({"shards": 256}, 6 * 10**6, 16 * 10**9, (256, 0)),
    ],
)
def test_the_number_of_shards_follows_the_text(options, articles, size, expected):
    job = Job(recipe=SampleConfig(), **options).for_text(articles=articles, size=size)
    assert (job.shards, job.test_shards) == expected


def test_a_large_shard_is_made_a_few_articles_at_a_time_and_loses_none(vocab, tmp_path, monkeypatch):
    monkeypatch.setattr("pipeline.datasets.nlp.shard_writer.GROUP_TOKENS", 12)
    (tmp_path / "text.txt").write_text("\n\n".join(f"{word} {word} {word}." for word in WORDS[:19]))
    job = Job(recipe=JOB.recipe, shards=1, dup_factor=1)
    prepare([tmp_path / "text.txt"], tmp_path / "out", job, vocab=vocab, console=QUIET)
    train = datasets.load("wiki", kind="tokens", data_dir=tmp_path / "out", validation=False).train
    pairs = []
    for index in range(train.size):
        labels = train.targets[index][0]
        words = torch.where(labels == IGNORE, train.inputs[index][0], labels) - len(SPECIAL) - 1
        pairs.append((int(words[1]), int(words[6])))
    assert sorted(first for first, _ in pairs) == list(range(19))
    assert all(first != second and min(first // 3, 5) == min(second // 3, 5) for first, second in pairs)


@pytest.mark.parametrize(("more", "share"), [([], r"1[45]\.\d"), (["--max-predictions", "20"], r"[45]\.\d")])
def test_long_sequences_are_masked_in_full_and_the_last_lines_show_it(vocab, tmp_path, capsys, more, share):
    (tmp_path / "text.txt").write_text("\n\n".join(random_text(20, seed).replace("\n\n", " ") for seed in (0, 1)))
    paths = ["--input", str(tmp_path / "text.txt"), "--output", str(tmp_path / "out"), "--vocab", str(vocab)]
    assert main([*paths, "--seq-length", "512", "--short-seq-prob", "0", *more]) == 0
    printed = capsys.readouterr()
    masked, sample = printed.out.splitlines()[-2:]
    assert re.fullmatch(f"{share}% of the tokens are masked", masked)
    assert re.fullmatch(r"a sample: \[CLS\] .+ \[SEP\] .+ \[SEP\]", sample) and "[MASK]" in sample
    assert ("warning: --max-predictions 20" in printed.err) == bool(more)


@pytest.mark.integration
def test_the_script_runs_from_anywhere(tmp_path: Path) -> None:
    run = [sys.executable, str(ROOT / "datasets" / "prepare_wiki.py"), "--help"]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    shown = subprocess.run(run, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100)
    assert shown.returncode == 0 and "--train-vocab SIZE" in shown.stdout, shown.stderr


def test_non_utf8_text_is_reported_with_its_line_number(vocab: Path, tmp_path: Path) -> None:
    path = tmp_path / "latin.txt"
    path.write_bytes("Good.\n\nBad: é.\n".encode("latin1"))
    with pytest.raises(UserError, match=f"{path}: line 3 is not UTF-8"):
        prepare([path], tmp_path / "out", JOB, vocab=vocab, console=QUIET)
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.integration
def test_user_error_in_a_worker_process_reaches_the_caller(vocab: Path, tmp_path: Path) -> None:
    path = tmp_path / "text.txt"
    path.write_text("\n\n".join(["The cat."] * 2 + ["\u200d"] * 2))  # nothing is left of the last two articles
    job = Job(recipe=JOB.recipe, shards=2)
    with pytest.raises(
        UserError, match=r"wikicorpus_en_training_\d\.hdf5: 1 non-empty articles, but at least 2 are needed"
    ):
        prepare([path], tmp_path / "out", job, vocab=vocab, processes=2, console=QUIET)


@thorough
@pytest.mark.integration
def test_command_line_prepares_real_text_with_the_expected_masking_rate(tmp_path: Path) -> None:
    source = shared_data("wiki") / "wiki.test.raw"
    lines = source.read_text(encoding="utf-8").splitlines(keepends=True)[:400]
    (tmp_path / "part.raw").write_text("".join(lines), encoding="utf-8")
    arguments = ["--input", str(tmp_path / "part.raw"), "--output", str(tmp_path / "out"), "--train-vocab", "2000"]
    run = subprocess.run(
        [sys.executable, "datasets/prepare_wiki.py", *arguments, "--shards", "2", "--processes", "1"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert run.returncode == 0, run.stderr
    assert "writing shards" in run.stderr and "in 2 shards in" in run.stdout
    train = datasets.load("wiki", kind="tokens", data_dir=tmp_path / "out", vocab_size=2000).train
    masked = np.mean([int((train.targets[i][0] != IGNORE).sum()) for i in range(train.size)])
    length = np.mean([int(train.inputs[i][2].sum()) for i in range(train.size)])
    not_next = np.mean([int(train.targets[i][1]) for i in range(train.size)])
    assert 0.13 < masked / length < 0.16 and 0.35 < not_next < 0.75


@pytest.mark.parametrize("one_sentence_each", [False, True])
def test_the_shares_of_not_next_and_padding_are_stated_and_judged(text, vocab, tmp_path, capsys, one_sentence_each):
    if one_sentence_each:
        text.write_text(random_text(4).replace(".", ".\n\n"))
    paths = ["--input", str(text), "--output", str(tmp_path / "out"), "--vocab", str(vocab), "--shards", "1"]
    for _ in ("written", "kept"):
        assert main(paths) == 0
        with h5py.File(tmp_path / "out/wikicorpus_en_training_0.hdf5") as shard:
            not_next = f'{np.mean(shard["next_sentence_labels"]):.0%} of the pairs are "not next"'
            padding = f"{1 - np.mean(shard['input_mask']):.0%} of the positions are padding"
        log = capsys.readouterr().err
        assert f"{not_next}, {padding}" in log
        assert (f"warning: {not_next}" in log, f"warning: {padding}" in log) == (one_sentence_each,) * 2


def test_the_processes_are_as_many_as_the_allocation_has_cores(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 128)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {5})
    assert parser().get_default("processes") == 1
