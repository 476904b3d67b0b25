"""Reading vocabularies, image lists, raw text, BERT configs and RecordIO files in their real-world variants."""

import json
import runpy
from io import BytesIO

import pytest
from PIL import Image
from transformers import BertConfig

from pipeline import datasets
from pipeline.datasets.nlp.language_modeling import words
from pipeline.datasets.nlp.text_sources import ArticleReader
from pipeline.datasets.nlp.wordpiece import SPECIAL, load_vocabulary
from pipeline.datasets.recordio.files import RecordWriter, open_records
from pipeline.datasets.recordio.record import ImageRecord, pack
from pipeline.errors import UserError
from pipeline.zoo.bert_config import BertShape, read_shape
from tests.conftest import ROOT

FORMS = {
    "plain": lambda text: text.encode(),
    "bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "utf-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "no last line end": lambda text: text.rstrip("\n").encode(),
    "trailing spaces": lambda text: text.replace("\n", " \t\n").encode(),
}


@pytest.fixture(params=FORMS)
def save(request, tmp_path):
    def save_as(name, text):
        (tmp_path / name).write_bytes(FORMS[request.param](text))
        return tmp_path / name

    return save_as


@pytest.mark.parametrize("end", ["\n", "\n\n\n"])
def test_a_vocabulary_has_the_same_ids_however_it_was_saved(save, end):
    tokens = [*SPECIAL, "the", "é"]
    assert load_vocabulary(save("vocab.txt", "\n".join(tokens) + end)).ids == dict(zip(tokens, range(7), strict=True))


def test_raw_text_has_the_same_articles_and_words_however_it_was_saved(save):
    path = save("text.txt", "One cat.\nIt left.\n\nA café.\n")
    assert list(ArticleReader().read(path)) == [["One cat.", "It left."], ["A café."]]
    text = " ".join(word for word in words(path) if word != " ")  # a leading space is a word, as in ChocoSGD
    assert text == "one cat. <eos> it left. <eos> <eos> a café. <eos>"


def test_a_bert_config_is_read_with_all_keys_that_transformers_saves(save):
    text = BertConfig(hidden_size=32, num_attention_heads=2, num_labels=3, output_past=True).to_json_string(False)
    assert "id2label" in text
    assert read_shape(str(save("config.json", text))) == BertShape(hidden_size=32, num_attention_heads=2)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"num_hidden_layers": 1000000000}', "at most 1,000"),
        (f'{{"vocab_size": {10**400}}}', "at most 10,000,000"),
        (f'{{"layer_norm_eps": {10**400}}}', "finite"),
        ('{"layer_norm_eps": NaN}', "finite"),
        ('{"vocab_size": 9, "vocab_size": 8}', "vocab_size.*twice"),
        ('{"pruned_heads": {"0": [1]}}', "only {} is supported"),
        (json.dumps({"hidden_size": "x" * 9999}), "must be of type int"),
        ("{}" + " " * 17_000_000, "larger than the limit"),
    ],
    ids=range(8),
)
def test_a_bert_config_past_the_limits_is_refused_in_a_short_line(text, message, tmp_path):
    (tmp_path / "config.json").write_text(text)
    with pytest.raises(UserError, match=message) as caught:
        read_shape(str(tmp_path / "config.json"))
    assert len(str(caught.value)) < len(str(tmp_path)) + 200


# ---- im2rec.py


def jpeg(red):
    file = BytesIO()
    Image.new("RGB", (8, 8), (red, 0, 0)).save(file, "JPEG")
    return file.getvalue()


@pytest.fixture
def pictures(tmp_path):
    (tmp_path / "pictures" / "sub").mkdir(parents=True)
    (tmp_path / "pictures" / "a.jpg").write_bytes(jpeg(0))
    (tmp_path / "pictures" / "sub" / "b c.jpg").write_bytes(jpeg(200))
    return tmp_path / "pictures"


LIST = "0\t3\ta.jpg\n\n1\t4.000000\tsub/b c.jpg\n"
PACKED = [ImageRecord(3.0, 0, jpeg(0)), ImageRecord(4.0, 1, jpeg(200))]


def im2rec(*arguments):
    return runpy.run_path(str(ROOT / "examples/mxnet/im2rec.py"))["main"](["--pass-through", *map(str, arguments)])


def packed(path):
    records = open_records([path])
    return [records.image_record(index) for index in range(len(records))]


@pytest.mark.parametrize("separator", ["/", "\\"])
def test_a_list_gives_the_same_records_however_it_was_saved(save, separator, pictures, tmp_path, capsys):
    save("pets.lst", LIST.replace("/", separator))
    assert im2rec(tmp_path / "pets", pictures) == 0
    assert packed(tmp_path / "pets.rec") == PACKED and "skipped" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (LIST.replace(".jpg", ".png"), "are its paths relative to"),
        (LIST.replace("\t", " "), "separated by tabs"),
        ("-1\t0\ta.jpg\n", "expected a number from 0"),
        ("0\t0,5\ta.jpg\n", "labels such as 3 or 3.0"),
        ("0\t0\ta.jpg\0\n", "NUL"),
        ("", "it is empty"),
    ],
)
def test_packing_nothing_fails_and_keeps_earlier_records(text, why, pictures, tmp_path, capsys):
    (tmp_path / "pets.lst").write_text(LIST)
    assert im2rec(tmp_path / "pets", pictures) == 0
    (tmp_path / "pets.lst").write_text(text)
    before = {path: path.read_bytes() for path in tmp_path.glob("pets*")}
    assert im2rec(tmp_path / "pets", pictures) == 2
    assert {path: path.read_bytes() for path in tmp_path.glob("pets*")} == before
    (line,) = capsys.readouterr().err.splitlines()
    assert why in line


def test_every_list_in_a_folder_is_packed_though_one_of_them_fails(pictures, tmp_path):
    (tmp_path / "lists").mkdir()
    for name, text in {"a": LIST, "b": "", "c": LIST}.items():
        (tmp_path / "lists" / f"{name}.lst").write_text(text)
    assert im2rec(tmp_path / "lists", pictures) == 2
    assert {path.stem: packed(path) for path in (tmp_path / "lists").glob("*.rec")} == {"a": PACKED, "c": PACKED}


def test_a_prefix_may_be_the_name_of_the_folder_of_images(pictures, tmp_path):
    (tmp_path / "pictures_train.lst").write_text(LIST)
    assert im2rec(pictures, pictures) == 0
    assert packed(tmp_path / "pictures_train.rec") == PACKED


# ---- other layouts of records


def load_records(folder, records):
    with RecordWriter(folder / "train") as writer:
        for number, record in enumerate(records):
            writer.write(number, record)
    return datasets.load("recordio", data_dir=folder, validation=False).train


@pytest.mark.parametrize("label", [float, lambda person: (float(person), 1.0)])
def test_the_images_of_a_face_data_set_are_read(label, tmp_path):
    images = [pack(ImageRecord(label(n // 2), n + 1, jpeg(60 * n))) for n in range(4)]
    header, *people = (pack(ImageRecord(span, 0, b"")) for span in ((5.0, 7.0), (1.0, 3.0), (3.0, 5.0)))
    train = load_records(tmp_path, [header, *images, *people])
    assert [int(train.targets[n][0]) for n in range(train.size)] == [0, 0, 1, 1] and train.num_classes == 2
    reds = [float(train.inputs[n][0][0].max()) for n in range(4)]
    assert reds == sorted(set(reds))


@pytest.mark.parametrize(
    "record",
    [pack(ImageRecord((2.0, 5.0, 0.0, 0.1, 0.1, 0.5, 0.5), 0, jpeg(0))), b"text", b"longer text " * 9],
    ids=["detection", "short", "long"],
)
def test_valid_records_of_another_layout_are_not_reported_as_corrupt(record, tmp_path):
    with pytest.raises(UserError, match="valid RecordIO, but may contain detection") as caught:
        load_records(tmp_path, [record] * 2)
    assert "again" not in str(caught.value)
