"""Read, validate and merge the `.metadata` files of torch.distributed.checkpoint, which say where each tensor is.

    metadata of stage 0 ──┐
    metadata of stage 1 ──┼──► one file, which torch's own reader accepts too
    metadata of stage 2 ──┘

torch writes the file as a pickle, which can run arbitrary code. It is read here by an unpickler that allows only the
few classes that it needs, and the result is validated before use.

torch 2.16 appends a tensor's strides to its properties, which earlier versions cannot unpickle. Loading does not need
the strides, so they are neither read nor written, and a checkpoint opens under every supported torch.
"""

import dataclasses
import io
import pickle
from collections.abc import Mapping
from pathlib import Path
from typing import Any, override

import torch
from torch.distributed.checkpoint import filesystem, metadata
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import BytesStorageMetadata, Metadata, StorageMeta, TensorStorageMetadata

from pipeline.checkpointing.tensor_files import StoredTensor
from pipeline.errors import one_line

_NUM_COMMON_PROPERTIES = 5  # dtype, layout, requires_grad, memory format, pin_memory
_LAYOUTS = {str(layout): layout for layout in (torch.strided, torch.sparse_coo)}


def _layout(name: str) -> torch.layout:
    return _LAYOUTS[name]


def _no_path(*parts: str) -> None:
    """Stand in for the path at which the metadata was first written, which is not needed."""


def _enum_member(kind: object, name: str) -> object:
    """Stand in for `getattr`, by which early releases of Python 3.11, such as Debian 12's, pickle an enum's member."""
    if kind is not metadata._MEM_FORMAT_ENCODING:
        raise pickle.UnpicklingError(f"it reads the attribute {name!r:.60}, which is not allowed in metadata")
    return metadata._MEM_FORMAT_ENCODING[name]


class _PropertiesOfAnyTorch(metadata.TensorProperties):
    """Stands in for torch's class while the properties are unpickled."""

    @override
    def __setstate__(self, state: tuple[Any, ...]) -> None:
        super().__setstate__(state[:_NUM_COMMON_PROPERTIES])  # type: ignore[no-untyped-call]
        self.__class__ = metadata.TensorProperties  # type: ignore[assignment]  # dataclasses compare their classes


_CLASSES = (
    "BytesStorageMetadata", "ChunkStorageMetadata", "Metadata", "MetadataIndex", "StorageMeta", "TensorStorageMetadata",
    "_MEM_FORMAT_ENCODING",
)  # fmt: skip
_KNOWN: Mapping[tuple[str, str], Any] = {
    **{(metadata.__name__, name): getattr(metadata, name) for name in _CLASSES},
    (metadata.__name__, "TensorProperties"): _PropertiesOfAnyTorch,
    (filesystem.__name__, "_StorageInfo"): filesystem._StorageInfo,
    **{("torch", name): value for name, value in vars(torch).items() if isinstance(value, torch.dtype)},
    ("torch", "Size"): torch.Size,
    ("torch.serialization", "_get_layout"): _layout,
    ("builtins", "getattr"): _enum_member,
    ("pathlib", "PosixPath"): _no_path,
    ("pathlib._local", "PosixPath"): _no_path,
}


class _Unpickler(pickle.Unpickler):
    @override
    def find_class(self, module: str, name: str) -> Any:
        try:
            return _KNOWN[module, name]
        except KeyError:
            raise pickle.UnpicklingError(f"it refers to {module}.{name}, which is not allowed in metadata") from None


class _Pickler(pickle.Pickler):
    @override
    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, metadata.TensorProperties):
            return NotImplemented
        state = value.__getstate__()  # type: ignore[no-untyped-call]
        return metadata.TensorProperties, (), state[:_NUM_COMMON_PROPERTIES]


class SafeReader(FileSystemReader):
    """torch's tensor reader, with metadata that `read_metadata_file` has loaded."""

    def __init__(self, directory: Path, tensors: Metadata) -> None:
        super().__init__(directory)
        self._tensors = tensors

    @override
    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        return self._tensors


def read_metadata_file(path: Path) -> Metadata:
    """Load and validate a metadata file without running any code from it.

    Raises:
        OSError: the file cannot be read.
        ValueError: it is not valid metadata.
    """
    with open(path, "rb") as file:
        try:
            unpickled = _Unpickler(file).load()
        except OSError:
            raise
        except Exception as error:  # a damaged pickle can raise anything
            reason = one_line(error)[:200]
            raise ValueError(f"it is not valid tensor metadata: {reason}") from None
    problem = _find_problem(unpickled)
    if problem is not None:
        raise ValueError(f"it is not valid tensor metadata: {problem}")
    unpickled.storage_meta = StorageMeta()
    tensors: Metadata = unpickled
    return tensors


def serialize_metadata(tensors: Metadata) -> bytes:
    """Return the bytes of a metadata file that both torch and `read_metadata_file` can read."""
    file = io.BytesIO()
    _Pickler(file).dump(tensors)
    return file.getvalue()


def merge(by_stage: Mapping[int, Metadata]) -> Metadata:
    """Merge the stages' metadata; a tensor that several stages have is taken from the first.

    Each stage wrote alone and so used the same file names, which `file_of` makes unique.
    """
    merged = Metadata(state_dict_metadata={}, planner_data={}, storage_data={}, storage_meta=StorageMeta())
    for stage, tensors in sorted(by_stage.items()):
        new_names = tensors.state_dict_metadata.keys() - merged.state_dict_metadata.keys()
        merged.state_dict_metadata |= {name: tensors.state_dict_metadata[name] for name in sorted(new_names)}
        planner_data = tensors.planner_data or {}
        merged.planner_data |= {name: path for name, path in planner_data.items() if name in new_names}
        for index, info in tensors.storage_data.items():
            if index.fqn not in new_names:
                continue
            merged.storage_data[index] = dataclasses.replace(info, relative_path=file_of(stage, info.relative_path))
        merged.version = tensors.version
    return merged


def file_of(stage: int, name: str) -> str:
    """Return the name, in the merged checkpoint, of a file that `stage` wrote.

    >>> file_of(2, "__0_3.distcp")
    '__2_3.distcp'
    """
    return f"__{stage}_{name.rpartition('_')[2]}"


def to_index(tensors: Metadata) -> dict[str, StoredTensor]:
    """Return the file, dtype and shape of every tensor that is stored in a file."""
    index = {}
    for place, info in tensors.storage_data.items():
        item = tensors.state_dict_metadata.get(place.fqn)
        if isinstance(item, TensorStorageMetadata):
            index[place.fqn] = StoredTensor(info.relative_path, item.properties.dtype, item.size)
    return index


def from_index(index: Mapping[str, StoredTensor], spans: Mapping[str, tuple[int, int]] | None = None) -> Metadata:
    """Invert `to_index`. `spans` has the offset and length of each tensor in its file, which torch's reader needs."""
    tensors = Metadata(state_dict_metadata={}, planner_data={}, storage_data={}, storage_meta=StorageMeta())
    for name, stored in index.items():
        origin = torch.Size([0] * len(stored.shape))
        whole = metadata.ChunkStorageMetadata(origin, stored.shape)
        properties = metadata.TensorProperties(stored.dtype)
        offset, length = (0, 0) if spans is None else spans[name]
        tensors.state_dict_metadata[name] = TensorStorageMetadata(properties, stored.shape, [whole])
        tensors.planner_data[name] = (name,)
        tensors.storage_data[metadata.MetadataIndex(name, origin)] = filesystem._StorageInfo(
            stored.file, offset, length
        )
    return tensors


def shapes(tensors: Metadata) -> dict[str, torch.Size]:
    """Return the shape of every tensor, by name."""
    stored = tensors.state_dict_metadata
    return {name: item.size for name, item in stored.items() if isinstance(item, TensorStorageMetadata)}


def _find_problem(found: Any) -> str | None:
    """Return what is invalid in unpickled metadata, or None; every field that is used later is checked."""
    if not isinstance(found, Metadata):
        return f"it holds a {type(found).__name__}"
    stored = getattr(found, "state_dict_metadata", None)
    locations = getattr(found, "storage_data", None)
    if not isinstance(stored, dict) or not isinstance(locations, dict):
        return "it does not list the tensors and their locations"
    if not isinstance(getattr(found, "planner_data", None), dict | None):
        return "the names of its tensors are invalid"
    for name, item in stored.items():
        if not isinstance(name, str) or not _is_item(item):
            return f"{name!r:.60} is not a valid tensor entry"
    for index, info in locations.items():
        if not _is_place(index, info):
            return f"a tensor is stored at {info!r:.100}, which is not a location in a file of this checkpoint"
    return None


def _is_item(item: Any) -> bool:
    if isinstance(item, BytesStorageMetadata):
        return True
    return (
        isinstance(item, TensorStorageMetadata)
        and isinstance(getattr(item, "size", None), torch.Size)
        and isinstance(getattr(item, "properties", None), metadata.TensorProperties)
        and isinstance(getattr(item.properties, "dtype", None), torch.dtype)
        and isinstance(getattr(item, "chunks", None), list)
        and all(_is_chunk(chunk) for chunk in item.chunks)
    )


def _is_chunk(chunk: Any) -> bool:
    return (
        isinstance(chunk, metadata.ChunkStorageMetadata)
        and isinstance(getattr(chunk, "offsets", None), torch.Size)
        and isinstance(getattr(chunk, "sizes", None), torch.Size)
    )


def _is_place(index: Any, info: Any) -> bool:
    if not isinstance(index, metadata.MetadataIndex) or not isinstance(info, filesystem._StorageInfo):
        return False
    fqn = getattr(index, "fqn", None)
    path = getattr(info, "relative_path", None)
    offset = getattr(info, "offset", None)
    length = getattr(info, "length", None)
    return (
        isinstance(fqn, str)
        and isinstance(path, str)
        and path == Path(path).name  # a file in the checkpoint's directory, and nowhere else
        and path not in ("", "..")
        and all(isinstance(number, int) and number >= 0 for number in (offset, length))
        and not getattr(info, "transform_descriptors", None)
    )
