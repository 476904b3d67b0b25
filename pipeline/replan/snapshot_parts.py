"""Convert between a checkpoint and the parts of a snapshot (`pipeline.cluster.snapshots`).

Each stage writes its files of a checkpoint to its own host, and nothing joins them then. A host that resumes fetches
the parts' metadata and merges it, after which the folder reads as a checkpoint; `dcp` fetches a file of tensors only
when it is needed.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from pipeline.checkpointing import dcp, dcp_metadata
from pipeline.checkpointing.directory import VALUES_FILE, Writer, begin, next_number, publish
from pipeline.checkpointing.manifest import Manifest, from_text, to_text
from pipeline.checkpointing.selection import find_damage
from pipeline.cluster.snapshots.frozen import INDEX_SUFFIX, FrozenTensor, index_name, index_text
from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.cluster.snapshots.store import Peers, SnapshotStore, locked, replace_file
from pipeline.core.io.atomic_write import describe_write_error, file_checksum, write_bytes
from pipeline.errors import PeerLost, UserError
from pipeline.models.origins import BASE

VALUES = "part-0.values"  # a manifest, whose list of files does not count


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
    directory = store.folder(snapshot)
    try:
        files = dcp.write_part(directory, tensors, stage, finite=finite)
        metadata = dcp_metadata.read_metadata_file(directory / f"stage-{stage}" / dcp.METADATA_FILE)
        shutil.rmtree(directory / f"stage-{stage}")
        small_files = {_metadata_name(stage): dcp_metadata.serialize_metadata(dcp_metadata.merge({stage: metadata}))}
        if stage == 0:
            small_files[VALUES] = to_text(manifest).encode()
        if left_out is not None:
            small_files[index_name(stage)] = index_text(left_out).encode()
        for name, content in small_files.items():
            write_bytes(directory / name, content)
            files[name] = file_checksum(directory / name)
        store.commit(snapshot, stage, files)
    except OSError as error:
        raise UserError(f"stage {stage} cannot write: {describe_write_error(error, directory)}") from None


def from_checkpoint(store: SnapshotStore, snapshot: SnapshotId, checkpoint: Path) -> None:
    """Store a checkpoint as a snapshot of one part, so that other hosts can fetch it; raises `UserError`."""
    damage = find_damage(checkpoint)
    if damage is not None:
        raise UserError(f"checkpoint {checkpoint}: {damage}; resume from another one")
    directory = store.folder(snapshot)
    names = {dcp.METADATA_FILE: _metadata_name(0), VALUES_FILE: VALUES}
    try:
        directory.mkdir(parents=True)
        names |= {path.name: path.name for path in checkpoint.glob("*.distcp")}
        for name, stored in names.items():
            _link_or_copy(checkpoint / name, directory / stored)
        store.commit(snapshot, 0, {name: file_checksum(directory / name) for name in names.values()})
    except OSError as error:
        why = describe_write_error(error, directory)
        raise UserError(f"checkpoint {checkpoint} cannot be copied for the other hosts: {why}") from None


def assemble(store: SnapshotStore, snapshot: SnapshotId, peers: Peers, *, tensors: bool = False) -> Path:
    """Return a snapshot's folder on this host, which now reads as a checkpoint; with `tensors`, all of it is here.

    Raises:
        PeerLost: no host has one of its files.
        UserError: this host cannot store it.
    """
    directory = store.folder(snapshot)
    try:
        for part in range(snapshot.parts):
            store.fetch_part(snapshot, part, peers, tensors=tensors)
        with locked(directory / VALUES_FILE):
            if not _is_merged(directory):
                _merge(store, snapshot)
    except ConnectionError as error:
        raise PeerLost(str(error)) from None
    except (OSError, ValueError) as error:
        raise UserError(
            f"the snapshot {directory} cannot be assembled: {describe_write_error(error, directory)}"
        ) from None
    return directory


def _is_merged(directory: Path) -> bool:
    try:
        listed = from_text((directory / VALUES_FILE).read_bytes()).files[dcp.METADATA_FILE]
        return listed == file_checksum(directory / dcp.METADATA_FILE)
    except (OSError, ValueError):
        return False


def _merge(store: SnapshotStore, snapshot: SnapshotId) -> None:
    directory = store.folder(snapshot)
    parts = [dcp_metadata.read_metadata_file(directory / _metadata_name(part)) for part in range(snapshot.parts)]
    whole = dcp_metadata.merge(dict(enumerate(parts)), rename=False)
    replace_file(directory / dcp.METADATA_FILE, [dcp_metadata.serialize_metadata(whole)])
    files = {
        name: checksum for name, checksum in store.files(snapshot).items() if name.endswith((".distcp", INDEX_SUFFIX))
    }
    files[dcp.METADATA_FILE] = file_checksum(directory / dcp.METADATA_FILE)
    is_whole = not any(name.startswith(BASE) for name in whole.state_dict_metadata)
    manifest = from_text((directory / VALUES).read_bytes())
    manifest = replace(manifest, files=files, self_contained=is_whole)
    replace_file(directory / VALUES_FILE, [to_text(manifest).encode()])


def to_checkpoint(folder: Path, directory: Path, *, keep: int) -> Path:
    """Publish a snapshot that is all on this host as a checkpoint in `directory`; raises `UserError`."""
    try:
        manifest = replace(from_text((folder / VALUES_FILE).read_bytes()), number=next_number(directory))
        writer = Writer(manifest.job, manifest.run)
        unfinished = begin(directory, manifest.step, writer)
        try:
            for name in manifest.files:
                _link_or_copy(folder / name, unfinished / name)
            write_bytes(unfinished / VALUES_FILE, to_text(manifest).encode())
            return directory / publish(unfinished, directory, manifest.step, writer, keep=keep)
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)
    except OSError as error:
        raise UserError(f"checkpoint {directory}: {describe_write_error(error, directory)}") from None


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # another file system
        shutil.copyfile(source, target)
        with open(target, "rb") as file:
            os.fsync(file.fileno())


def _metadata_name(part: int) -> str:
    return f"part-{part}.metadata"
