"""Reading text files in any common encoding and with any line ending."""

import pytest

from pipeline.core.io.text_files import open_text, read_text
from pipeline.errors import UserError

TEXT = "one é\ntwo\u2028still two\n\nfour"


def streamed(path, **options):
    with open_text(path, **options) as lines:
        return "".join(lines)


both_readers = pytest.mark.parametrize("read", [read_text, streamed])


@both_readers
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_encodings_and_line_ends_give_the_same_text(tmp_path, read, encoding, end):
    (tmp_path / "f").write_bytes(TEXT.replace("\n", end).encode(encoding))
    assert read(tmp_path / "f") == TEXT


@both_readers
def test_byte_order_marks_of_concatenated_files_are_stripped(tmp_path, read):
    (tmp_path / "f").write_bytes("a\n".encode("utf-8-sig") + "b\n".encode("utf-8-sig"))
    assert read(tmp_path / "f") == "a\nb\n"


@both_readers
def test_an_undecodable_byte_is_refused_with_its_line(tmp_path, read):
    (tmp_path / "f").write_bytes(b"good line\r\n" * 5000 + "café\n".encode("cp1252"))
    with pytest.raises(UserError, match=r"^--data .*f: line 5001 is not UTF-8 text; use"):
        read(tmp_path / "f", option="--data")


@both_readers
def test_a_missing_file_and_a_folder_are_refused_with_the_remedy(tmp_path, read):
    with pytest.raises(UserError, match=r"f: no such file; write one$"):
        read(tmp_path / "f", remedy="write one")
    with pytest.raises(UserError, match=r"cannot be read \(Is a directory\)"):
        read(tmp_path)


def test_read_text_has_a_size_limit_but_open_text_does_not(tmp_path):
    with pytest.raises(UserError, match="larger than the limit of 16 MB"):
        read_text("/dev/zero")
    (tmp_path / "f").write_text("x" * 17_000_000)
    assert len(streamed(tmp_path / "f")) == 17_000_000


def test_errors_of_the_caller_are_not_blamed_on_the_file(tmp_path):
    (tmp_path / "f").write_text("a\nb\n")
    with pytest.raises(OSError, match="disk full"), open_text(tmp_path / "f") as lines:
        next(lines)
        raise OSError("disk full")
