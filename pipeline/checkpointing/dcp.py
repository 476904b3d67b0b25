"""Checkpoints in the format of torch.distributed.checkpoint, keyed by parameter name so that any partition loads them.

    DIR/step-00000100/   __0_0.distcp  __1_0.distcp  .metadata    one file of tensors per stage, and their index
                         checkpoint.json                          settings, data position ...; checksums of all files

Every stage writes its tensors independently, into a temporary directory that the first stage has made. The first stage
then merges their metadata, checks that it may still write, and renames the directory (`directory.py`), so a kill at any
moment leaves the last good checkpoint. Tensors are named "model.<parameter>", "optim.<parameter>.<state>" or as the
caller likes; each stage saves and loads only its own. Tensors named "files.<path>" hold the model's configs and
tokenizer. The values have the writing pipeline's "partition" and, if the pipelines are unequal, all "partitions".

The functions that read also take the folder of a snapshot, whose tensors are in the format of `tensor_files.py`.
"""

import os
import pickle
import shutil
import socket
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.checkpoint import state_dict_loader, state_dict_saver
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.metadata import Metadata, TensorProperties, TensorStorageMetadata

from pipeline.checkpointing import dcp_metadata, tensor_files
from pipeline.checkpointing.base_weights import BaseReader
from pipeline.checkpointing.directory import (
    VALUES_FILE,
    Writer,
    begin,
    checkpoints,
    find_replaced,
    has_checkpoint_of,
    next_number,
    publish,
    temporary_writer,
)
from pipeline.checkpointing.directory import find_latest as find_latest
from pipeline.checkpointing.disk import Disk
from pipeline.checkpointing.disk_space import SpaceForSave, check_keep_fits, stored_bytes
from pipeline.checkpointing.export_metadata import export_metadata
from pipeline.checkpointing.frozen_weights import restore_frozen
from pipeline.checkpointing.manifest import Manifest, from_text, to_text
from pipeline.checkpointing.safetensors_writer import save_tensors
from pipeline.checkpointing.value_migrations import migrate_checkpoint_values
from pipeline.checkpointing.visibility import is_listed, wait_out_cache
from pipeline.checkpointing.weight_files import Source
from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.snapshots.frozen import INDEX_SUFFIX, left_out_of
from pipeline.cluster.snapshots.records import TENSOR_INDEX_SUFFIX, is_tensor_file
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.core.io.atomic_write import (
    FileChecksum,
    describe_write_error,
    file_checksum,
    replace_large_file,
    write_bytes,
)
from pipeline.core.io.file_status import is_dir, is_file
from pipeline.errors import CoordinatorLost, Fenced, PeerLost, TooFewReplicas, UntrustedMessage, UserError, first_line
from pipeline.models.mapped.memory import is_mapped, trim_heap
from pipeline.models.origins import BASE, Origin
from pipeline.models.quantised import entry_name
from pipeline.models.tensor_access import as_bytes

METADATA_FILE = ".metadata"
_FORWARDED_ERRORS: Mapping[str, type[Exception]] = {
    kind.__name__: kind for kind in (CoordinatorLost, Fenced, PeerLost, TooFewReplicas)
}

# Errors whose own message is clear, and which are therefore not wrapped.
_CLEAR: tuple[type[Exception], ...] = (UserError, UntrustedMessage, *_FORWARDED_ERRORS.values())


def _nothing() -> None:
    return None


def save(
    directory: str | Path,
    step: int,
    *,
    tensors: Mapping[str, Tensor],
    values: Mapping[str, Any],
    keep: int = 3,
    group: dist.ProcessGroup | None = None,
    writer: Callable[[], Writer] = temporary_writer,
    ask: Callable[[], object] = _nothing,
    finite: Collection[str] = (),
    disk: Disk | None = None,
    is_optional: bool = False,
) -> Path:
    """Write one checkpoint and return its path; called by all ranks of `group`, the stages of one pipeline.

    Each rank passes its own `tensors`; a name that several ranks pass is taken from the lowest. The first rank's
    `values` (JSON) are stored. Without a group this process writes alone. The run's newest `keep` checkpoints stay.

    Args:
        writer: returns the writer's identity, or raises `UserError` if another job holds the directory. Called on the
            first rank, at the start and before publishing. The default assumes that there is no other writer.
        ask: raises `Fenced` if this pipeline may no longer publish; called by every rank.
        finite: names of tensors that must be finite for the checkpoint to be written.
        disk: sets the deadlines; by default there are none.
        is_optional: whether to fail early if the disk does not answer at the start.

    Raises:
        UserError: the directory cannot be written, hangs or is not shared by all hosts, or a tensor is not finite.
        PeerLost: another rank of the group went away.
        Fenced: on every rank, if `ask` raised it on any rank.
    """
    ranks = WriterGroup(group)
    directory = Path(directory)
    disk = disk or Disk(inf)
    size_bytes = sum(tensor.nbytes for tensor in tensors.values())
    with ranks.reporting(f"checkpoint {directory}, step {step}"):
        ranks.each(lambda: check_finite(tensors, finite))
        folder = None
        try:
            _make_room(directory, step, tensors, writer, ranks, disk, is_optional=is_optional)
            folder = _begin_together(directory, step, writer, ranks, disk, is_optional=is_optional)
            write_tensors = partial(_write_tensors, folder, tensors, ranks.rank)
            sums = ranks.each(lambda: disk.call(write_tensors, size_bytes=size_bytes))
            write_manifest = partial(_write_manifest, folder, directory, step, values=values, sums=sums)
            ranks.from_first(lambda: disk.call(lambda: write_manifest(writer=writer())))
            ranks.check_all(ask)
            publish_as = partial(_publish, folder, directory, step, keep=keep)
            name: str = ranks.from_first(lambda: disk.call(lambda: publish_as(writer())))
        except BaseException as failed:
            if folder is not None:
                disk.clean_up(partial(shutil.rmtree, folder, ignore_errors=True))
            if isinstance(failed, UserError):
                ranks.check_all(ask)  # if this pipeline was fenced, others may have removed its files
            raise
    return directory / name


def prepare(
    directory: Path,
    step: int,
    *,
    tensors: Mapping[str, Tensor],
    group: dist.ProcessGroup | None,
    writer: Callable[[], Writer],
    ask: Callable[[], object],
    able: bool,
    on_folder: Callable[[Path, int], None],
    disk: Disk,
    is_optional: bool,
) -> Path | None:
    """Do the collective part of `save` ahead, so that `write_part` and `commit` need no process group.

    Args:
        able: whether this rank can write without a process group.
        on_folder: called on every rank with the temporary directory and the stage.

    Returns:
        The checkpoint's temporary directory, or None unless all ranks are `able`. Raises as `save`.
    """
    ranks = WriterGroup(group)
    with ranks.reporting(f"checkpoint {directory}, step {step}"):
        if not all(ranks.each(lambda: able)):
            return None
        ranks.check_all(ask)
        _make_room(directory, step, tensors, writer, ranks, disk, is_optional=is_optional)
        return _begin_together(directory, step, writer, ranks, disk, is_optional=is_optional, on_folder=on_folder)


def write_part(
    directory: Path, tensors: Mapping[str, Tensor], stage: int, *, finite: Collection[str]
) -> dict[str, FileChecksum]:
    """Write one stage's host tensors without touching a GPU, and return its files' checksums; raises `UserError`."""
    check_finite(tensors, finite)
    return _write_tensors(directory, tensors, stage, per_thread_copy_ahead=0)  # copying ahead opens a CUDA stream


def commit(
    folder: Path,
    directory: Path,
    step: int,
    *,
    values: Mapping[str, Any],
    sums: Sequence[Mapping[str, Sequence[int]]],
    writer: Callable[[], Writer],
    keep: int,
) -> Path:
    """Publish a checkpoint whose parts, with the checksums `sums`, have all been written; raises `UserError`."""
    _write_manifest(folder, directory, step, values=values, sums=sums, writer=writer())
    return directory / _publish(folder, directory, step, writer(), keep=keep)


def latest(directory: str | Path) -> Path:
    """Return the newest complete checkpoint in a directory; raises `UserError` if there is none."""
    if not is_dir(Path(directory)):
        raise UserError(f"--resume {directory}: there is no such directory")
    checkpoint = find_latest(directory)
    if checkpoint is None:
        raise UserError(f"--resume {directory}: contains no complete checkpoint (a step-N directory)")
    return checkpoint


def read_values(checkpoint: str | Path) -> dict[str, Any]:
    """Return the values that `save` was given, migrated, and "step"; raises `UserError` if they cannot be read."""
    manifest = _read_manifest(Path(checkpoint))
    return {**migrate_checkpoint_values(manifest.values), "step": manifest.step}


def read_shapes(checkpoint: str | Path) -> dict[str, torch.Size]:
    """Return the shape of every tensor in a checkpoint, by name."""
    return dcp_metadata.shapes(_read_metadata(Path(checkpoint)))


def read_dtypes(checkpoint: str | Path) -> dict[str, torch.dtype]:
    """Return the dtype of every tensor in a checkpoint, by name."""
    stored = _read_metadata(Path(checkpoint)).state_dict_metadata
    return {name: item.properties.dtype for name, item in stored.items() if isinstance(item, TensorStorageMetadata)}


def load(checkpoint: str | Path, wanted: Mapping[str, Tensor], *, live: Mapping[str, Tensor] | None = None) -> None:
    """Fill the `wanted` tensors by name, from any stage's files; every rank calls this alone, with no process group.

    Args:
        live: the model's present state, which may have the frozen weights that a snapshot leaves out.

    Raises:
        UserError: a name is absent, a shape differs, or a file is absent or damaged; one line names it.
    """
    _load(Path(checkpoint), _read_metadata(Path(checkpoint)), wanted, set(), live)


def _load(
    checkpoint: Path,
    stored: Metadata,
    wanted: Mapping[str, Tensor],
    verified: set[str],
    live: Mapping[str, Tensor] | None = None,
) -> None:
    """Fill the `wanted` tensors. Their files are checked unless they are in `verified`, and are added to that set."""
    _check_wanted(checkpoint, stored, wanted)
    left_out = left_out_of(checkpoint)
    if left_out:
        in_files = {index.fqn for index in stored.storage_data}
        frozen = {name: tensor for name, tensor in wanted.items() if name in left_out and name not in in_files}
        restore_frozen(checkpoint, left_out, frozen, live or {})
        wanted = {name: tensor for name, tensor in wanted.items() if name not in frozen}
    needed_files = {info.relative_path for index, info in stored.storage_data.items() if index.fqn in wanted}
    unverified = needed_files - verified
    if unverified:
        _check_files(checkpoint, unverified)
        verified |= unverified
    read = _read_snapshot_files if any(map(is_tensor_file, needed_files)) else read_files
    mapped = {name: tensor.detach() for name, tensor in wanted.items() if is_mapped(tensor.data)}
    read(checkpoint, stored, {name: tensor for name, tensor in wanted.items() if name not in mapped})

    # Writing to a mapped weight would make its pages private, and a frozen weight usually has the stored value already.
    for name, tensor in mapped.items():
        value = torch.empty_like(tensor)
        read(checkpoint, stored, {name: value})
        if not torch.equal(as_bytes(value), as_bytes(tensor)):
            tensor.copy_(value)
        del value
        trim_heap()


def _read_snapshot_files(snapshot: Path, stored: Metadata, wanted: Mapping[str, Tensor]) -> None:
    index = dcp_metadata.to_index(stored)
    with _reading(snapshot):
        for name, tensor in tensor_files.read(snapshot, {name: index[name] for name in wanted}):
            wanted[name].detach().copy_(tensor)


def read_files(checkpoint: Path, stored: Metadata, wanted: Mapping[str, Tensor]) -> None:
    """Fill the `wanted` tensors from verified .distcp files, which torch unpickles; raises `UserError`."""
    with _reading(checkpoint):
        state_dict_loader.load(
            {name: tensor.detach() for name, tensor in wanted.items()},
            storage_reader=dcp_metadata.SafeReader(checkpoint, stored),
            no_dist=True,
        )


def read_weights(checkpoint: str | Path, *, prefix: str = "model.", init: str | None = None) -> dict[str, Tensor]:
    """Return the weights of all stages of a checkpoint under the model's own names; a tied weight may appear only once.

    Args:
        init: new location of the frozen weights that the checkpoint leaves out, if they have moved.

    Raises:
        UserError: the checkpoint is damaged, or the frozen weights are gone or have changed.
    """
    reader = _WeightReader(Path(checkpoint), prefix, init)
    stored_weights = reader.stored(reader.stored_names)
    frozen_weights = {name: reader.read(name) for name in reader.left_out}
    return stored_weights | frozen_weights


def weight_reader(checkpoint: str | Path, *, init: str | None = None) -> Source:
    """Return the same weights as `read_weights`, to be read one by one."""
    reader = _WeightReader(Path(checkpoint), "model.", init)
    settings = read_values(checkpoint).get("settings", {})
    return Source(str(checkpoint), reader.shapes, reader.read, "checkpoint", settings)


class _WeightReader:
    """Reads a checkpoint's weights, and verifies each of its files once.

    Attributes:
        left_out: the name of a frozen weight or of one of its scales -> (the weight's name, the key in its entries).
    """

    def __init__(self, checkpoint: Path, prefix: str, init: str | None) -> None:
        self._checkpoint = checkpoint
        self._prefix = prefix
        self._base = BaseReader(init)
        self._metadata = _read_metadata(checkpoint)
        self._verified: set[str] = set()
        self._items = {
            name: item
            for name, item in self._metadata.state_dict_metadata.items()
            if isinstance(item, TensorStorageMetadata)
        }
        self.stored_names = [name.removeprefix(prefix) for name in self._items if name.startswith(prefix)]
        self.shapes = {name: self._items[prefix + name].size for name in self.stored_names}

        records = {}
        if prefix == "model.":  # only the model's weights are stored by reference
            records = self._load(name for name in self._items if name.startswith(BASE))
        self._origins = {name.removeprefix(BASE): Origin.from_tensor(record) for name, record in records.items()}
        self.left_out: dict[str, tuple[str, str]] = {}
        for weight_name, origin in self._origins.items():
            for key, shape in origin.shapes.items():
                name = entry_name(weight_name, key)
                self.left_out[name] = (weight_name, key)
                self.shapes[name] = torch.Size(shape)
        self._unread: dict[tuple[str, str], Tensor] = {}  # the other entries of the weight that was read last

    def stored(self, names: Iterable[str]) -> dict[str, Tensor]:
        tensors = self._load(self._prefix + name for name in names)
        return {name.removeprefix(self._prefix): tensor for name, tensor in tensors.items()}

    def read(self, name: str) -> Tensor:
        if name not in self.left_out:
            return self.stored([name])[name]
        weight_name, key = self.left_out[name]
        tensor = self._unread.pop((weight_name, key), None)
        if tensor is None:
            entries, _ = self._base.read(weight_name, self._origins[weight_name])
            tensor = entries.pop(key)
            self._unread = {(weight_name, other_key): entry for other_key, entry in entries.items()}
        return tensor

    def _load(self, names: Iterable[str]) -> dict[str, Tensor]:
        items = {name: self._items[name] for name in names}
        tensors = {
            name: torch.empty(item.size, dtype=item.properties.dtype, device="cpu") for name, item in items.items()
        }
        if tensors:
            _load(self._checkpoint, self._metadata, tensors, self._verified)
        return tensors


def export(
    checkpoint: str | Path,
    path: str | Path,
    *,
    prefix: str = "model.",
    ties: Mapping[str, str] | None = None,
    init: str | None = None,
) -> None:
    """Write the weights of a checkpoint, from whatever stages, as one safetensors file with the model's own names.

    `ties` maps each further name of a tied weight to the name under which it was saved: all are written. The default
    is what the checkpoint's values say under "ties". `init` is as in `read_weights`.

    Raises:
        UserError: the checkpoint is damaged, or the file cannot be written.
    """
    weights = read_weights(checkpoint, prefix=prefix, init=init)
    values = read_values(checkpoint)
    if ties is None:
        ties = values.get("ties", {})
    write_export(weights, path, ties=ties, settings=values.get("settings", {}))


def write_export(
    weights: Mapping[str, Tensor], path: str | Path, *, ties: Mapping[str, str], settings: Mapping[str, Any]
) -> None:
    """Write a whole model's host tensors as `export` does, given the run's stored settings; raises `UserError`."""
    tensors = dict(weights)
    for alias, owner in ties.items():
        tensors[alias] = tensors[owner]
    with replace_large_file(f"--export {path}", Path(path)) as unfinished:
        save_tensors(tensors, unfinished, export_metadata(settings))


class WriterGroup:
    """The ranks that write together: each step either succeeds on all of them or raises the same error on all."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        self.group = group
        self.rank = 0 if group is None else dist.get_rank(group)
        self.is_first = self.rank == 0
        self._what = ""

    @contextmanager
    def reporting(self, what: str) -> Iterator[None]:
        """Turn a broken connection into a `PeerLost` that says `what` was being done."""
        self._what = what
        try:
            yield
        except _CLEAR:
            raise
        except RuntimeError as error:
            if self.group is None:
                raise
            raise PeerLost(f"{what}: another stage disconnected ({first_line(error)})") from error

    def each(self, act: Callable[[], Any]) -> list[Any]:
        """Call `act` on every rank, and return all results, passed through JSON, in rank order."""
        outcome: Any
        try:
            outcome = ["done", act()]
        except tuple(_FORWARDED_ERRORS.values()) as error:
            outcome = [type(error).__name__, str(error)]
        except (OSError, UserError, TypeError, ValueError) as error:
            # not an OS error: a peer did not arrive in time
            if isinstance(error, TimeoutError) and error.errno is None:
                outcome = [PeerLost.__name__, str(error)]
            else:
                outcome = UserError(f"{self._what}: {first_line(error)}")
        outcomes = gather_values(outcome, self.group)
        for kind, text in outcomes:
            if kind in _FORWARDED_ERRORS:
                raise _FORWARDED_ERRORS[kind](text)
        return [result for _, result in outcomes]

    def check_all(self, ask: Callable[[], object]) -> None:
        """Call `ask` on every rank; if it raises on any rank, raise on all."""

        def ask_without_result() -> None:  # the result of `ask` may not be JSON
            ask()

        self.each(ask_without_result)

    def from_first(self, act: Callable[[], Any]) -> Any:
        """Call `act` on the first rank, and return its result on all."""
        results = self.each(act if self.is_first else _nothing)
        return results[0]


def check_finite(tensors: Mapping[str, Tensor], names: Collection[str]) -> None:
    """Raise `UserError` if one of the named tensors is not finite."""
    for name in names:
        tensor = tensors.get(name)
        if tensor is not None and not bool(torch.isfinite(tensor.detach()).all()):
            raise UserError(f"{name} has non-finite values, so it was not saved; the last good weights are kept")


def _make_room(
    directory: Path,
    step: int,
    tensors: Mapping[str, Tensor],
    writer: Callable[[], Writer],
    ranks: WriterGroup,
    disk: Disk,
    *,
    is_optional: bool,
) -> None:
    """Have the first rank delete expendable checkpoints, if the disk is too full for the tensors of all ranks."""
    size_bytes = sum(ranks.each(lambda: stored_bytes(tensors)))

    def make_room() -> None:
        space = SpaceForSave(directory, step, disk.call(writer, is_optional=is_optional), size_bytes)
        with suppress(OSError):  # the save reports what is wrong with the directory
            if disk.call(space.is_short, is_optional=is_optional):
                disk.call(space.make_room, is_optional=is_optional, size_bytes=size_bytes)

    ranks.from_first(make_room)


def _begin(directory: Path, step: int, writer: Writer) -> Path:
    try:
        return begin(directory, step, writer)
    except OSError as error:
        raise UserError(describe_write_error(error, directory)) from error


def _begin_together(
    directory: Path,
    step: int,
    writer: Callable[[], Writer],
    ranks: WriterGroup,
    disk: Disk,
    *,
    is_optional: bool,
    on_folder: Callable[[Path, int], None] = lambda folder, stage: None,
) -> Path:
    """Return the temporary directory that the first rank makes; this host may have it under another path."""
    made: list[Path] = []  # filled on the first rank, perhaps only after the other ranks have stopped waiting

    def make() -> str:
        made.append(_begin(directory, step, writer()))
        return str(made[0])

    def enter(path_on_first: Path) -> str:
        local_path = directory.absolute() / path_on_first.name
        paths = (local_path, path_on_first)
        folder = wait_out_cache(
            lambda: next(filter(is_dir, paths), None), lambda seen: seen is None and any(map(is_listed, paths))
        )
        if folder is None:
            raise UserError(
                f"host {socket.gethostname()} (stage {ranks.rank}) does not see the directory that stage 0 created; "
                "put --checkpoint on a file system that all hosts share"
            )
        on_folder(folder, ranks.rank)
        return str(folder)

    def remove() -> None:
        for folder in made:
            shutil.rmtree(folder, ignore_errors=True)

    try:
        path = Path(ranks.from_first(lambda: disk.call(make, is_optional=is_optional)))
        folders = ranks.each(lambda: disk.call(partial(enter, path), is_optional=is_optional))
    except BaseException:
        disk.clean_up(remove)
        raise
    return Path(folders[ranks.rank])


def _write_tensors(
    directory: Path, tensors: Mapping[str, Tensor], stage: int, **options: Any
) -> dict[str, FileChecksum]:
    """Write this stage's tensors and metadata independently of the others; return the checksums of its files."""
    stage_dir = directory / f"stage-{stage}"
    detached = {name: tensor.detach() for name, tensor in tensors.items()}
    try:
        with _quiet():
            storage_writer = FileSystemWriter(stage_dir, sync_files=True, **options)
            state_dict_saver.save(detached, storage_writer=storage_writer, no_dist=True)
        sums = {}
        for path in list(stage_dir.glob("*.distcp")):
            name = dcp_metadata.file_of(stage, path.name)
            os.rename(path, directory / name)
            sums[name] = file_checksum(directory / name)
    # CheckpointException is no Exception, and its message is a page long
    except (CheckpointException, OSError) as failed:
        error: BaseException = failed
        if isinstance(failed, CheckpointException):
            error, _ = next(iter(failed.failures.values()))
        needed_bytes = sum(tensor.nbytes for tensor in detached.values())
        reason = describe_write_error(error, directory, needed_bytes=needed_bytes)
        raise UserError(f"stage {stage} cannot write: {reason}") from None
    return sums


def _write_manifest(
    folder: Path,
    directory: Path,
    step: int,
    *,
    values: Mapping[str, Any],
    sums: Sequence[Mapping[str, Sequence[int]]],
    writer: Writer,
) -> None:
    """Merge the stages' metadata, and write the manifest."""
    files = {name: FileChecksum(*pair) for part in sums for name, pair in part.items()}
    for name, file_sum in files.items():
        path = folder / name
        if not is_file(path) or path.stat().st_size != file_sum.size:
            raise UserError(
                f"{name} was written by another host and is not visible here; "
                "put --checkpoint on a file system that all hosts share"
            )
    stage_metadata = {
        stage: dcp_metadata.read_metadata_file(folder / f"stage-{stage}" / METADATA_FILE) for stage in range(len(sums))
    }
    try:
        merged = dcp_metadata.merge(stage_metadata)
        write_bytes(folder / METADATA_FILE, dcp_metadata.serialize_metadata(merged))
        for stage in stage_metadata:
            shutil.rmtree(folder / f"stage-{stage}")
        files[METADATA_FILE] = file_checksum(folder / METADATA_FILE)
        job, number = _job_and_number(directory, step, writer, pipelines=values.get("pipelines"))
        manifest = Manifest(step, dict(values), files, writer.run, job, number)
        write_bytes(folder / VALUES_FILE, to_text(manifest).encode())
    except OSError as error:
        raise UserError(describe_write_error(error, folder)) from error


def _job_and_number(directory: Path, step: int, writer: Writer, *, pipelines: int | None) -> tuple[str, int]:
    """Return a new checkpoint's job and number. A replacement finds the old per-replica state by the old job."""
    replaced = find_replaced(directory, step, writer)
    if replaced is None:
        return writer.job, next_number(directory, writer)
    _, old = replaced
    has_same_replicas = not writer.is_per_replica and old.values.get("pipelines") == pipelines
    return old.job if has_same_replicas else writer.job, old.number


def _publish(folder: Path, directory: Path, step: int, writer: Writer, *, keep: int) -> str:
    try:
        is_first = not has_checkpoint_of(directory, writer.job)
        name = publish(folder, directory, step, writer, keep=keep)
    except OSError as error:
        raise UserError(describe_write_error(error, directory)) from error
    if is_first:
        with suppress(OSError):  # the checkpoint is safe
            check_keep_fits(directory / name, writer, keep=keep)
    return name


def _read_manifest(checkpoint: Path) -> Manifest:
    try:
        return from_text((checkpoint / VALUES_FILE).read_bytes())
    except OSError as error:
        raise UserError(f"checkpoint {checkpoint}: {VALUES_FILE} cannot be read ({error.strerror})") from None
    except ValueError as error:
        raise UserError(f"checkpoint {checkpoint}: {VALUES_FILE} {error}; {_remedy(checkpoint)}") from None


def _read_metadata(checkpoint: Path) -> Metadata:
    """Return the list of a checkpoint's tensors, including the frozen weights that a snapshot leaves out."""
    files = _read_manifest(checkpoint).files
    frozen_indices = [name for name in files if name.endswith(INDEX_SUFFIX)]
    tensor_indices = [name for name in files if name.endswith(TENSOR_INDEX_SUFFIX)]  # only a snapshot has them
    _check_files(checkpoint, {*frozen_indices, *(tensor_indices or [METADATA_FILE])})
    what = "its index" if tensor_indices else METADATA_FILE
    try:
        if tensor_indices:
            index = tensor_files.read_index(*(checkpoint / name for name in tensor_indices))
            metadata = dcp_metadata.from_index(index)
        else:
            metadata = dcp_metadata.read_metadata_file(checkpoint / METADATA_FILE)
        for name, tensor in (left_out_of(checkpoint) or {}).items():
            item = TensorStorageMetadata(TensorProperties(getattr(torch, tensor.dtype)), torch.Size(tensor.shape), [])
            metadata.state_dict_metadata.setdefault(name, item)
        return metadata
    except OSError as error:
        raise UserError(f"checkpoint {checkpoint}: {what} cannot be read ({error.strerror})") from None
    except ValueError as error:
        raise UserError(f"checkpoint {checkpoint}: {what} was rejected: {error}") from None


def _check_wanted(checkpoint: Path, tensors: Metadata, wanted: Mapping[str, Tensor]) -> None:
    for name, tensor in wanted.items():
        stored = tensors.state_dict_metadata.get(name)
        if not isinstance(stored, TensorStorageMetadata):
            raise UserError(
                f"checkpoint {checkpoint}: {name} is missing; was it written by a different model or optimizer?"
            )
        if stored.size != tensor.shape:
            raise UserError(
                f"checkpoint {checkpoint}: {name} has shape {tuple(stored.size)}, but this run needs "
                f"{tuple(tensor.shape)}; was it written with a different model, data set or option?"
            )


def _check_files(checkpoint: Path, names: set[str]) -> None:
    files = _read_manifest(checkpoint).files
    already_checked = _fetch_if_snapshot(checkpoint, names)
    for name in sorted(names - already_checked):
        path = checkpoint / name
        try:
            checksum = file_checksum(path)
        except OSError as error:
            raise UserError(
                f"checkpoint {checkpoint}: {name} cannot be read ({error.strerror}); {_remedy(checkpoint)}"
            ) from None
        if name not in files or checksum != files[name]:
            raise UserError(f"checkpoint {checkpoint}: {name} is damaged; {_remedy(checkpoint)}")


def _fetch_if_snapshot(checkpoint: Path, names: set[str]) -> set[str]:
    """Fetch from other hosts those files of a snapshot that are missing or damaged; return the files now intact."""
    snapshot = local_snapshot(checkpoint)
    if snapshot is None:
        return set()
    store, snapshot_name = snapshot
    attempt = store.attempt()
    if attempt is None:
        return set()
    try:
        for name in sorted(names):
            store.fetch(snapshot_name, name, attempt.peers)
    except ConnectionError as error:
        raise PeerLost(str(error)) from None
    except OSError as error:
        raise UserError(f"the snapshot {checkpoint} cannot be fetched: {first_line(error)}") from None
    return names


def _remedy(checkpoint: Path) -> str:
    others = [path.name for path in checkpoints(checkpoint.parent) if path.name != checkpoint.name]
    if not others:
        return "there is no other checkpoint in that directory"
    return f"--resume {checkpoint.parent / others[-1]} instead"


@contextmanager
def _reading(checkpoint: Path) -> Iterator[None]:
    try:
        with _quiet():
            yield
    except CheckpointException as failed:
        error, _ = next(iter(failed.failures.values()))
        raise UserError(f"checkpoint {checkpoint}: cannot be read: {first_line(error)}") from None
    except (OSError, EOFError, RuntimeError, ValueError, pickle.UnpicklingError) as error:
        raise UserError(f"checkpoint {checkpoint}: cannot be read: {first_line(error)}") from None


@contextmanager
def _quiet() -> Iterator[None]:
    """Suppress DCP's warnings about running without a process group."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module=r"torch\.distributed")
        warnings.filterwarnings("ignore", message=r"torch\.distributed is disabled")
        yield
