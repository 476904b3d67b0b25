"""Read articles from the files in which Wikipedia is shipped. A file's content decides its format, not its name.

    Parquet, Arrow    the Hub's data sets: one article in each row's "text", or one line of WikiText
    JSON Lines        the same, one object per line, as from WikiExtractor's --json
    text              the three forms of `sentence_splitter.articles`

The last two may be compressed. Paragraphs with markup or JSON are left out, and a file with many of them is refused.
"""

import bz2
import gzip
import io
import itertools
import json
import lzma
import re
import sqlite3
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from html import unescape
from pathlib import Path
from typing import Any

import xxhash

from pipeline.core.io.formatting import plural
from pipeline.core.io.text_files import decoded_lines
from pipeline.core.limits import quoted
from pipeline.datasets.inventory import Inventory
from pipeline.datasets.nlp.article_tails import without_tail
from pipeline.datasets.nlp.sentence_splitter import LONGEST_ARTICLE, articles, heading_level, paragraphs
from pipeline.errors import UserError, first_line

FORMATS = "plain text, JSON Lines or Parquet"
MAX_MARKUP = 0.3  # largest share of a file's characters in paragraphs with markup
NEGLIGIBLE_MARKUP = 0.01  # markup up to this share of all characters read so far never rejects a file
JUDGED_AFTER = 1 << 20  # characters read before a file's markup is checked; a shorter file is checked at its end
ROWS_AT_ONCE = 256

Records = Iterator[tuple[str, str]]  # titles and texts

_EXTRACT = "extract the text with WikiExtractor, or use the Parquet files of wikimedia/wikipedia on the Hub"
_AS_JSON_LINES = 'use JSON Lines, with one object per line that has a "text" field'
_NOT_DATA = re.compile(  # files next to the data in a download, a saved data set or an earlier --output
    r"(models|spaces)--.*|CACHEDIR\.TAG|version\.txt|(README|LICEN[CS]E)(\..*)?|.*\.(py|log|lock|hdf5)|vocab\.txt"
    r"|(dataset_infos?|dataset_dict|state|tokenizer|tokenizer_config)\.json"
)
_ARROW_STREAM = b"\xff\xff\xff\xff"
_ARCHIVE = re.compile(rb"PK\x03\x04|7z\xbc\xaf|.{257}ustar(\0|  \0)", re.DOTALL)
_REFUSED_FIRST_LINES = (
    (re.compile(r"<(\?xml|!doctype|(html|mediawiki|page|feed)\b)", re.IGNORECASE), f"XML or HTML; {_EXTRACT}"),
    (re.compile(r'\[\s*($|\{|".*",|".*"\s*\])'), f"one JSON array; {_AS_JSON_LINES}"),
    (re.compile(r'("?\w*"?[,;\t])+"?text"?([,;\t]"?\w+"?)*$|"?text"?([,;\t]"?\w+"?)+$'), f"a table; {_AS_JSON_LINES}"),
    (re.compile(r"version https://git-lfs"), "a Git LFS pointer, not the data itself; run git lfs pull"),
)
_TAGS = (
    "a|b|br|div|doc|gallery|h[1-6]|i|li|math|nowiki|p|page|ref|span|sub|sup|table|td|templatestyles|text|title|tr|ul"
)
_MARKUP = re.compile(
    r"\[\[|\]\]|\{\{|\}\}|\{\||\|\}|\|\||'''|__[A-Z]+__|_(?:NEWLINE|START_[A-Z]+)_"  # wikitext, and Wiki-40B's marks
    rf"|<!--|</?(?:{_TAGS})(?: [^<>]*)?/?>"
    r'|\{ ?"|"\w+": ?["\[{]|\\u[0-9a-f]{4}|\\n[A-Z\\]'  # JSON's objects and escapes
)
_ENTITY = re.compile(r"&(?:amp;)*#?\w{2,8};")
_LINK = re.compile(r'<a href="[^"]*">|</a>')  # the links that WikiExtractor's --links writes


def input_files(inputs: Sequence[Path], inventory: Inventory) -> list[Path]:
    """Return the files of `inputs` in order and each once, with a directory's files, at any depth, sorted by name.

    Raises:
        UserError: a path does not exist, or a directory has no data.
    """
    files = []
    for path in inputs:
        if not (path.is_file() or path.is_dir()):
            raise UserError(f"--input: no file {path}; pass files or directories of {FORMATS}")
        inside = inventory.files_below(path, not_data=_NOT_DATA) if path.is_dir() else [path]
        if not inside:
            raise UserError(f"--input: no data in the directory {path}; pass files or directories of {FORMATS}")
        files += inside
    inventory.check_complete(files)
    return inventory.distinct(files)


class ArticleReader:
    """Reads files as articles, each a list of paragraphs of prose.

    Args:
        advance: called with the number of input bytes that have been read since its last call.

    Attributes:
        formats: the number of files read, by format.
        markup: the number of paragraphs left out.
        tail_lines: the number of headings, categories and the like that were dropped from the ends of articles.
        repeated: by file, the number of articles left out because an earlier file has them.
        overlong: the number of articles that reached `LONGEST_ARTICLE`.
        empty: the format of each file that has no article.
    """

    def __init__(self, advance: Callable[[int], object] = lambda size: None) -> None:
        self._advance = advance
        self.formats: Counter[str] = Counter()
        self.markup = 0
        self.tail_lines = 0
        self.repeated: Counter[Path] = Counter()
        self.overlong = 0
        self.empty: dict[Path, str] = {}
        self._characters = 0

    def read_all(self, paths: Sequence[Path]) -> Iterator[list[str]]:
        """Yield the articles of all files, except any that an earlier file has: two files may differ only in format."""
        with closing(sqlite3.connect(":memory:")) as seen:  # a dict would take several times the memory
            seen.execute("CREATE TABLE articles (digest INTEGER PRIMARY KEY, file INTEGER)")
            for number, path in enumerate(paths):
                for article in self.read(path):
                    # drop a bit, since SQLite's integers are signed
                    digest = xxhash.xxh3_64_intdigest("\n".join(article).encode(errors="ignore")) >> 1
                    seen.execute("INSERT OR IGNORE INTO articles VALUES (?, ?)", (digest, number))
                    (first_file,) = seen.execute("SELECT file FROM articles WHERE digest = ?", (digest,)).fetchone()
                    if first_file == number:
                        yield article
                    else:
                        self.repeated[path] += 1

    def read(self, path: Path) -> Iterator[list[str]]:
        """Yield a file's articles; raise `UserError` if it is damaged, of another format, or largely markup."""
        name = f"--input {path}"
        try:
            with path.open("rb") as file:
                size = path.stat().st_size
                reported = 0
                has_article = False
                is_table = bool({".csv", ".tsv"} & set(path.suffixes))
                form, unchecked = _open_articles(file, name, self._record_articles, is_table=is_table)
                for article in self._prose(unchecked, name):
                    position = size if file.closed else file.tell()
                    if position > reported:
                        self._advance(position - reported)
                        reported = position
                    has_article = True
                    yield article
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            raise _damaged(name, error) from error
        self._advance(size - reported)
        self.formats[form] += 1
        if not has_article:
            self.empty[path] = form

    def describe_empty(self) -> str:
        """Name the files without an article, with the likely cause for the first; "" if there are none."""
        if not self.empty:
            return ""
        path, form = next(iter(self.empty.items()))
        cause = "is empty, or has only titles and headings"
        if form != "text":
            cause = 'has no record with prose in its "text" field'
        line = f"--input {path} {cause}"
        if len(self.empty) > 1:
            line += f", and no articles were found in {plural(len(self.empty) - 1, 'more file')}"
        return f"{line}; check the download or the extraction"

    def _record_articles(self, records: Records) -> Iterator[list[str]]:
        """Yield each record as an article, unless the records are the lines of WikiText, as on the Hub."""
        first = next((record for record in records if record[1].strip()), ("", ""))
        records = itertools.chain([first], records)
        if heading_level(first[1]) == 1:
            yield from articles(text for _, text in records)
            return
        for title, text in records:
            lines = [line for line in text.splitlines() if line.strip() and not heading_level(line)]
            body = without_tail(lines)
            self.tail_lines += len(lines) - len(body)
            article = paragraphs(body)
            yield article[1:] if article[:1] == [title] else article

    def _prose(self, unchecked: Iterable[list[str]], name: str) -> Iterator[list[str]]:
        characters = 0
        markup_characters = 0
        example = ""
        for article in unchecked:
            prose = []
            for paragraph in map(_without_escapes, article):
                mark = _MARKUP.search(paragraph)
                if mark is not None:
                    self.markup += 1
                    markup_characters += len(paragraph)
                    example = example or paragraph[mark.start() :][:40]
                elif paragraph:
                    prose.append(paragraph)
            length = sum(map(len, article))
            characters += length
            self._characters += length
            self.overlong += length >= LONGEST_ARTICLE
            if characters > JUDGED_AFTER:
                self._check_markup(markup_characters, characters, example, name)
            if prose:
                yield prose
        self._check_markup(markup_characters, characters, example, name)

    def _check_markup(self, markup_characters: int, characters: int, example: str, name: str) -> None:
        """Refuse a file that is largely markup, but not a few articles of tables in the middle of a whole Wikipedia."""
        share = markup_characters / max(1, characters)
        if share > MAX_MARKUP and markup_characters > NEGLIGIBLE_MARKUP * self._characters:
            raise UserError(
                f"{name}: {min(share, 1):.0%} of its text has markup or JSON in it, such as {quoted(example)}; "
                f"expected prose; {_EXTRACT}"
            )


def _without_escapes(paragraph: str) -> str:
    """Undo HTML's escapes, which WikiExtractor writes, and keep only the words of its links."""
    if "&" not in paragraph and "<" not in paragraph:
        return paragraph
    text = _ENTITY.sub(lambda entity: unescape(entity[0].replace("amp;", "", entity[0].count(";") - 1)), paragraph)
    return " ".join(_LINK.sub("", text).split())


def _damaged(name: str, error: Exception) -> UserError:
    why = first_line(error)
    return UserError(f"{name}: cannot be read ({why}); if it is damaged or incomplete, download it again")


def _open_articles(
    file: io.BufferedReader, name: str, record_articles: Callable[[Records], Iterator[list[str]]], *, is_table: bool
) -> tuple[str, Iterator[list[str]]]:
    """Return the name of a file's format, and its articles."""
    start = file.peek(6)
    if start.startswith(b"PAR1"):
        return "Parquet", record_articles(_table_records(file, name))
    if start.startswith((_ARROW_STREAM, b"ARROW1")):
        return "Arrow", record_articles(_table_records(file, name))
    content = _decompressed(file)
    start = content.peek(512)
    if _ARCHIVE.match(start):
        raise UserError(f"{name}: this is an archive; unpack it, and pass the directory")
    if is_table:
        raise UserError(f"{name}: this is a table; {_AS_JSON_LINES}")
    lines = decoded_lines(content, name)
    leading = []
    for line in lines:
        leading.append(line)
        if line.strip():
            break
    first = "".join(leading).strip()
    if "\0" in first:
        raise UserError(f"{name}: not a text file; pass {FORMATS}")
    for pattern, problem in _REFUSED_FIRST_LINES:
        if pattern.match(first[:1000]):
            raise UserError(f"{name}: {problem}")
    lines = itertools.chain(leading, lines)
    if first.startswith("{") and not first.startswith(("{{", "{|")):
        return "JSON Lines", record_articles(_json_records(lines, name))
    return "text", articles(lines)


def _decompressed(file: io.BufferedReader) -> io.BufferedReader:
    start = file.peek(10)
    stream: Any
    if start.startswith(b"\x1f\x8b"):
        stream = gzip.GzipFile(fileobj=file)
    elif re.match(rb"BZh\d(1AY&SY|\x17rE8P\x90)", start):
        stream = bz2.BZ2File(file)
    elif start.startswith(b"\xfd7zXZ\0"):
        stream = lzma.LZMAFile(file)  # noqa: SIM115
    elif start.startswith(b"\x28\xb5\x2f\xfd"):
        import pyarrow

        stream = pyarrow.CompressedInputStream(file, "zstd")
    else:
        return file
    return io.BufferedReader(stream)


def _json_records(lines: Iterable[str], name: str) -> Records:
    """Yield the title and the text of each line's object."""
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            record = json.loads(line)
        except ValueError, RecursionError:
            record = None
        if not isinstance(record, dict):
            raise UserError(f"{name}: line {number} is not a complete JSON object; {_AS_JSON_LINES}")
        if record.keys() != {"index"}:  # an "index" line precedes each article in Wikimedia's search dumps
            yield _title_and_text(record, f"{name}: line {number}")


def _table_records(file: io.BufferedReader, name: str) -> Records:
    """Yield the title and the text of each row of a Parquet or Arrow file, which is read a few rows at a time."""
    import pyarrow
    from pyarrow import ipc, parquet

    start = file.peek(6)
    try:
        if start.startswith(b"PAR1"):
            table = parquet.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
            names = table.schema_arrow.names
            columns = [column for column in names if column in ("title", "text") or "text" not in names]
            batches = table.iter_batches(ROWS_AT_ONCE, columns=columns, use_threads=False)
        elif start.startswith(_ARROW_STREAM):
            batches = ipc.open_stream(file)
        else:
            table = ipc.open_file(file)
            batches = map(table.get_batch, range(table.num_record_batches))
        rows = (row for batch in batches for row in batch.to_pylist())
        for number, row in enumerate(rows):
            yield _title_and_text(row, f"{name}: row {number}")
    except (pyarrow.ArrowException, UnicodeDecodeError) as error:
        raise _damaged(name, error) from error


def _title_and_text(record: dict[str, Any], place: str) -> tuple[str, str]:
    if "text" not in record:
        raise UserError(
            f'{place} has no "text" field, only {quoted(", ".join(record))}; store each article in that field'
        )
    text = record["text"]
    if not isinstance(text, str | None):
        raise UserError(f'{place}: "text" is of type {type(text).__name__}; store each article as a single string')
    return str(record.get("title", "")), text or ""
