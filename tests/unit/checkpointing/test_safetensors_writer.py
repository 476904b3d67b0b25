"""The library reads what both writers write."""

import os
import stat

import pytest
import torch
from safetensors.torch import load, load_file

from pipeline.checkpointing.safetensors_writer import Entry, save_tensors, stream_file


def test_tied_overlapping_and_strided_tensors_are_saved(tmp_path):
    flat = torch.arange(12.0)
    tensors = {"a": flat[:6], "tied": flat[:6], "across": flat[4:8], "b": flat[6:], "odd": flat[1::2], "no": flat[:0]}
    save_tensors(tensors, tmp_path / "file", {"format": "pt"})
    torch.testing.assert_close(load_file(tmp_path / "file"), tensors)


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o644), (0o007, 0o660), (0o077, 0o600)])
def test_a_file_gets_the_permissions_that_the_umask_leaves(tmp_path, umask, mode):
    before = os.umask(umask)
    try:
        save_tensors({"weight": torch.ones(2)}, tmp_path / "file", {})
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == mode


def test_a_stream_of_mixed_dtypes_is_a_valid_file():
    tensors = {"mask": torch.tensor([True, False, True]), "step": torch.tensor(7), "weight": torch.rand(2, 3)}
    entries = [Entry(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()]
    pieces = stream_file(entries, lambda entry: [tensors[entry.name].numpy().tobytes()], {"format": "pt"})
    torch.testing.assert_close(load(b"".join(pieces)), tensors)
