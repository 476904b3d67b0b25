"""How examples/finetune_classifier.py reads files as spreadsheets and editors save them."""

import sys

import pytest

from examples import finetune_classifier as example

SAMPLES = [('Café, "two"\nlines; more', "NA"), ("null", "01")]
TABLE = 'text|label\n"Café, ""two""\nlines; more"|NA\nnull|01\n'
COMMAS = TABLE.replace("|", ",")
FILES = {
    "plain": COMMAS.encode(),
    "Excel": COMMAS.replace("\n", "\r\n").encode("utf-8-sig"),
    "Macintosh": COMMAS.replace("\n", "\r").encode(),
    "semicolons": TABLE.replace("|", ";").encode(),
    "separator line": ("sep=;\n" + TABLE.replace("|", ";")).encode(),
    "Unicode text": TABLE.replace("|", "\t").encode("utf-16"),
    "by hand": ("\n" + TABLE.replace("text|label", "Text |Label").replace("|", ", ") + "\n,\n").encode(),
    "index column": ',label,text\n0,NA,"Café, ""two""\nlines; more"\n1,01,null'.encode(),
}


@pytest.mark.parametrize("name", FILES)
def test_a_file_reads_like_a_clean_one(tmp_path, name):
    path = tmp_path / "rows.csv"
    path.write_bytes(FILES[name])
    assert example.read_samples(example.read_text(path, "utf-8"), "text", "label") == SAMPLES


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "No such file"),
        (b"", "is empty"),
        (COMMAS.encode("cp1252"), "set --encoding"),
        (b"body,label\na,b", "no column 'text' in the header (body, label); choose one with --text-column"),
        (b"text,label\na,b\nc, d,e", "row 3 has more cells"),
        (b"text,label\na,b\nc,", "row 3 has no label"),
        (b'text,label\n"a,b\nc,d', "row 2: unexpected end of data"),
        (b"text,label\na,b\nc,b", "fewer than two classes"),
        (b"text,label\na,water\nb,gas\nc,Water", "row 4 has the label 'Water', but an earlier row has 'water'"),
        (b"text,label\na,water\nb,water.", "row 3 has the label 'water.'"),
        (b"text,label\na,hot water\nb,hot  water", "row 3 has the label 'hot  water'"),
    ],
)
def test_a_file_that_would_be_misread_gets_one_line(tmp_path, monkeypatch, capsys, content, message):
    path = tmp_path / "rows.csv"
    if content is not None:
        path.write_bytes(content)
    monkeypatch.setattr(sys, "argv", ["finetune_classifier.py", "--csv", str(path)])
    with pytest.raises(SystemExit) as ended:
        example.main()
    (line,) = capsys.readouterr().err.splitlines()
    assert ended.value.code == 2
    assert message in line


def test_the_classes_are_printed_before_the_model_loads(tmp_path, monkeypatch, capsys):
    def stop(name):
        raise InterruptedError

    path = tmp_path / "rows.csv"
    path.write_text("text,label\na,C++\nb,C\nc,C#\nd,C")
    monkeypatch.setattr(sys, "argv", ["finetune_classifier.py", "--csv", str(path)])
    monkeypatch.setattr(example.AutoTokenizer, "from_pretrained", stop)
    with pytest.raises(InterruptedError):
        example.main()
    assert capsys.readouterr().out == "3 classes, with their numbers of rows: 'C' (2), 'C#' (1), 'C++' (1)\n"
