"""Read what `torch.save` of any release has written, without running code from the file.

    since 1.6    a zip archive, which torch reads itself
    before       pickles of a header, the object and its storages' keys; then each storage as | count | elements |
    in 2017      a tar archive with the members storages, tensors and pickle; used by torchvision's first ResNets

Later releases of torch read the two early formats only if the file may run code. In all three, a class or function that
weights do not need, such as a training script's `argparse.Namespace`, is replaced by `Foreign` and never imported.
"""

import os
import pickle
import struct
import tarfile
import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import IO, Any, override

import torch
from torch import Tensor, nn

_MAGIC_NUMBER = 0x1950A86A20F9469CFC6C  # the first pickle of the format before 1.6
_SAFE_GLOBALS_LOCK = threading.Lock()  # torch has one list of safe globals per process, whose threads may be workers
_STORAGE_DTYPES = {
    "DoubleStorage": torch.float64,
    "FloatStorage": torch.float32,
    "HalfStorage": torch.float16,
    "BFloat16Storage": torch.bfloat16,
    "LongStorage": torch.int64,
    "IntStorage": torch.int32,
    "ShortStorage": torch.int16,
    "CharStorage": torch.int8,
    "ByteStorage": torch.uint8,
    "BoolStorage": torch.bool,
    "ComplexDoubleStorage": torch.complex128,
    "ComplexFloatStorage": torch.complex64,
}


class Foreign:
    """Stands for an object that only the file's own code could build. It drops whatever a pickle gives it."""

    def __init__(self, *arguments: Any) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        pass

    def __setitem__(self, key: Any, value: Any) -> None:
        pass

    def extend(self, items: Any) -> None:
        pass


def load_torch_file(file: IO[bytes]) -> Any:
    """Return the object in a file, with its tensors on the CPU. A damaged file can raise any exception."""
    start = file.read(tarfile.BLOCKSIZE)
    file.seek(0)
    if start.startswith(b"PK"):
        return _load_zip(file)
    if start[257:262] == b"ustar":
        return _load_tar(file)
    return _load_pickles(file)


def _load_zip(file: Any) -> Any:
    with _SAFE_GLOBALS_LOCK:
        foreign_names = torch.serialization.get_unsafe_globals_in_checkpoint(file)
        file.seek(0)
        with torch.serialization.safe_globals([(Foreign, name) for name in foreign_names]):
            return torch.load(file, map_location="cpu", weights_only=True)


def _load_pickles(file: IO[bytes]) -> Any:
    if _unpickle(file) != _MAGIC_NUMBER:
        raise ValueError("it was not written by torch.save")
    _unpickle(file)  # the version of the format
    _unpickle(file)  # the writer's byte order; the storages are always little-endian
    storages: dict[str, Tensor] = {}

    def storage_for(reference: Sequence[Any]) -> Any:
        if reference[0] != "storage":  # the class of a module, with its source
            return Foreign
        _, dtype, key, _device, count, view = reference
        if key not in storages:
            storages[key] = torch.empty(count, dtype=dtype)  # the values follow the object
        if view is None:
            return storages[key]
        _, offset, length = view
        return storages[key].narrow(0, offset, length)

    loaded = _unpickle(file, storage_for)
    keys = _unpickle(file)
    if set(keys) != storages.keys():
        raise ValueError("the data of some tensors is missing")
    for key in keys:
        (count,) = _read_integers(file, 1)
        if count != len(storages[key]):
            raise ValueError("a tensor's storage has the wrong size")
        _fill(storages[key], file)
    return loaded


def _load_tar(file: IO[bytes]) -> Any:
    with tarfile.open(fileobj=file, mode="r:") as archive:
        storages = _read_storages(_member(archive, "storages"))
        tensors = _read_tensors(_member(archive, "tensors"), storages)

        def tensor_for(reference: Any) -> Any:
            return Foreign if isinstance(reference, tuple) else tensors[int(reference)]

        return _unpickle(_member(archive, "pickle"), tensor_for)


def _member(archive: tarfile.TarFile, name: str) -> IO[bytes]:
    member = archive.extractfile(name)
    if member is None:
        raise ValueError(f"its member {name} is not a file")
    return member


def _read_storages(file: IO[bytes]) -> dict[int, Tensor]:
    """Read the storages of a tar archive, and the views into them, as flat tensors."""
    storages = {}
    for _ in range(_unpickle(file)):
        key, _device, dtype = _unpickle(file)
        (count,) = _read_integers(file, 1)
        storages[key] = torch.empty(count, dtype=dtype)
        _fill(storages[key], file)
    for key, root, offset, length in _unpickle(file):
        storages[key] = storages[root].narrow(0, offset, length)
    return storages


def _read_tensors(file: IO[bytes], storages: dict[int, Tensor]) -> dict[int, Tensor]:
    tensors = {}
    for _ in range(_unpickle(file)):
        key, storage_key, _class = _unpickle(file)
        (dimensions,) = struct.unpack("<i", file.read(4))
        file.seek(4, os.SEEK_CUR)  # padding, with arbitrary bytes
        size = _read_integers(file, dimensions)
        stride = _read_integers(file, dimensions)
        (offset,) = _read_integers(file, 1)
        tensors[key] = _rebuild_tensor(storages[storage_key], offset, size, stride)
    return tensors


def _read_integers(file: IO[bytes], count: int) -> tuple[int, ...]:
    return struct.unpack(f"<{count}q", file.read(8 * count))


def _fill(storage: Tensor, file: Any) -> None:
    if len(storage) and file.readinto(storage.detach().view(torch.uint8).numpy()) != storage.nbytes:
        raise ValueError("it is truncated")


def _rebuild_tensor(storage: Tensor, offset: int, size: Sequence[int], stride: Sequence[int], *_: Any) -> Tensor:
    return storage.as_strided(size, stride, storage.storage_offset() + offset)  # as_strided checks the bounds


def _rebuild_parameter(tensor: Tensor, *_: Any) -> Tensor:
    return tensor


_EARLY_GLOBALS = {
    "collections.OrderedDict": OrderedDict,
    "torch._utils._rebuild_tensor": _rebuild_tensor,
    "torch._utils._rebuild_tensor_v2": _rebuild_tensor,
    "torch._utils._rebuild_parameter": _rebuild_parameter,
    "torch.nn.parameter.Parameter": nn.Parameter,
    **{f"torch.{name}": dtype for name, dtype in _STORAGE_DTYPES.items()},
    **{f"torch.cuda.{name}": dtype for name, dtype in _STORAGE_DTYPES.items()},
}


class _Unpickler(pickle.Unpickler):
    @override
    def find_class(self, module: str, name: str) -> Any:
        return _EARLY_GLOBALS.get(f"{module}.{name}", Foreign)


def _unpickle(file: IO[bytes], resolve: Callable[[Any], Any] | None = None) -> Any:
    """Read the next pickle. `resolve` maps a persistent id, a reference to outside the pickle, to its object."""
    unpickler: Any = _Unpickler(file, encoding="latin1")  # Python 2's strings may hold any bytes
    if resolve is not None:
        unpickler.persistent_load = resolve
    return unpickler.load()
