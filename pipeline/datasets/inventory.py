"""List a download of text or images: resolve the Hub's cache, take no file twice, and notice missing shards.

    datasets--OWNER--NAME/blobs/77aa                                  the files, named by their hashes
                          refs/main                                   the name of the current snapshot
                          snapshots/b04c/train-00000-of-00041.parquet     a link into blobs/

Names that begin with a dot are skipped silently. The log counts all other skipped files, and names a few.
"""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import xxhash

from pipeline.core.io.formatting import plural
from pipeline.errors import UserError

SHOWN = 3  # most file names in one log line
# Files of one size are compared by this many pieces, since an archive may take an hour to read.
COMPARED_PIECES = 16
PIECE_BYTES = 1 << 16
_UNFINISHED = (".incomplete", ".part", ".crdownload", ".aria2")
_COUNTED_SHARD = re.compile(r"(?P<series>.*?)(?P<number>\d+)-of-(?P<count>\d+).*?(?P<suffix>\..*)?")
_NUMBERED_SHARD = re.compile(r"(?P<series>.*[-_])?(?P<number>\d{1,7})(?P<suffix>\..*)?")


class Entries(NamedTuple):
    """What a directory holds, sorted by name."""

    folders: list[Path]
    files: list[Path]


def entries(directory: Path) -> Entries:
    """List a directory; raises `UserError` if it cannot be read."""
    try:
        is_folder = {entry.name: entry.is_dir() for entry in os.scandir(directory) if not entry.name.startswith(".")}
    except OSError as error:
        raise UserError(f"{directory}: cannot be listed ({error.strerror}); make it readable, or move it") from error
    found = Entries([], [])
    for name in sorted(is_folder):
        kind = found.folders if is_folder[name] else found.files
        kind.append(directory / name)
    return found


@dataclass(frozen=True, kw_only=True)
class Inventory:
    """Chooses the files to read, and reports the others through `info` and `warn`.

    Attributes:
        needs_all_shards: whether shards that are not one complete set are an error.
    """

    info: Callable[[str], None]
    warn: Callable[[str], None]
    needs_all_shards: bool = False

    def ignore(self, paths: Sequence[Path], why: str) -> None:
        if paths:
            self.info(f"ignoring {_listed(paths)}: {why}")

    def resolve(self, directory: Path) -> Path:
        """Return the current snapshot if `directory` is a Hub cache repository or its snapshots/; else `directory`.

        Raises:
            UserError: the cache does not tell which snapshot is the current one.
        """
        absolute = Path(os.path.abspath(directory))
        repository = absolute.parent if absolute.name == "snapshots" else directory
        has_cache_folders = (repository / "blobs").is_dir() or (repository / "refs").is_dir()
        if not (has_cache_folders and (repository / "snapshots").is_dir()):
            return directory
        snapshots = entries(repository / "snapshots").folders
        reference = repository / "refs" / "main"
        revision = reference.read_text(encoding="utf-8", errors="replace").strip() if reference.is_file() else ""
        current = [snapshot for snapshot in snapshots if snapshot.name == revision] or snapshots
        if not current:
            raise UserError(f"{repository / 'snapshots'} is empty; download the data set again")
        if len(current) > 1:
            raise UserError(f"{repository} holds {len(current)} revisions; pass one of them, such as {current[0]}")
        self.info(f"reading {current[0]} from the Hub cache")
        self.ignore([snapshot for snapshot in snapshots if snapshot != current[0]], "not the current revision")
        return current[0]

    def files_below(self, directory: Path, *, not_data: re.Pattern[str]) -> list[Path]:
        """Return the files at any depth, sorted by name, without the files and folders that match `not_data`."""
        ignored: list[Path] = []

        def walk(folder: Path, above: frozenset[Path]) -> Iterator[Path]:
            real_folder = folder.resolve()
            if real_folder in above:  # a symlink to an ancestor
                return
            folders, files = entries(self.resolve(folder))
            for path in sorted([*folders, *files]):
                if not_data.fullmatch(path.name) or path.name.endswith(_UNFINISHED):
                    ignored.append(path)
                elif path.is_dir():
                    yield from walk(path, above | {real_folder})
                else:
                    yield path

        files = list(walk(directory, frozenset()))
        self.ignore(ignored, "not data")
        return files

    def distinct(self, files: Sequence[Path]) -> list[Path]:
        """Return the files in their order, without links to and copies of another file.

        Raises:
            UserError: a file cannot be read.
        """
        by_size: defaultdict[int, list[Path]] = defaultdict(list)
        original_of: dict[Path, Path] = {}
        try:
            for path in dict.fromkeys(files):
                by_size[path.stat().st_size].append(path)
            for size, paths in by_size.items():
                if size and len(paths) > 1:
                    original_of |= _copies(paths, size)
        except OSError as error:
            raise UserError(f"{error.filename}: cannot be read ({error.strerror}); download it again") from error
        if original_of:
            copy, original = next(iter(original_of.items()))
            self.warn(
                f"warning: ignoring {plural(len(original_of), 'duplicate file')}: {copy} is the same as {original}"
            )
        return [path for path in dict.fromkeys(files) if path not in original_of]

    def check_complete(self, shards: Sequence[Path]) -> None:
        """Warn, or raise `UserError`, if the shards' numbers have gaps or do not fit a count in their names."""
        by_series: defaultdict[_Series, dict[int, Path]] = defaultdict(dict)
        for path in shards:
            match = _COUNTED_SHARD.fullmatch(path.name) or _NUMBERED_SHARD.fullmatch(path.name)
            if match:
                stated = int(match.groupdict().get("count", 0))
                series = _Series(path.parent, match["series"], match["suffix"], stated)
                by_series[series].setdefault(int(match["number"]), path)
        first_of_name: dict[_Series, Path] = {}
        for series, by_number in by_series.items():
            first = by_number[min(by_number)]
            count = series.stated_count or _spanned_count(sorted(by_number), first.name)
            if len(by_number) != count:
                self._object(
                    f"{series.folder} has {len(by_number)} files named like {first.name}, but should have {count}",
                    remedy="complete the download, or renumber the files if you want only this part",
                )
            other = first_of_name.setdefault(series._replace(stated_count=0), first)
            if other != first:
                self._object(
                    f"{other} and {first.name} belong to different sets of shards",
                    remedy="remove one set, or rename it if it holds other data",
                )

    def _object(self, problem: str, *, remedy: str) -> None:
        if self.needs_all_shards:
            raise UserError(f"{problem}; {remedy}")
        self.warn(f"warning: {problem}; {remedy}")


class _Series(NamedTuple):
    """What the names of one set of shards have in common."""

    folder: Path
    prefix: str | None
    suffix: str | None
    stated_count: int


def _spanned_count(numbers: Sequence[int], first_name: str) -> int:
    """Return how many shards a series with these sorted numbers has at least. It may count from 0 or from 1.

    >>> _spanned_count([0, 3], "wiki_0"), _spanned_count([4, 5], "train-004.tar"), _spanned_count([2019], "of-2019")
    (4, 5, 1)
    """
    is_counter = numbers[0] <= 1 or f"0{numbers[0]}" in first_name  # a counter, not a year or a size
    if not is_counter or len(numbers) == 1:
        return len(numbers)
    return numbers[-1] - min(numbers[0], 1) + 1


def _copies(paths: Sequence[Path], size: int) -> dict[Path, Path]:
    """Map each copy among files of `size` bytes to its original, which has the shortest name: "a (1).tar" is a copy."""
    by_digest: dict[bytes, Path] = {}
    original_of = {}
    for path in sorted(paths, key=lambda path: len(path.name)):
        original = by_digest.setdefault(_digest(path, size), path)
        if original != path:
            original_of[path] = original
    return original_of


def _digest(path: Path, size: int) -> bytes:
    """Hash evenly spaced pieces of a file, from its start to its end; the pieces cover all of a small file."""
    last_start = max(0, size - PIECE_BYTES)
    starts = {last_start * piece // (COMPARED_PIECES - 1) for piece in range(COMPARED_PIECES)}
    digest = xxhash.xxh3_128()
    with path.open("rb") as file:
        for start in sorted(starts):
            file.seek(start)
            digest.update(file.read(PIECE_BYTES))
    return digest.digest()


def _listed(paths: Sequence[Path]) -> str:
    """Name some of the paths, one of each series of shards first."""
    first_of_kind: dict[str, Path] = {}
    for path in paths:
        first_of_kind.setdefault(re.sub(r"\d+", "", path.name), path)
    shown = list(dict.fromkeys([*first_of_kind.values(), *paths[:SHOWN]]))[:SHOWN]
    text = ", ".join(map(str, shown))
    if len(paths) > SHOWN:
        text += f" and {len(paths) - SHOWN:,} more"
    return text
