"""Convert between a checkpoint and the parts of a snapshot (`pipeline.cluster.snapshots`).

Each stage writes its part to its own host, and the parts are not merged then. A host that resumes fetches their small
files and writes a manifest, after which the folder reads as a checkpoint; `dcp` fetches a file of tensors only when it
is needed. A checkpoint's files hold pickles and a snapshot's must not, so both directions rewrite every tensor, with
one tensor in memory at a time.
"""

import os
import shutil
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor
from torch.distributed.checkpoint.metadata import Metadata

from pipeline.checkpointing import dcp, dcp_metadata, tensor_files
from pipeline.checkpointing.directory import VALUES_FILE, Writer, begin, next_number, publish
from pipeline.checkpointing.disk_space import SpaceForSave, size_on_disk
from pipeline.checkpointing.manifest import Manifest, from_text, to_text
from pipeline.checkpointing.selection import find_damage
from pipeline.checkpointing.tensor_files import StoredTensor
from pipeline.cluster.snapshots.frozen import FrozenTensor, index_name, index_text
from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.cluster.snapshots.records import MANIFEST, tensor_index_name
from pipeline.cluster.snapshots.store import Peers, SnapshotStore, locked, replace_file
from pipeline.core.io.atomic_write import FileChecksum, describe_write_error, file_checksum, write_bytes
from pipeline.core.startup import report_progress
from pipeline.errors import PeerLost, UserError


def write_part(
    store: SnapshotStore,
    snapshot: SnapshotId,
    stage: int,
    tensors: Mapping[str, Tensor],
    manifest: Manifest,
    *,
    finite: Collection[str],
    left_out: Mapping[str, FrozenTensor] | None = None,
) -> None:
    """Write one stage's part, with the values of `manifest` on the first stage; raises `UserError`."""
    dcp.check_finite(tensors, finite)
    file = f"__{stage}_0.safetensors"
    index = {name: StoredTensor(file, tensor.dtype, tensor.shape) for name, tensor in tensors.items()}
    try:
        _store_part(store, snapshot, stage, index, tensors.__getitem__, manifest if stage == 0 else None, left_out)
    except OSError as error:
        needed_bytes = sum(stored.nbytes for stored in index.values())
        why = describe_write_error(error, store.folder(snapshot), needed_bytes=needed_bytes)
        raise UserError(f"stage {stage} cannot write its part of the snapshot: {why}") from None


def convert_part(
    store: SnapshotStore,
    snapshot: SnapshotId,
    part: int,
    *,
    source: Path,
    metadata: Metadata,
    manifest: Manifest | None,
    left_out: Mapping[str, FrozenTensor] | None = None,
) -> None:
    """Write a part from this host's own .distcp files in `source`; raises `OSError` or `UserError`."""
    index = _with_suffix(dcp_metadata.to_index(metadata), ".safetensors")

    def read(name: str) -> Tensor:
        report_progress()
        tensor = index[name].empty()
        dcp.read_files(source, metadata, {name: tensor})
        return tensor

    _store_part(store, snapshot, part, index, read, manifest, left_out)


def _store_part(
    store: SnapshotStore,
    snapshot: SnapshotId,
    part: int,
    index: Mapping[str, StoredTensor],
    tensor_of: Callable[[str], Tensor],
    manifest: Manifest | None,
    left_out: Mapping[str, FrozenTensor] | None,
) -> None:
    directory = store.folder(snapshot)
    directory.mkdir(parents=True, exist_ok=True)
    large_files = tensor_files.by_file(index)
    for file, entries in large_files.items():
        sizes = {name: stored.nbytes for name, stored in entries.items()}
        replace_file(directory / file, tensor_files.chunks(sizes, tensor_of))

    small_files = {tensor_index_name(part): tensor_files.index_text(index)}
    if manifest is not None:
        small_files[MANIFEST] = to_text(manifest)
    if left_out is not None:
        small_files[index_name(part)] = index_text(left_out)
    for file, text in small_files.items():
        replace_file(directory / file, [text.encode()])
    store.commit(snapshot, part, {file: file_checksum(directory / file) for file in (*large_files, *small_files)})


def from_checkpoint(store: SnapshotStore, snapshot: SnapshotId, checkpoint: Path) -> None:
    """Store a checkpoint as a snapshot of one part, so that other hosts can fetch it; raises `UserError`."""
    damage = find_damage(checkpoint)
    if damage is not None:
        raise UserError(f"checkpoint {checkpoint}: {damage}; resume from another one")
    try:
        metadata = dcp_metadata.read_metadata_file(checkpoint / dcp.METADATA_FILE)
        manifest = from_text((checkpoint / VALUES_FILE).read_bytes())
        convert_part(store, snapshot, 0, source=checkpoint, metadata=metadata, manifest=manifest)
    except (OSError, ValueError) as error:
        why = describe_write_error(error, store.folder(snapshot))
        raise UserError(f"checkpoint {checkpoint} cannot be copied for the other hosts: {why}") from None


def assemble(store: SnapshotStore, snapshot: SnapshotId, peers: Peers, *, tensors: bool = False) -> Path:
    """Return a snapshot's local folder, which now reads as a checkpoint; with `tensors`, fetch its tensor files too.

    Raises:
        PeerLost: one of the snapshot's files is on no host.
        UserError: this host cannot store the snapshot.
    """
    directory = store.folder(snapshot)
    try:
        for part in range(snapshot.parts):
            store.fetch_part(snapshot, part, peers, tensors=tensors)
        with locked(directory / VALUES_FILE):
            if not _is_merged(store, snapshot):
                _merge(store, snapshot)
    except ConnectionError as error:
        raise PeerLost(str(error)) from None
    except (OSError, ValueError) as error:
        raise UserError(
            f"the snapshot {directory} cannot be assembled: {describe_write_error(error, directory)}"
        ) from None
    return directory


def _is_merged(store: SnapshotStore, snapshot: SnapshotId) -> bool:
    try:
        return from_text((store.folder(snapshot) / VALUES_FILE).read_bytes()).files == store.files(snapshot)
    except OSError, ValueError:
        return False


def _merge(store: SnapshotStore, snapshot: SnapshotId) -> None:
    directory = store.folder(snapshot)
    manifest = from_text((directory / MANIFEST).read_bytes())
    manifest = replace(manifest, files=store.files(snapshot))
    replace_file(directory / VALUES_FILE, [to_text(manifest).encode()])


def to_checkpoint(folder: Path, directory: Path, *, keep: int) -> Path:
    """Publish a snapshot that is entirely on this host as a checkpoint in `directory`; raises `UserError`."""
    try:
        manifest = replace(from_text((folder / VALUES_FILE).read_bytes()), number=next_number(directory))
        writer = Writer(manifest.job, manifest.run)
        space = SpaceForSave(directory, manifest.step, writer, size_on_disk([folder]))
        if space.is_short():
            space.make_room()
        unfinished = begin(directory, manifest.step, writer)
        try:
            manifest = replace(manifest, files=_write_checkpoint_files(folder, unfinished))
            write_bytes(unfinished / VALUES_FILE, to_text(manifest).encode())
            return directory / publish(unfinished, directory, manifest.step, writer, keep=keep)
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)
    except (OSError, RuntimeError, ValueError) as error:  # torch.save raises RuntimeError on a full disk
        raise UserError(f"checkpoint {directory}: {describe_write_error(error, directory)}") from None


def _write_checkpoint_files(folder: Path, checkpoint: Path) -> dict[str, FileChecksum]:
    """Write a snapshot's tensors in torch.distributed.checkpoint's format; torch's writer needs them all in memory."""
    source = _index_of(folder)
    target = _with_suffix(source, ".distcp")
    files = tensor_files.by_file(target)
    spans = {}
    for file, names in files.items():
        with open(checkpoint / file, "wb") as output:
            for name, tensor in tensor_files.read(folder, {name: source[name] for name in names}):
                report_progress()
                offset = output.tell()
                torch.save(tensor, output)
                spans[name] = (offset, output.tell() - offset)
            output.flush()
            os.fsync(output.fileno())
    metadata = dcp_metadata.from_index(target, spans)
    write_bytes(checkpoint / dcp.METADATA_FILE, dcp_metadata.serialize_metadata(metadata))
    return {file: file_checksum(checkpoint / file) for file in (*files, dcp.METADATA_FILE)}


def _index_of(folder: Path) -> dict[str, StoredTensor]:
    """Return the tensors of all parts in a snapshot's folder."""
    parts = range(SnapshotId.parse(folder.name).parts)
    return tensor_files.read_index(*(folder / tensor_index_name(part) for part in parts))


def _with_suffix(index: Mapping[str, StoredTensor], suffix: str) -> dict[str, StoredTensor]:
    return {name: stored._replace(file=Path(stored.file).stem + suffix) for name, stored in index.items()}
