"""One host's snapshots on its own disk, and fetching their files from other hosts.

    DIR/attempt.json                             the attempt, the snapshot that it resumes, and the other hosts
    DIR/attempt-3.step-00000120.parts-2.9f01/    __1_0.safetensors  part-1.index  the files of part 1
                                                 part-1.json                      their checksums; written last
                                                 part-0.manifest                  like a checkpoint's checkpoint.json
                                                 checkpoint.json                  merged by a host that resumes it
    DIR/finished                                 the final weights are written
    DIR/was-safe                                 a snapshot has had all its copies
    DIR/frozen/  DIR/built.json                  the frozen weights that snapshots leave out; see `frozen.py`

The host service and the workers of a host all use the directory, so each file appears by a rename, under a lock.
"""

import fcntl
import json
import os
import shutil
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from pipeline.cluster.relay.client import GatewayClient, connect_channel
from pipeline.cluster.secure import channel
from pipeline.cluster.snapshots import frozen
from pipeline.cluster.snapshots.plan import TRANSIENT, SnapshotId
from pipeline.cluster.snapshots.records import (
    FORMAT,
    PICKLED_FORMAT,
    is_tensor_file,
    parse_record,
    record_name,
    record_text,
)
from pipeline.cluster.snapshots.transfer_meter import TransferMeter
from pipeline.core.extra_arguments import HOST_DIRECTORY
from pipeline.core.io.atomic_write import FileChecksum, describe_write_error, file_checksum, fsync_directory
from pipeline.core.io.file_status import exists
from pipeline.core.io.formatting import human_bytes
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.startup import report_progress
from pipeline.errors import first_line

FOLDER = "snapshots"  # subdirectory of a host's directory
READ = "snapshot read"  # the request for a file
READ_FROZEN = "frozen read"  # the request for a frozen weight's file
# Marks: the final weights are written; a snapshot has been safe.
FINISHED = "finished"
WAS_SAFE = "was-safe"
CHUNK_BYTES = 1 << 18  # about one second on a slow uplink
MAX_RECORD_BYTES = 1 << 20
CONNECT_S = 5.0
SILENT_S = 30.0
_ATTEMPT = "attempt.json"
_meter = TransferMeter("a snapshot")  # counts all files that this process fetches


class NotHeld(ConnectionError):
    """The hosts that were asked have answered, but none with an intact file."""


class Peers(NamedTuple):
    """The addresses of host services, their key in hexadecimal, and under --relay the gateway that leads to them."""

    addresses: Sequence[str] = ()
    key: str = ""
    gateway: str = ""

    def connect(self, address: str, *, lost_s: int = channel.LOST_S) -> channel.Channel:
        """Connect to one of the services; raises `OSError`."""
        gateway = None
        if self.gateway:
            gateway = GatewayClient(self.gateway)
        return connect_channel(address, bytes.fromhex(self.key), gateway, timeout_s=CONNECT_S, lost_s=lost_s)


class SnapshotOrders(NamedTuple):
    """What the launcher has told this host about an attempt."""

    number: int
    resumes: SnapshotId | None = None
    peers: Peers = Peers()


class SnapshotStore:
    """A directory of snapshots. Methods raise `OSError` if it cannot be read or written."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def folder(self, snapshot: SnapshotId) -> Path:
        return self.directory / str(snapshot)

    def snapshots(self) -> list[SnapshotId]:
        """Return the snapshots of which there is a folder."""
        snapshot_ids = []
        for path in self.directory.glob("attempt-*"):
            with suppress(ValueError):
                snapshot_ids.append(SnapshotId.parse(path.name))
        return snapshot_ids

    def inventory(self) -> dict[SnapshotId, set[int]]:
        """Return the parts whose files are all here, at their full size; only `verify` reads the contents."""
        return {
            snapshot: {part for part in range(snapshot.parts) if self._holds(snapshot, part)}
            for snapshot in self.snapshots()
            if not snapshot.token.startswith(TRANSIENT)
        }

    def pickled_parts(self) -> list[tuple[SnapshotId, int]]:
        """Return the parts that are here in the format of release 0.2.0, those of the newest snapshot first."""
        return [
            (snapshot, part)
            for snapshot in sorted(self.snapshots(), reverse=True)
            for part in range(snapshot.parts)
            if not snapshot.token.startswith(TRANSIENT) and self._holds(snapshot, part, version=PICKLED_FORMAT)
        ]

    def _holds(self, snapshot: SnapshotId, part: int, *, version: int = FORMAT) -> bool:
        files = self.record(snapshot, part, version=version)
        directory = self.folder(snapshot)
        with suppress(OSError):
            return bool(files) and all(
                (directory / name).stat().st_size == file_record.size for name, file_record in files.items()
            )
        return False

    def verify(self, snapshot: SnapshotId) -> None:
        """Remove the files of a snapshot that fail their checksums."""
        for name, expected in self.files(snapshot).items():
            path = self.folder(snapshot) / name
            with suppress(FileNotFoundError), locked(path):
                if not _is_intact(path, expected):
                    path.unlink()

    def delete(self, snapshot: SnapshotId) -> None:
        shutil.rmtree(self.folder(snapshot), ignore_errors=True)

    # --- records: the checksums of a part's files

    def commit(self, snapshot: SnapshotId, part: int, files: Mapping[str, FileChecksum]) -> None:
        """Record a part whose files have reached the disk; from then on this host holds it."""
        replace_file(self.folder(snapshot) / record_name(part), [record_text(snapshot, part, files)])

    def record(self, snapshot: SnapshotId, part: int, *, version: int = FORMAT) -> dict[str, FileChecksum]:
        """Return the checksums of a part's files by name; {} if its record is missing, damaged or of another format."""
        try:
            text = (self.folder(snapshot) / record_name(part)).read_bytes()
            return parse_record(text, snapshot, part, version=version)
        except OSError, ValueError:
            return {}

    def files(self, snapshot: SnapshotId) -> dict[str, FileChecksum]:
        """Return the checksums of all records that are here."""
        return {
            name: file_record
            for part in range(snapshot.parts)
            for name, file_record in self.record(snapshot, part).items()
        }

    # --- attempts

    def begin(self, attempt: SnapshotOrders) -> None:
        """Store an attempt for its workers, and remove what earlier workers have left unfinished."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.directory / FINISHED).unlink(missing_ok=True)
        for snapshot in self.snapshots():
            if snapshot.token.startswith(TRANSIENT):
                self.delete(snapshot)
        fields = [attempt.number, attempt.resumes and str(attempt.resumes), *attempt.peers]
        replace_file(self.directory / _ATTEMPT, [json.dumps(fields).encode()])

    def attempt(self) -> SnapshotOrders | None:
        """Return the attempt that was begun last, if any."""
        try:
            number, resumes, *peers = parse_json((self.directory / _ATTEMPT).read_bytes())
        except FileNotFoundError:
            return None
        return SnapshotOrders(number, resumes and SnapshotId.parse(resumes), Peers(*peers))

    def mark(self, name: str) -> None:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self.directory / name).touch()

    def is_marked(self, name: str) -> bool:
        return exists(self.directory / name)

    # --- frozen weights

    def note_built(self, files: Iterable[str]) -> None:
        """Record the frozen weights that this host's script has built, by the names that their files would have."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self.directory / frozen.BUILT_FILE
        with locked(path):
            replace_file(path, [json.dumps(sorted(files)).encode()])

    def built(self) -> set[str] | None:
        """Return what `note_built` has recorded last; None if the script has not run on this host."""
        try:
            return set(filter(frozen.is_frozen_file, parse_json((self.directory / frozen.BUILT_FILE).read_bytes())))
        except OSError, TypeError, ValueError:
            return None

    def stored_frozen(self) -> set[str]:
        """Return the files of frozen weights that are here, without reading them."""
        return {path.name for path in self._frozen_folder.glob("*.safetensors") if frozen.is_frozen_file(path.name)}

    def has_frozen(self, file: str) -> bool:
        """Return whether the file of a frozen weight is here, at its full size."""
        with suppress(OSError):
            return (self._frozen_folder / file).stat().st_size == frozen.checksum_in(file).size
        return False

    def put_frozen(self, file: str, chunks: Iterable[bytes | memoryview]) -> None:
        """Write the file of a frozen weight, unless it is intact here."""
        with self._locked_frozen(file) as path:
            if not _is_intact(path, frozen.checksum_in(file)):
                replace_file(path, chunks)

    def fetch_frozen(self, file: str, peers: Peers) -> Path:
        """Return the file of a frozen weight, after fetching it unless it is intact here. Raises as `fetch`."""
        expected = frozen.checksum_in(file)
        with self._locked_frozen(file) as path:
            if not _is_intact(path, expected):
                _fetch_file(path, {"type": READ_FROZEN, "file": file}, peers, expected)
        return path

    def send_frozen(self, file: str, peer: channel.Channel) -> None:
        """Answer a `READ_FROZEN` request as `send` does; raises `ValueError` for the name of any other file."""
        frozen.checksum_in(file)
        _send_file(self._frozen_folder / file, peer)

    def _fetch_frozen_of(self, snapshot: SnapshotId, part: int, peers: Peers) -> None:
        """Fetch the frozen weights of a part that this host neither stores nor builds itself."""
        built = self.built() or set()
        for tensor in frozen.read_index(self.folder(snapshot) / frozen.index_name(part)).values():
            is_reproducible = tensor.is_built and tensor.file in built
            if not is_reproducible and not self.has_frozen(tensor.file):
                with suppress(NotHeld):  # the part is still of use to a host that builds the weight
                    self.fetch_frozen(tensor.file, peers)

    @property
    def _frozen_folder(self) -> Path:
        return self.directory / frozen.FROZEN_FOLDER

    @contextmanager
    def _locked_frozen(self, file: str) -> Iterator[Path]:
        self._frozen_folder.mkdir(exist_ok=True)
        with locked(self._frozen_folder / file):
            yield self._frozen_folder / file

    # --- transfer

    def send(self, snapshot: SnapshotId, name: object, peer: channel.Channel) -> None:
        """Answer a `READ` request: the file's size, then its bytes. A file that proves damaged is removed.

        Raises:
            ValueError: the snapshot has no such file.
        """
        files = self.files(snapshot)
        if not isinstance(name, str) or name not in (*files, *map(record_name, range(snapshot.parts))):
            raise ValueError(f"{name!r:.80} is not a file of {snapshot} on this host")
        sent = _send_file(self.folder(snapshot) / name, peer)
        if name in files and sent != files[name]:
            self.verify(snapshot)

    def fetch_part(self, snapshot: SnapshotId, part: int, peers: Peers, *, tensors: bool = True) -> None:
        """Fetch what this host lacks of a part; without `tensors`, only the small files that describe it."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.folder(snapshot).mkdir(exist_ok=True)
        self.fetch(snapshot, record_name(part), peers, part=part)
        files = self.record(snapshot, part)
        tensor_files = {name for name in files if is_tensor_file(name)}
        for name in sorted(files.keys() - tensor_files):
            self.fetch(snapshot, name, peers)
        if not tensors:
            return
        for name in sorted(tensor_files):  # before the frozen weights, since only the trained state cannot be rebuilt
            self.fetch(snapshot, name, peers)
        if frozen.index_name(part) in files:
            self._fetch_frozen_of(snapshot, part, peers)

    def fetch(self, snapshot: SnapshotId, name: str, peers: Peers, *, part: int | None = None) -> None:
        """Take a file, or the record of `part`, from the first peer that has it intact, unless it is intact here.

        Raises:
            ConnectionError: no peer has the file intact; a `NotHeld` if all peers have answered.
        """
        path = self.folder(snapshot) / name
        expected = self.files(snapshot).get(name)
        if part is None and expected is None:
            raise ConnectionError(f"{name!r:.80} is not listed in any record of {snapshot}")
        request = {"type": READ, "snapshot": str(snapshot), "file": name}
        with locked(path):
            if part is None:
                if not _is_intact(path, expected):
                    _fetch_file(path, request, peers, expected)
            elif not self.record(snapshot, part):
                _fetch_file(path, request, peers, None, check=lambda text: parse_record(text, snapshot, part))


def local_store(environment: Mapping[str, str]) -> SnapshotStore | None:
    """Return the store of a worker's host; None without --replan."""
    return SnapshotStore(Path(environment[HOST_DIRECTORY], FOLDER)) if HOST_DIRECTORY in environment else None


def local_snapshot(path: str | Path) -> tuple[SnapshotStore, SnapshotId] | None:
    """Return the store of this worker's host and the snapshot in it, if `path` is the folder of such a snapshot."""
    store = local_store(os.environ)
    if store is None or (directory := Path(path).resolve()).parent != store.directory.resolve():
        return None
    return store, SnapshotId.parse(directory.name)


def may_be_fetched(path: Path) -> bool:
    """Return whether a file is in a directory where a store puts the files that it fetches from other hosts."""
    patterns = (f"{FOLDER}/attempt-*.parts-*", f"{FOLDER}/{frozen.FROZEN_FOLDER}")
    return any(folder.match(pattern) for folder in path.resolve().parents for pattern in patterns)


def _send_file(path: Path, peer: channel.Channel) -> FileChecksum:
    """Send a file's size and then its bytes, and return their checksum."""
    crc = 0
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        peer.send({"size": size})
        while chunk := file.read(CHUNK_BYTES):
            crc = zlib.crc32(chunk, crc)
            peer.send_bytes(chunk)
    return FileChecksum(size, crc)


def _fetch_file(
    path: Path,
    request: channel.ControlMessage,
    peers: Peers,
    expected: FileChecksum | None,
    *,
    check: Callable[[bytes], object] | None = None,
) -> None:
    """Write the first intact answer of a peer to `path`. Without a checksum, `check` raises `ValueError` for damage."""
    if expected is not None and shutil.disk_usage(path.parent).free < expected.size:
        raise OSError(describe_write_error(ValueError(), path.parent, needed_bytes=expected.size))
    errors = {}
    for address in peers.addresses:
        try:
            chunks: Iterable[bytes] = _download(address, peers, request, expected)
            if check is not None:
                text = b"".join(chunks)
                check(text)
                chunks = [text]
            return replace_file(path, chunks)
        except (ConnectionError, ValueError) as error:
            errors[address] = error
    problems = "; ".join(f"{address}: {first_line(error)}" for address, error in errors.items())
    message = f"no host has an intact copy of {path.name} from {path.parent.name} ({problems})"
    if all(isinstance(error, NotHeld) for error in errors.values()):
        raise NotHeld(message)
    raise ConnectionError(message)


def _download(
    address: str, peers: Peers, request: channel.ControlMessage, expected: FileChecksum | None
) -> Iterator[bytes]:
    """Yield the bytes of a peer's file. A damaged file raises `ConnectionError`, at the latest after its last chunk."""
    max_bytes = MAX_RECORD_BYTES if expected is None else expected.size
    received = 0
    crc = 0
    try:
        with closing(peers.connect(address)) as peer:
            peer.set_timeout(SILENT_S)
            peer.send(request)
            if (reply := peer.receive()) is None:
                raise ConnectionError("the connection broke")
            size = reply.get("size")
            _meter.begin_file()
            while isinstance(size, int) and received < size <= max_bytes:
                if not (chunk := peer.receive_bytes()):
                    raise ConnectionError("the connection broke")
                received += len(chunk)
                crc = zlib.crc32(chunk, crc)
                _meter.add(len(chunk), f"; {human_bytes(size - received)} of this file are left")
                report_progress()
                yield chunk
    except OSError as error:
        raise ConnectionError(first_line(error)) from error
    if not isinstance(size, int):
        raise NotHeld("it is missing")
    if expected is not None and (received, crc) != expected:
        raise NotHeld("it is damaged")


def replace_file(path: Path, chunks: Iterable[bytes | memoryview]) -> None:
    """Write a private file atomically. A killed process leaves one temporary file, which the next write reuses."""
    temporary = path.with_name(f"{path.name}.tmp")
    try:
        with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.writelines(chunks)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
    fsync_directory(path.parent)


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Keep this host's other threads and processes from changing `path` during the body."""
    with open(path.with_name(f"{path.name}.lock"), "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _is_intact(path: Path, expected: FileChecksum | None) -> bool:
    with suppress(OSError):
        return file_checksum(path) == expected
    return False
