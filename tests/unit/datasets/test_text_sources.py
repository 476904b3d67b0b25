"""Wikipedia in the forms in which it is shipped gives the same articles; markup and JSON are never taken for prose."""

import bz2
import gzip
import io
import json
import lzma
import tarfile
import zipfile

import pyarrow as pa
import pytest
from pyarrow import ipc, parquet

from pipeline.datasets.inventory import Inventory
from pipeline.datasets.nlp.text_sources import ArticleReader, input_files
from pipeline.errors import UserError
from tests.helpers.imagenet_forms import into_hub_cache, write_files

ARTICLES = {"Café": ['A café sells "coffee" & tea.', "It is small."], "River": ["Its depth is < 3 m."]}
PROSE = list(ARTICLES.values())
RECORDS = [{"id": "1", "title": title, "text": "\n\n".join(lines)} for title, lines in ARTICLES.items()]
PLAIN = "\n\n".join("\n".join(lines) for lines in PROSE)
JSON_LINES = "".join(json.dumps(record) + "\n" for record in RECORDS)
WIKITEXT = [line for title, lines in ARTICLES.items() for line in ("", f" = {title} = \n", "", *lines)]


def escaped(text):
    return text.replace("&", "&amp;").replace("<", "&lt;")


def as_parquet(records):
    sink = io.BytesIO()
    parquet.write_table(pa.Table.from_pylist(records), sink, row_group_size=1)
    return sink.getvalue()


def as_arrow(new_writer):
    sink = io.BytesIO()
    table = pa.Table.from_pylist(RECORDS)
    with new_writer(sink, table.schema) as writer:
        writer.write_table(table)
    return sink.getvalue()


def as_zip():
    sink = io.BytesIO()
    with zipfile.ZipFile(sink, "w") as archive:
        archive.writestr("wiki.txt", PLAIN)
    return sink.getvalue()


def as_tar():
    sink = io.BytesIO()
    with tarfile.open(fileobj=sink, mode="w:gz") as archive:
        archive.addfile(tarfile.TarInfo("wiki.txt"))
    return sink.getvalue()


TEXT_FORMS = {
    "plain": PLAIN,
    "json lines": JSON_LINES,
    "json lines with titles and headings": "\n".join(
        json.dumps({"title": title, "text": escaped("\n".join([title, "== Part ==", *lines]))})
        for title, lines in ARTICLES.items()
    ),
    "search dump": "".join('{"index": {"_id": 1}}\n' + json.dumps(record) + "\n" for record in RECORDS),
    "doc": "".join(
        f'<doc id="1" title="{title}">\n{title}\n\n' + escaped("\n".join(lines)) + "\n</doc>\n"
        for title, lines in ARTICLES.items()
    ).replace("small", '&lt;a href="size"&gt;small&lt;/a&gt;'),
}
ENCODINGS = {
    "as it is": str.encode,
    "utf-16": lambda text: text.encode("utf-16"),
    "bom and crlf": lambda text: ("\n" + text).replace("\n", "\r\n").encode("utf-8-sig"),
    "gzip": lambda text: gzip.compress(text.encode()),
    "bzip2": lambda text: bz2.compress(text.encode()),
    "xz": lambda text: lzma.compress(text.encode()),
    "zstd": lambda text: pa.compress(text.encode(), "zstd", asbytes=True),
}
TABLES = {
    "parquet": as_parquet([*RECORDS, {"id": "3", "title": "Redirect", "text": None}]),
    "parquet of wikitext's lines": as_parquet([{"text": line} for line in WIKITEXT]),
    "arrow stream": as_arrow(ipc.new_stream),
    "arrow file": as_arrow(ipc.new_file),
}


def read(tmp_path, content, reader=None):
    path = tmp_path / "wiki_00"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return list((reader or ArticleReader()).read(path))


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("form", TEXT_FORMS)
def test_every_form_of_text_gives_the_same_articles_and_counts_its_bytes(tmp_path, form, encoding):
    content = ENCODINGS[encoding](TEXT_FORMS[form])
    progress = []
    assert read(tmp_path, content, ArticleReader(progress.append)) == PROSE
    assert sum(progress) == len(content)


@pytest.mark.parametrize("form", TABLES)
def test_every_table_gives_the_same_articles(tmp_path, form):
    assert read(tmp_path, TABLES[form]) == PROSE


REFUSED = {
    "xml dump": (bz2.compress(b'<mediawiki xmlns="x">\n<page>'), "XML or HTML; extract the text with WikiExtractor"),
    "html": ("<!DOCTYPE html>\n<p>Text.</p>", "XML or HTML"),
    "html fragments": ("<p>One.</p>\n\n<p>Two.</p>", "100% of its text has markup"),
    "wikitext": ("'''Rome''' is a [[city]].\n\nIt is old.<ref>A book</ref>", "has markup or JSON in it"),
    "template": ("{{Infobox}}\nA [[city]].", "has markup or JSON in it"),
    "wikitext in json": (json.dumps({"text": "A [[city]] in [[Italy]]."}), "has markup or JSON in it"),
    "json array": (json.dumps(RECORDS), "one JSON array; use JSON Lines"),
    "indented array": (json.dumps(RECORDS, indent=1), "one JSON array"),
    "array of strings": (json.dumps(["One.", "Two."]), "one JSON array"),
    "indented object": (json.dumps(RECORDS[0], indent=1), "line 1 is not a complete JSON object"),
    "json after a remark": ("Dump of May\n" + JSON_LINES, "has markup or JSON in it"),
    "cut json": (JSON_LINES[:-9], "line 2 is not a complete JSON object"),
    "other key": ('{"id": 1, "body": "Text."}', "line 1 has no \"text\" field, only 'id, body'"),
    "list of paragraphs": ('{"text": ["One."]}', '"text" is of type list'),
    "other column": (as_parquet([{"title": "A", "body": "Text."}]), "row 0 has no \"text\" field, only 'title, body'"),
    "csv": ('id,url,title,text\n1,x,Rome,"A city."', "a table; use JSON Lines"),
    "zip": (as_zip(), "an archive; unpack it"),
    "tar": (as_tar(), "an archive; unpack it"),
    "git lfs": ("version https://git-lfs.github.com/spec/v1\noid sha256:0", "run git lfs pull"),
    "cut gzip": (gzip.compress(PLAIN.encode())[:-12], "cannot be read .* download it again"),
    "cut bzip2": (bz2.compress(PLAIN.encode())[:-12], "cannot be read .* download it again"),
    "cut zstd": (pa.compress(PLAIN.encode(), "zstd", asbytes=True)[:-12], "cannot be read"),
    "cut parquet": (TABLES["parquet"][:-12], "cannot be read .* download it again"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_what_is_no_prose_is_refused_in_one_line(tmp_path, case):
    content, message = REFUSED[case]
    with pytest.raises(UserError, match=f"^--input {tmp_path}/wiki_00: .*{message}") as caught:
        read(tmp_path, content)
    assert "\n" not in str(caught.value)


def test_a_stray_paragraph_of_markup_is_left_out_and_counted(tmp_path):
    reader = ArticleReader()
    text = PLAIN + '\n&lt;templatestyles src="a" /&gt;\n\n' + PLAIN
    assert read(tmp_path, text, reader) == PROSE * 2
    assert reader.markup == 1


def test_a_file_of_markup_is_refused_unless_it_is_a_negligible_part_of_the_text(tmp_path):
    reader = ArticleReader()
    read(tmp_path, "A line of prose.\n" * 200, reader)
    assert read(tmp_path, "A list.\n1 || Ceres || 1801", reader) == [["A list."]]
    with pytest.raises(UserError, match="has markup"):
        read(tmp_path, "1 || Ceres || 1801\n" * 20, reader)


@pytest.mark.parametrize("first", ["[1] is a note.", '"Yes," he said.', "<unk> is a word.", "Text, text and text."])
def test_prose_may_begin_like_another_format(tmp_path, first):
    assert read(tmp_path, first) == [[first]]


def test_text_without_blank_lines_is_not_one_endless_article(tmp_path, monkeypatch):
    monkeypatch.setattr("pipeline.datasets.nlp.sentence_splitter.LONGEST_ARTICLE", 25)
    assert [len(article) for article in read(tmp_path, "Ten signs.\n" * 7)] == [3, 3, 1]


def listed(*inputs):
    lines = []
    return input_files(inputs, Inventory(info=lines.append, warn=lines.append)), "\n".join(lines)


def test_directories_give_their_data_files_in_order(tmp_path):
    data = ["AA/wiki_00", "AA/wiki_01.bz2", "AB/wiki_00", "train-00000.parquet"]
    for name in (*data, "README.md", ".gitattributes", ".cache/huggingface/a.metadata", "dataset_info.json"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    files, log = listed(tmp_path)
    assert files == [tmp_path / name for name in data]
    assert log == f"ignoring {tmp_path}/README.md, {tmp_path}/dataset_info.json: not data"
    (tmp_path / "empty").mkdir()
    with pytest.raises(UserError, match="no data in the directory"):
        listed(tmp_path / "empty")


@pytest.mark.parametrize("given", ["hub", "hub/datasets--a--b", "hub/datasets--a--b/snapshots"])
def test_only_the_current_snapshot_of_the_hubs_cache_is_read(tmp_path, given):
    repository = tmp_path / "hub/datasets--a--b"
    name = "en/train-00000-of-00001.parquet"
    for revision, records in (("a1", RECORDS[:1]), ("b2", RECORDS)):
        write_files(tmp_path / "download", {name: as_parquet(records)})
        snapshot = into_hub_cache(tmp_path / "download", repository, revision)
    files, log = listed(tmp_path / given)
    assert files == [snapshot / name] and f"ignoring {repository}/snapshots/a1" in log
    (repository / "refs/main").unlink()
    with pytest.raises(UserError, match=r"holds 2 revisions; pass one of them, such as .*snapshots/a1"):
        listed(tmp_path / given)


def test_no_article_is_read_again_through_a_link_a_copy_or_another_format(tmp_path):
    other = PLAIN.replace("small", "large").encode()  # of the same size
    files = {"a.txt": PLAIN.encode(), "a (1).txt": PLAIN.encode(), "b.parquet": as_parquet(RECORDS), "c.txt": other}
    write_files(tmp_path, files)
    (tmp_path / "link.txt").symlink_to("a.txt")
    (tmp_path / "loop").symlink_to(".")
    files, log = listed(tmp_path, tmp_path / "a.txt")
    assert [path.name for path in files] == ["a.txt", "b.parquet", "c.txt"] and "2 duplicate files" in log
    reader = ArticleReader()
    assert list(reader.read_all(files)) == [*PROSE, [PROSE[0][0], "It is large."]]
    assert reader.repeated == {tmp_path / "b.parquet": 2, tmp_path / "c.txt": 1}


@pytest.mark.parametrize(
    ("names", "warning"),
    [
        (
            "train-00000-of-00041.parquet train-00001-of-00041.parquet",
            "2 files named like train-00000-of-00041.parquet, but should have 41",
        ),
        (
            "a-0-of-2-ab12.parquet a-1-of-2-cd34.parquet.incomplete",
            "1 files named like a-0-of-2-ab12.parquet, but should have 2",
        ),
        ("AA/wiki_00 AA/wiki_02 AB/wiki_01", "AA has 2 files named like wiki_00, but should have 3"),
        ("a-0-of-1.json a-0-of-2.json a-1-of-2.json", "different sets of shards"),
        ("a-1-of-2-ab12.json a-2-of-2-cd34.json news_2019.txt news_2023.txt", ""),
    ],
)
def test_missing_shards_are_noticed(tmp_path, names, warning):
    write_files(tmp_path, {name: name.encode() for name in names.split()})
    _, log = listed(tmp_path)
    assert warning in log and log.count("warning:") == bool(warning)


@pytest.mark.parametrize(
    ("body", "tail"),
    [
        ("He plays.", "See also\n List of players\n\nReferences \n\nExternal links\n His site.\n\n1981 births"),
        ('He said "no."', "Notes\n\nLiving people\nPeople from Washington, D.C.\nChelsea F.C. players"),
        ("He plays.\nHe lives in the U.S.", "References"),
        ("Er spielt.", "Weblinks\n\nEinzelnachweise\n\nGeboren 1981\nMann"),
        ("他走了。", "参考文献\n\n在世人物"),
        ("C++ has types.\nReferences\nA reference is an alias.", "References\n\nLanguages"),
        ("A manual.\nReferences\n" + "A reference is an alias. " * 30 + "It binds once.", ""),
        ("text without marks\nstays whole", ""),
    ],
    ids=["english", "abbreviation", "final abbreviation", "german", "chinese", "twice", "topic", "no sentence"],
)
def test_the_headings_and_categories_that_end_an_article_of_the_hub_are_dropped(tmp_path, body, tail):
    reader = ArticleReader()
    assert read(tmp_path, as_parquet([{"text": f"{body}\n\n{tail}"}]), reader) == [body.split("\n")]
    assert reader.tail_lines == len(list(filter(None, tail.split("\n"))))
