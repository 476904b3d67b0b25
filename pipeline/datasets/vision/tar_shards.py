"""Images in tar files, read in place and in any order: WebDataset's shards, and ImageNet's official archives.

    0001.jpg, 0001.cls                      WebDataset; the label may also be "label" or "cls" in 0001.json
    n01440764.tar/n01440764_10026.JPEG      ILSVRC2012_img_train.tar, a tar of tars
    ILSVRC2012_val_00000001.JPEG            ILSVRC2012_img_val.tar, whose labels are in another file

A tar has no table of contents, so its headers are read once. The index is kept in the user's cache directory, and the
ranks that share that directory divide the work.
"""

import fcntl
import hashlib
import json
import os
import tarfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import IO, Any, NamedTuple, override

import numpy as np
from numpy.typing import NDArray

from pipeline.core.io.atomic_write import atomic_replace
from pipeline.core.io.formatting import plural
from pipeline.core.startup import report_progress, startup_phase
from pipeline.datasets.image_io import EncodedImages, is_image_name, unreadable
from pipeline.datasets.vision.listing import class_in_name
from pipeline.errors import UserError

INDEX_FORMAT = 1  # format version; hashed into the name of an index file
LONGEST_WAIT_S = 900.0  # longest wait for another rank's index; then this rank builds its own
POLL_S = 0.2
MAX_LABEL_BYTES = 1 << 20
PROGRESS_EVERY = 1000  # tar members between two progress reports

Index = NDArray[np.void]  # per image: "offset" and "size" in bytes, its "name", and its "label" as text or b""


@dataclass(frozen=True, eq=False)
class TarImages(EncodedImages):
    """Images in the tar files `paths`; `files` gives the position in `paths` for each row of `index`."""

    paths: Sequence[Path]
    files: NDArray[np.int32]
    index: Index

    @override
    def place(self, index: int) -> str:
        return f"{self.paths[self.files[index]]}, member {os.fsdecode(self.index[index]['name'])}"

    @override
    def encoded(self, index: int) -> IO[bytes]:
        row = self.index[index]
        try:
            with open(self.paths[self.files[index]], "rb", buffering=0) as file:
                return BytesIO(os.pread(file.fileno(), row["size"], row["offset"]))
        except OSError as error:
            raise unreadable(self.place(index), error) from error

    def reordered(self, order: NDArray[np.intp]) -> TarImages:
        return TarImages(self.paths, self.files[order], self.index[order])


def open_tars(paths: Sequence[Path], *, environment: Mapping[str, str], warn: Callable[[str], None]) -> TarImages:
    """Return the images of these files.

    Raises:
        UserError: a file is not a whole tar, or none has an image.
    """
    cache = _IndexCache(environment, warn)
    indices = {path: cache.load(path) for path in paths}
    missing = [path for path, index in indices.items() if index is None]
    if missing:
        with startup_phase(
            f"indexing {plural(len(missing), 'tar file')} in {paths[0].parent}; later runs reuse the index"
        ):
            for wait_s in (0.0, LONGEST_WAIT_S):  # the first pass leaves out what other ranks are indexing
                for path in missing:
                    if indices[path] is None:
                        indices[path] = cache.make(path, wait_s=wait_s)
    complete = [_index(path) if index is None else index for path, index in indices.items()]
    sizes = [len(index) for index in complete]
    if not sum(sizes):
        raise UserError(f"{paths[0]}: contains no images; expected members such as 0001.jpg and 0001.cls")
    return TarImages(paths, np.repeat(np.arange(len(paths), dtype=np.int32), sizes), np.concatenate(complete))


class _IndexCache:
    """The stored indices, each named by its tar's path, size and time of modification."""

    def __init__(self, environment: Mapping[str, str], warn: Callable[[str], None]) -> None:
        cache_home = os.path.expanduser(environment.get("XDG_CACHE_HOME") or "~/.cache")
        self._directory = Path(cache_home, "heturun", "tar-indices")
        self._warn = warn
        self._is_writable = True

    def _path_of(self, tar: Path) -> Path:
        try:
            status = tar.stat()
        except OSError as error:
            raise unreadable(tar, error) from error
        identity = repr((INDEX_FORMAT, os.path.realpath(tar), status.st_size, status.st_mtime_ns))
        return self._directory / f"{hashlib.sha256(identity.encode()).hexdigest()[:32]}.npy"

    def load(self, tar: Path) -> Index | None:
        path = self._path_of(tar)
        with suppress(OSError, ValueError, EOFError):  # a damaged index is made again
            index: Index = np.load(path)
            return index
        return None

    def make(self, tar: Path, *, wait_s: float) -> Index | None:
        """Index a tar and store the result; None if another process is still indexing it after `wait_s` seconds."""
        path = self._path_of(tar)
        with _locked(path.with_suffix(".lock"), wait_s) as may_start:
            index = self.load(tar)
            if index is None and may_start:
                index = _index(tar)
                self._store(index, path)
            return index

    def _store(self, index: Index, path: Path) -> None:
        if not self._is_writable:
            return
        try:
            with atomic_replace(str(self._directory), path) as temporary, temporary.open("wb") as file:
                np.save(file, index)
        except UserError as error:
            self._is_writable = False
            self._warn(f"warning: {error}; set XDG_CACHE_HOME to avoid re-indexing the tar files on every run")


@contextmanager
def _locked(path: Path, wait_s: float) -> Iterator[bool]:
    """Yield whether no other process holds the lock; True if locking fails, since it only avoids repeated work."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        file = path.open("wb")
    except OSError:
        yield True
        return
    with file:
        deadline = time.monotonic() + wait_s
        while (is_taken := _is_taken(file)) and time.monotonic() < deadline:
            report_progress()
            time.sleep(POLL_S)
        yield not is_taken
        if not is_taken:
            path.unlink(missing_ok=True)


def _is_taken(file: IO[bytes]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


class _Member(NamedTuple):
    name: str
    offset: int
    size: int


def _index(path: Path) -> Index:
    try:
        with path.open("rb") as file:
            images = []
            labels = []
            for members in _by_occurrence(_members(file, 0)):
                for member in members.values():
                    if is_image_name(os.path.basename(member.name)):
                        images.append(member)
                        labels.append(os.fsencode(_label(member.name, members, file)))
    except tarfile.TarError as error:
        raise UserError(f"{path}: not a complete, uncompressed tar file ({error}); download it again") from error
    except OSError as error:
        raise unreadable(path, error) from error
    names = [os.fsencode(image.name) for image in images]
    columns = [("offset", "<i8"), ("size", "<i8"), ("name", _text_type(names)), ("label", _text_type(labels))]
    rows = [(image.offset, image.size, name, label) for image, name, label in zip(images, names, labels, strict=True)]
    return np.array(rows, dtype=columns)


def _by_occurrence(members: Iterable[_Member]) -> list[dict[str, _Member]]:
    """Return the first member of each name, then the second ones, and so on: WebDataset's keys may repeat in a tar."""
    occurrences: Counter[str] = Counter()
    by_name: defaultdict[int, dict[str, _Member]] = defaultdict(dict)
    for member in members:
        by_name[occurrences[member.name]][member.name] = member
        occurrences[member.name] += 1
    return list(by_name.values())


def _text_type(texts: Sequence[bytes]) -> str:
    return f"S{max(1, max(map(len, texts), default=0))}"


def _members(file: IO[bytes], start: int, *, nested: bool = False) -> Iterator[_Member]:
    """Yield the files of the tar that begins at `start`, and the files of the tars nested in it."""
    file.seek(start)
    with tarfile.open(fileobj=file, mode="r:") as archive:
        for number, member in enumerate(archive):
            if number % PROGRESS_EVERY == 0:
                report_progress()
            if member.isfile() and member.name.endswith(".tar") and not nested:
                yield from _members(file, member.offset_data, nested=True)
            elif member.isfile():
                yield _Member(member.name, member.offset_data, member.size)
        # tarfile takes the end of the file, or a damaged header, for the end of the archive.
        file.seek(archive.offset)
        if file.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise tarfile.ReadError(f"it is truncated at byte {archive.offset}")


def _label(image: str, members: Mapping[str, _Member], file: IO[bytes]) -> str:
    """Return an image's class as text, or ""."""
    key = image.rpartition(".")[0]

    def read(member: _Member) -> str:
        file.seek(member.offset)
        return file.read(min(member.size, MAX_LABEL_BYTES)).decode(errors="replace").strip()

    if f"{key}.cls" in members:
        return read(members[f"{key}.cls"])
    if f"{key}.json" in members:
        with suppress(ValueError, RecursionError):
            fields: Any = json.loads(read(members[f"{key}.json"]))
            label = fields.get("label", fields.get("cls")) if isinstance(fields, dict) else None
            if isinstance(label, int | str):
                return str(label)
    return class_in_name(image)
