"""--init with files of torch.save: its early formats, and the checkpoints of training scripts."""

import argparse
import io
import os
import pickle
import struct
import tarfile
import threading
from collections import OrderedDict, defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.testing import assert_close

from pipeline.checkpointing.weight_files import open_files
from pipeline.errors import UserError

save_early = partial(torch.save, _use_new_zipfile_serialization=False)


def weights_in(path):
    source = open_files(path)
    return {name: source.read(name) for name in source.shapes}


def test_every_kind_of_tensor_is_read_from_a_file_before_torch_1_6(tmp_path):
    flat = torch.randn(24)
    state = {
        "parameter": nn.Parameter(torch.randn(2, 3)),
        "view": flat[4:16].view(3, 4).t(),
        "other view": flat[20:],
        "scalar": torch.tensor(7),
        "empty": torch.zeros(0, 3),
        **{str(dtype): torch.randn(5).to(dtype) for dtype in (torch.half, torch.bfloat16, torch.bool, torch.int8)},
    }
    save_early(state, tmp_path / "w")
    assert_close(weights_in(tmp_path / "w"), state, rtol=0, atol=0)


def save_as_in_2017(path, values):
    """Write a tar archive whose parameter `a` is values[2:8] as 2 x 3, and whose tensor `b` is values[5:9:2]."""
    dump = partial(pickle.dumps, protocol=2)
    storages = dump(1) + dump((10, "cpu", torch.FloatStorage)) + struct.pack("<q", len(values))
    storages += values.numpy().tobytes() + dump([(11, 10, 4, 6)])
    tensors = dump(2)
    tensors += dump((20, 10, torch.FloatTensor)) + struct.pack("<ii5q", 2, -1, 2, 3, 3, 1, 2)
    tensors += dump((21, 11, torch.FloatTensor)) + struct.pack("<ii3q", 1, -1, 2, 2, 1)

    class EarlyParameter:
        def __reduce__(self):
            return nn.Parameter, (), ("tensor 20", None, None, True, False)

    class Pickler(pickle.Pickler):
        def persistent_id(self, value):
            return value.split()[1] if isinstance(value, str) and value.startswith("tensor ") else None

    state = io.BytesIO()
    Pickler(state, protocol=2).dump(OrderedDict(a=EarlyParameter(), b="tensor 21"))
    members = {"sys_info": dump({}), "pickle": state.getvalue(), "tensors": tensors, "storages": storages}
    with tarfile.open(path, "w", format=tarfile.PAX_FORMAT) as archive:
        for name, content in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


@pytest.mark.filterwarnings("ignore")
def test_the_tar_archives_of_2017_are_read_as_torch_reads_them(tmp_path):
    values = torch.randn(10)
    save_as_in_2017(tmp_path / "w", values)
    expected = {"a": values[2:8].view(2, 3), "b": values[5:9:2]}
    assert_close(dict(torch.load(tmp_path / "w", weights_only=False)), expected, rtol=0, atol=0)
    assert_close(weights_in(tmp_path / "w"), expected, rtol=0, atol=0)


@pytest.mark.parametrize("save", [torch.save, save_early], ids=["zip", "early"])
@pytest.mark.parametrize(("key", "average_key"), [("model", "model_ema"), ("state_dict", "state_dict_ema")])
def test_a_checkpoint_of_torchvision_s_or_timm_s_script_gives_its_trained_weights(tmp_path, save, key, average_key):
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    model(torch.randn(5, 3)).square().sum().backward()
    optimizer.step()
    checkpoint = {
        average_key: {name: tensor + 1 for name, tensor in model.state_dict().items()},
        key: model.state_dict(),
        "optimizer": optimizer.state_dict(),
        "lr_scheduler": torch.optim.lr_scheduler.MultiStepLR(optimizer, [30]).state_dict(),
        "args": argparse.Namespace(model="resnet50", output_dir=Path("out"), device=torch.device("cpu")),
        "metric": np.float64(76.1),
        "epoch": 89,
    }
    if save is save_early:  # early optimisers saved their state so
        checkpoint["optimizer"]["state"] = defaultdict(dict, checkpoint["optimizer"]["state"])
    save(checkpoint, tmp_path / "checkpoint.pth")
    assert_close(weights_in(tmp_path / "checkpoint.pth"), dict(model.state_dict()), rtol=0, atol=0)


def test_workers_that_are_threads_read_a_script_s_checkpoint_at_the_same_time(tmp_path, monkeypatch):
    torch.save({"model": {"w": torch.ones(2)}, "args": argparse.Namespace(epochs=90)}, tmp_path / "w")
    torch_load = torch.load
    second_began = threading.Event()
    first_ended = threading.Event()
    second = []

    def overlapping_load(*arguments, **options):
        if threading.current_thread() is threading.main_thread():
            second.append(pool.submit(weights_in, tmp_path / "w"))
            second_began.wait(0.2)
        else:
            second_began.set()
            first_ended.wait(30)
        return torch_load(*arguments, **options)

    monkeypatch.setattr(torch, "load", overlapping_load)
    with ThreadPoolExecutor(1) as pool:
        first = weights_in(tmp_path / "w")
        first_ended.set()
    assert_close([first, second[0].result()], [{"w": torch.ones(2)}] * 2)


class Calls:
    def __init__(self, function, *arguments):
        self.call = function, arguments

    def __reduce__(self):
        return self.call


@pytest.mark.parametrize("save", [torch.save, save_early], ids=["zip", "early"])
def test_no_code_beside_the_weights_runs(tmp_path, save):
    save({"model": {"w": torch.ones(2)}, "args": Calls(open, str(tmp_path / "ran"), "w")}, tmp_path / "w")
    assert_close(weights_in(tmp_path / "w"), {"w": torch.ones(2)})
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("save", [torch.save, save_early], ids=["zip", "early"])
@pytest.mark.parametrize("kind", ["whole model", "call among the weights", "truncated"])
def test_a_file_without_plain_weights_is_refused_in_one_plain_line(tmp_path, save, kind):
    contents = {
        "whole model": nn.Linear(2, 2),
        "call among the weights": {"w": torch.ones(2), "b": Calls(os.mkdir, str(tmp_path / "ran"))},
        "truncated": {"w": torch.ones(100)},
    }
    file = tmp_path / "w"
    save(contents[kind], file)
    if kind == "truncated":
        file.write_bytes(file.read_bytes()[:-8])
    with pytest.raises(UserError, match=r"is not a state dict that can be read without running code \(['\w]") as failed:
        open_files(file)
    assert str(failed.value).isprintable() and "weights_only" not in str(failed.value)
    assert not (tmp_path / "ran").exists()
