"""Read safetensors through `map_file`. The library's own mapping fails for a file that is larger than the memory."""

import json
import os
from dataclasses import dataclass
from typing import Any

import safetensors
import torch
from torch import Tensor

from pipeline.models.mapped.memory import map_file

_LENGTH_BYTES = 8  # a file is the length of its JSON header, that header, and the tensors' bytes
_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}


@dataclass(frozen=True)
class StoredTensor:
    """A tensor in a file, with the methods of safetensors' slices."""

    content: memoryview
    dtype_name: str
    shape: list[int]

    @property
    def dtype(self) -> torch.dtype:
        return _DTYPES[self.dtype_name]

    def get_dtype(self) -> str:
        return self.dtype_name

    def get_shape(self) -> list[int]:
        return self.shape

    def __getitem__(self, index: Any) -> Tensor:
        if not self.content:
            return torch.empty(self.shape, dtype=self.dtype, device="cpu")[index]
        raw = torch.frombuffer(self.content, dtype=torch.uint8)
        if raw.data_ptr() % self.dtype.itemsize:  # early versions of the format did not align tensors
            raw = raw.clone()
        return raw.view(self.dtype).view(self.shape)[index].data  # not a view, whose base would count as an alias


class MappedSafetensors:
    """The tensors in the content of a valid file, with the methods of safetensors' `safe_open`."""

    def __init__(self, content: memoryview) -> None:
        data_start = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
        header = json.loads(bytes(content[_LENGTH_BYTES:data_start]))
        data = content[data_start:]
        self._metadata: dict[str, str] | None = header.pop("__metadata__", None)
        self._tensors: dict[str, StoredTensor] = {}
        for name, entry in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
            start, stop = entry["data_offsets"]
            self._tensors[name] = StoredTensor(data[start:stop], entry["dtype"], entry["shape"])

    def __enter__(self) -> MappedSafetensors:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing: the mapping ends with its last tensor."""

    def keys(self) -> list[str]:
        return sorted(self._tensors)

    def offset_keys(self) -> list[str]:
        return list(self._tensors)

    def metadata(self) -> dict[str, str] | None:
        return self._metadata

    def get_slice(self, name: str) -> StoredTensor:
        return self._tensors[name]

    def get_tensor(self, name: str) -> Tensor:
        return self._tensors[name][...]

    def get_tensors(self) -> dict[str, Tensor]:
        return {name: self.get_tensor(name) for name in self._tensors}


def safe_open(filename: str | os.PathLike[str], framework: str, device: Any = "cpu", **options: Any) -> Any:
    """Open a file as `safetensors.safe_open` does. That function still reads files that cannot be mapped unchanged."""
    open_with_library: Any = safetensors.safe_open
    if framework == "pt" and str(device) == "cpu" and options.get("backend", "mmap") == "mmap":
        # The library checks the file. For numpy it maps it read-only, which works at any size.
        with open_with_library(filename, framework="numpy") as checked:
            dtype_names = {checked.get_slice(name).get_dtype() for name in checked.keys()}  # noqa: SIM118
        if dtype_names <= _DTYPES.keys():
            with open(filename, "rb") as file:
                return MappedSafetensors(map_file(file.fileno()))
    return open_with_library(filename, framework=framework, device=device, **options)
