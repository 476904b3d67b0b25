"""Articles on disk, so that a process can read any of them by number, whatever the input's format and size.

text       the articles one after another, with a paragraph on each line
offsets    where each article begins, and where the last one ends; 8 bytes each
"""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import xxhash

_OFFSET = struct.Struct("<q")
_SPAN = struct.Struct("<2q")


@dataclass(frozen=True)
class ArticleStore:
    """`count` articles of `size` bytes in `directory`; `digest` is a hash of them."""

    directory: Path
    count: int
    size: int
    digest: str

    @staticmethod
    def write(articles: Iterable[list[str]], directory: Path) -> ArticleStore:
        count = 0
        size = 0
        digest = xxhash.xxh3_128()
        with (directory / "text").open("wb") as text, (directory / "offsets").open("wb") as offsets:
            offsets.write(_OFFSET.pack(0))
            for article in articles:
                data = "\n".join(article).encode(errors="ignore")  # JSON can hold half of a surrogate pair
                count += 1
                size += text.write(data)
                offsets.write(_OFFSET.pack(size))
                digest.update(data + b"\n\n")
        return ArticleStore(directory, count, size, digest.hexdigest())

    def read(self, numbers: Iterable[int]) -> Iterator[list[str]]:
        """Yield the paragraphs of these articles."""
        with (self.directory / "text").open("rb") as text, (self.directory / "offsets").open("rb") as offsets:
            for number in numbers:
                offsets.seek(number * _OFFSET.size)
                start, end = _SPAN.unpack(offsets.read(_SPAN.size))
                text.seek(start)
                yield text.read(end - start).decode().split("\n")
