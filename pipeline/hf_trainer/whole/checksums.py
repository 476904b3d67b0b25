"""Checksums of weights that are cheap enough for every call of a model."""

from collections.abc import Mapping

from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from pipeline.core.startup import report_progress
from pipeline.models.checksums import fast_checksum
from pipeline.models.mapped.memory import equals_its_file, is_mapped, is_plain_on_host, private_bytes


class Checksums:
    """Computes `fast_checksum`, but reads a mapped tensor again only if it has been written to."""

    def __init__(self) -> None:
        self._of_mapped: dict[str, tuple[object, int]] = {}  # name -> (its memory, its checksum)

    def of(self, tensors: Mapping[str, Tensor]) -> dict[str, int]:
        return {name: self._of_one(name, tensor.data) for name, tensor in tensors.items()}

    def _of_one(self, name: str, tensor: Tensor) -> int:
        report_progress()
        if not _is_unwritten(tensor):
            return fast_checksum(tensor)
        # The address alone is not enough: another file may be mapped where an earlier one was.
        storage = StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]
        memory = (storage, tensor.data_ptr(), tensor.dtype, tensor.shape)
        known_memory, value = self._of_mapped.get(name, (None, 0))
        if known_memory != memory:
            value = fast_checksum(tensor)
            self._of_mapped[name] = (memory, value)
        return value


def _is_unwritten(tensor: Tensor) -> bool:
    """Whether a tensor that heturun or safetensors has mapped still equals its file."""
    if is_mapped(tensor):
        return equals_its_file(tensor)
    return is_plain_on_host(tensor) and tensor.is_contiguous() and tensor.numel() > 0 and not private_bytes(tensor)
