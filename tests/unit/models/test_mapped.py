"""The store of mapped weights, and trials on such weights."""

import fcntl
import json
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import safetensors
import torch
from safetensors.torch import save_file
from torch import nn

from pipeline.models.mapped import store as stores
from pipeline.models.mapped.memory import is_mapped, map_file, private_bytes
from pipeline.models.mapped.safetensors_file import safe_open
from pipeline.models.mapped.store import SPARE_BYTES, SUFFIX, Store, host_store, store_directory
from pipeline.models.mapped.weights import map_weights
from pipeline.models.probe import Probe
from pipeline.models.replay.run import run_trial
from pipeline.models.replay.trial import CPU, ON_CPU, trial_of
from tests.helpers.log_capture import logged_lines

HOLD_A_FILE = """
import fcntl, sys
file = open(sys.argv[1], "w")
fcntl.flock(file, fcntl.LOCK_SH)
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("HETURUN_MAPPED_DIR", str(tmp_path / "mapped"))
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: [])  # the tests' files may be in memory
    return host_store()


def files(store):
    return sorted(store.directory.iterdir())


@pytest.mark.parametrize("convert", [torch.clone, torch.t, torch.Tensor.bfloat16, torch.Tensor.bool])
def test_a_mapped_tensor_has_the_same_values_and_strides_and_no_private_memory(store, convert):
    tensor = convert(torch.randn(512, 256))
    mapped = store.map(tensor)
    torch.testing.assert_close(mapped, tensor, rtol=0, atol=0, check_stride=True)
    assert is_mapped(mapped) and not is_mapped(tensor)
    assert private_bytes(mapped) == 0 and private_bytes(tensor) >= tensor.nbytes


def test_ranks_share_a_file_but_not_their_writes_and_the_file_goes_with_its_tensors(store):
    tensor = torch.randn(256, 256)
    first = store.map(tensor)
    second = Store(store.directory).map(tensor.clone())
    first += 1
    assert len(files(store)) == 1
    del first
    assert torch.equal(second, tensor)
    del second
    assert files(store) == []


def test_mappings_need_neither_a_descriptor_nor_a_name(store):
    descriptors = psutil.Process().num_fds()
    mapped = [store.map(torch.full((1 << 15,), float(number))) for number in range(1, 21)]
    store.unlink_files()
    assert psutil.Process().num_fds() <= descriptors and files(store) == []
    assert [float(tensor.mean()) for tensor in mapped] == list(range(1, 21))


def test_of_several_ranks_only_one_makes_a_file(store):
    makers = []
    together = threading.Barrier(4, timeout=60)

    def share(rank):
        def make():
            makers.append(rank)
            return b"content"

        together.wait()
        return Store(store.directory).share("name", make)

    with ThreadPoolExecutor(4) as pool:
        contents = list(pool.map(share, range(4)))
    assert len(makers) == 1 and [bytes(content) for content in contents] == [b"content"] * 4


def test_a_half_written_file_is_written_again(store):
    content = store.share("whole", lambda: b"content")
    (store.directory / f"half{SUFFIX}").write_bytes(files(store)[0].read_bytes()[:-2])
    assert store.share("half", lambda: b"content") == content


def test_a_writer_that_hangs_is_not_waited_for_for_ever(store, monkeypatch):
    monkeypatch.setattr(stores, "WRITER_TIMEOUT_S", 0.0)
    with pytest.raises(TimeoutError):
        store.share("name", lambda: Store(store.directory).share("name", lambda: b"content"))


@pytest.mark.integration
def test_a_sweep_deletes_the_files_of_a_killed_process_and_no_others(store):
    store.directory.mkdir()
    notes = store.directory / "notes.txt"
    notes.touch()
    weight = store.directory / f"weight{SUFFIX}"
    with subprocess.Popen(
        [sys.executable, "-c", HOLD_A_FILE, weight], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as rank:
        rank.stdout.readline()
        store.sweep()
        assert files(store) == [notes, weight]
        rank.kill()
    store.sweep()
    assert files(store) == [notes]


def test_on_overlayfs_a_sweep_spares_the_files_of_a_rank_that_is_loading(tmp_path, monkeypatch):
    def map_without_lock(descriptor, **named):
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        return map_file(descriptor, **named)

    monkeypatch.setattr("pipeline.models.mapped.store._file_system_of", lambda _: "overlay")
    monkeypatch.setattr("pipeline.models.mapped.store.map_file", map_without_lock)
    first_rank = Store(tmp_path)
    weight = first_rank.map(torch.randn(256, 256))
    left_over = tmp_path / f"killed{SUFFIX}"
    left_over.touch()
    Store(tmp_path).sweep()
    assert is_mapped(weight) and len(files(first_rank)) == 2
    first_rank.unlink_files()
    Store(tmp_path).sweep()
    assert files(first_rank) == []


def test_without_space_for_all_weights_none_is_written(store, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=SPARE_BYTES + 10**6))
    tensor = torch.randn(256, 256)
    with logged_lines() as lines, store.if_space_for(2 * 10**6):
        assert store.map_or_keep(tensor) is tensor
    assert files(store) == []
    assert len(lines) == 1 and "the weights need 2 MB" in lines[0] and "set HETURUN_MAPPED_DIR" in lines[0]
    assert is_mapped(store.map(tensor))


def test_weights_stay_in_memory_if_the_directory_is_a_file(store):
    store.directory.touch()
    tensor = torch.randn(256, 256)
    with logged_lines() as lines:
        assert store.map_or_keep(tensor) is tensor
    assert "weights stay in memory" in lines[0]


@pytest.mark.parametrize(("kind", "effect"), [("tmpfs", "use RAM"), ("nfs4", "are read over the network")])
def test_a_directory_that_is_on_no_local_disk_gets_a_warning(tmp_path, monkeypatch, kind, effect):
    mounts = [SimpleNamespace(mountpoint="/", fstype="ext4"), SimpleNamespace(mountpoint=str(tmp_path), fstype=kind)]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    with logged_lines() as lines:
        Store(tmp_path / "mapped").map(torch.randn(256, 256))
    assert len(lines) == 1 and effect in lines[0]


def test_the_default_directory_is_in_the_cache():
    assert store_directory({"XDG_CACHE_HOME": "/cache"}) == Path("/cache/heturun/mapped")


def test_a_parameter_that_shares_its_memory_keeps_doing_so(store):
    model = nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 256))
    alias = torch.randn(256, 256)
    model[0].weight.data = alias
    map_weights(model)
    alias.fill_(3.0)
    assert model[0].weight.eq(3.0).all() and is_mapped(model[1].weight.data)


def test_safetensors_are_read_as_by_the_library(tmp_path):
    tensors = {
        "b": torch.randn(3, 5).bfloat16(),
        "a": torch.tensor(7),
        "empty": torch.ones(0, 2),
        "c": torch.ones(3) > 0,
    }
    save_file(tensors, tmp_path / "file", metadata={"format": "pt"})
    with safe_open(tmp_path / "file", "pt") as file:
        torch.testing.assert_close(file.get_tensors(), tensors, rtol=0, atol=0)
        assert file.metadata() == {"format": "pt"} and is_mapped(file.get_tensor("b"))
    (tmp_path / "cut").write_bytes((tmp_path / "file").read_bytes()[:-1])
    with pytest.raises(safetensors.SafetensorError):
        safe_open(tmp_path / "cut", "pt")


def test_a_file_larger_than_the_memory_is_mapped(tmp_path):
    size = 2 * (psutil.virtual_memory().total + psutil.swap_memory().total)
    header = json.dumps({"weight": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
    with open(tmp_path / "sparse", "wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        file.seek(size - 1, os.SEEK_CUR)
        file.write(b"\7")
    weight = safe_open(tmp_path / "sparse", "pt").get_tensor("weight")
    (tmp_path / "sparse").unlink()
    weight[-2] = 5
    assert len(weight) == size and weight[-3:].tolist() == [0, 5, 7]


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_trial_borrows_a_mapped_weight_and_undoes_only_its_own_writes(store, is_edited):
    layer = nn.Linear(256, 256).requires_grad_(False)
    map_weights(layer)
    if is_edited:
        layer.weight[-1, -1] = 9.0
    expected = layer.weight.clone()
    address = layer.weight.data_ptr()
    with Probe(layer, CPU).open() as probe:
        for _ in range(2):
            probe.load([layer.weight])
            assert torch.equal(layer.weight, expected)
            assert (layer.weight.data_ptr() != address) == is_edited
            view = layer.weight.zero_()[:3]
            probe.unload()
        view.fill_(1.0)
    assert torch.equal(layer.weight, expected) and id(layer.weight) in probe.written


def test_a_trial_does_not_read_large_mapped_matrices(store):
    model = nn.Sequential(nn.Linear(1024, 1024), nn.Linear(1024, 1))
    nn.init.constant_(model[0].weight, torch.nan)
    map_weights(model)
    with trial_of(model, None, ON_CPU) as trial:
        assert run_trial(trial, lambda model, batch: model(batch), torch.ones(1024)).isfinite()
