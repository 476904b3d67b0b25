"""Leave frozen weights out of snapshots, and verify them at a resume; see `pipeline.cluster.snapshots.frozen`.

    start       each host notes the checksums of the frozen weights that its script has built
    snapshot    a weight unchanged since the job's first snapshot is only named; the writer's host stores it once
    resume      a worker keeps its own weight if the checksum matches, else reads it from this host or from another

Checksums are computed every time, since code may change a frozen weight through `.data`, as with an EMA teacher.
A changed weight goes into the snapshots like any other. Weights from `init=` never get here (`base_weights.py`).
"""

import hashlib
import zlib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from pipeline.checkpointing import tensor_files
from pipeline.cluster.snapshots.frozen import FrozenTensor, file_name
from pipeline.cluster.snapshots.store import NotHeld, Peers, SnapshotStore, local_snapshot
from pipeline.core.io.atomic_write import FileChecksum, describe_write_error
from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.core.startup import report_progress
from pipeline.errors import PeerLost, UserError, first_line
from pipeline.models.dtypes import dtype_name
from pipeline.models.quantised import quantised_layers, scales_of
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_subclasses import flattened
from pipeline.stage.stage import Stage

logger = get_logger(__name__)

BEST = "best."  # precedes the names in the copy of the best validation's weights
_KEY = "bytes"  # name of the only tensor in a file
_HASHED_BYTES = 1 << 16  # bytes hashed at the start of each chunk; the CRC, which is faster, covers all bytes


def frozen_names(stage: Stage, tensors: Mapping[str, Tensor], finite: Collection[str]) -> list[str]:
    """Return the names of those `tensors` of a stage's state that training is not expected to change.

    Buffers are included, since some libraries keep quantised weights there, except buffers that must stay `finite`.
    """
    weights = stage.weights
    parameters = {f"model.{name}": weights.parameters[slot] for name, slot in weights.slot_of.items()}
    trained = {name for name, parameter in parameters.items() if parameter.requires_grad}
    if not weights.frozen and len(trained) == len(parameters):
        return []
    changing = trained | (set(finite) - parameters.keys())
    names = []
    for name, tensor in tensors.items():
        live_name = name.removeprefix(BEST)
        if live_name.startswith("model.") and live_name not in changing and _has_plain_bytes(tensor):
            names.append(name)
    return names


def note_built_weights(store: SnapshotStore, model: nn.Module) -> None:
    """Record on this host which frozen weights its script builds, so that they are not copied to the host."""
    tensors = []
    if not all(parameter.requires_grad for parameter in model.parameters()):
        untrained = {name: tensor for name, tensor in named_state(model) if not tensor.requires_grad}
        tensors = list(flattened(untrained).values())
    for _, layer in quantised_layers(model):
        if not layer.weight.is_meta:
            tensors.extend(scales_of(layer).values())
    try:
        store.note_built({_file_of(tensor) for tensor in tensors if _has_plain_bytes(tensor)})
    except OSError as error:
        why = describe_write_error(error, store.directory)
        logger.warning(f"warning: the checksums of the frozen weights cannot be stored: {why}")


class FrozenWriter:
    """Decides which of a stage's frozen weights its snapshots leave out, and stores those weights on its host.

    Args:
        resumed: the weights left out of the snapshot that this attempt resumes. If None, the next snapshot decides.
    """

    def __init__(self, store: SnapshotStore, resumed: Mapping[str, FrozenTensor] | None = None) -> None:
        self._store = store
        self._job_files = None if resumed is None else {tensor.file for tensor in resumed.values()}
        self._changed_names: set[str] = set()
        self._verified_files: set[str] = set()

    def leave_out(self, tensors: Mapping[str, Tensor]) -> dict[str, FrozenTensor]:
        """Return the index of those `tensors` that have not changed; raises `UserError` if they cannot be stored."""
        files = {name: _file_of(tensor) for name, tensor in tensors.items() if name not in self._changed_names}
        if self._job_files is None:
            self._job_files = set(files.values())
        built = self._store.built() or set()
        index = {}
        for name, file in files.items():
            if file not in self._job_files:
                self._changed_names.add(name)
                continue
            tensor = tensors[name]
            self._keep(file, tensor)
            index[name] = FrozenTensor(file, dtype_name(tensor.dtype), tuple(tensor.shape), file in built)
        return index

    def _keep(self, file: str, tensor: Tensor) -> None:
        if file in self._verified_files and self._store.has_frozen(file):
            return
        try:
            self._store.put_frozen(file, _chunks(tensor))
        except OSError as error:
            why = describe_write_error(error, self._store.directory)
            raise UserError(f"the frozen weights cannot be stored: {why}") from None
        self._verified_files.add(file)


@torch.no_grad()
def restore_frozen(
    snapshot: Path, index: Mapping[str, FrozenTensor], targets: Mapping[str, Tensor], live: Mapping[str, Tensor]
) -> None:
    """Fill `targets` with tensors that a snapshot leaves out, using the model's `live` state where it matches.

    Raises:
        UserError: a live tensor does not match, and no host has an intact copy.
        PeerLost: a host that may have a copy does not answer.
    """
    differing = []
    for name, target in targets.items():
        stored = index[name]
        value = live.get(name.removeprefix(BEST))
        if value is None or not _matches(value, stored):
            if value is not None:
                differing.append(name.removeprefix("model."))
            value = _read(snapshot, name, stored)
        if value.device != target.device or value.data_ptr() != target.data_ptr():
            target.detach().copy_(value)
    if differing:
        logger.warning(
            f"this host's model differs from the job's in {plural(len(differing), 'frozen weight')}, such as "
            f"{differing[0]}; using the job's values"
        )


def _matches(tensor: Tensor, stored: FrozenTensor) -> bool:
    has_same_form = dtype_name(tensor.dtype) == stored.dtype and tensor.shape == stored.shape
    return has_same_form and _has_plain_bytes(tensor) and _file_of(tensor) == stored.file


def _read(snapshot: Path, name: str, stored: FrozenTensor) -> Tensor:
    """Return a tensor from this host's file, which is fetched first if it is missing or damaged."""
    store = SnapshotStore(snapshot.resolve().parent)
    attempt = store.attempt() if local_snapshot(snapshot) else None
    try:
        path = store.fetch_frozen(stored.file, Peers() if attempt is None else attempt.peers)
    except NotHeld:
        raise UserError(
            f"the frozen weight {name.removeprefix('model.')} on this host differs from the job's, and no host has an "
            "intact copy; run the script with the weights that the job started with, or add a host that has "
            "trained with them; the snapshots are kept"
        ) from None
    except ConnectionError as error:
        raise PeerLost(str(error)) from None
    except OSError as error:
        raise UserError(f"the job's frozen weights cannot be fetched: {first_line(error)}") from None
    return load_file(path)[_KEY].view(getattr(torch, stored.dtype)).view(stored.shape)


def _has_plain_bytes(tensor: Tensor) -> bool:
    if nn.parameter.is_lazy(tensor) or tensor.is_meta or tensor.is_quantized:
        return False
    return tensor.layout is torch.strided and tensor.numel() > 0


def _file_of(tensor: Tensor) -> str:
    """Return the name that a tensor's file has, without writing it."""
    size = 0
    crc = 0
    digest = hashlib.sha256()
    for chunk in _chunks(tensor):
        size += len(chunk)
        crc = zlib.crc32(chunk, crc)
        digest.update(chunk[:_HASHED_BYTES])
    report_progress()
    return file_name(FileChecksum(size, crc), digest.hexdigest())


def _chunks(tensor: Tensor) -> Iterator[bytes | memoryview]:
    return tensor_files.chunks({_KEY: tensor.nbytes}, lambda _: tensor)
