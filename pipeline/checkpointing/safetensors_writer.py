"""Write safetensors files: from tensors that are all in memory, or as a stream that needs one tensor at a time."""

import json
import math
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor

_LENGTH_BYTES = 8  # a file starts with the length of its header
_ALIGNMENT = 16  # byte alignment of the first tensor; enough for any dtype


class Entry(NamedTuple):
    """A tensor in the header of a file."""

    name: str
    dtype: torch.dtype
    shape: Sequence[int]

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


def save_tensors(tensors: Mapping[str, Tensor], path: Path, metadata: Mapping[str, str]) -> None:
    """Write tensors to a file. They may be on any device, have any strides, and share memory."""
    on_host = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    # safetensors refuses tensors that overlap. Only those are copied, since a whole model may share one storage.
    end = 0
    for name, tensor in sorted(on_host.items(), key=lambda item: item[1].data_ptr()):
        if tensor.data_ptr() < end or not tensor.numel():
            on_host[name] = tensor.clone()
        else:
            end = tensor.data_ptr() + tensor.nbytes

    # safetensors 0.8 replaces `path` with a file that only the owner can read, whatever the umask.
    path.touch()
    usual_mode = stat.S_IMODE(path.stat().st_mode)
    safetensors.torch.save_file(on_host, path, metadata=dict(metadata))
    with suppress(OSError):  # some file systems have no permissions
        path.chmod(usual_mode)


def stream_file(
    entries: Sequence[Entry],
    read: Callable[[Entry], Iterable[bytes | memoryview]],
    metadata: Mapping[str, str] | None = None,
) -> Iterator[bytes | memoryview]:
    """Yield a file's bytes, which are the same under any version of the library; `read` yields one tensor's bytes."""
    entries = sorted(entries, key=lambda entry: -entry.dtype.itemsize)  # aligns each tensor for its dtype
    fields: dict[str, Any] = {}
    if metadata:
        fields["__metadata__"] = dict(metadata)
    start = 0
    for entry in entries:
        end = start + entry.nbytes
        fields[entry.name] = {"dtype": _dtype_code(entry.dtype), "shape": entry.shape, "data_offsets": [start, end]}
        start = end
    header = json.dumps(fields).encode()
    header += b" " * (-(_LENGTH_BYTES + len(header)) % _ALIGNMENT)
    yield len(header).to_bytes(_LENGTH_BYTES, "little") + header
    for entry in entries:
        yield from read(entry)


@cache
def _dtype_code(dtype: torch.dtype) -> str:
    """Return safetensors' name of a dtype, from a file that the library writes."""
    file = safetensors.torch.save({"sample": torch.empty(1, dtype=dtype, device="cpu")})
    header = json.loads(file[_LENGTH_BYTES : -dtype.itemsize])
    return str(header["sample"]["dtype"])
