"""Blocks are profiled in the memory format in which they train."""

import json
from dataclasses import replace
from queue import SimpleQueue

import pytest
import torch
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.profile_file import profile_of, read_profile_file, save_profile
from pipeline.models.profiler import profile_blocks
from pipeline.train.profiling.measure import device_costs, quick_block_costs
from pipeline.train.profiling.profile_cache import ProfileCache
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task

CPU = torch.device("cpu")
SEEN = SimpleQueue()  # a trial run would restore a set or a list


def formats_seen():
    """Return whether the images and the kernels were channels-last, in the forwards since the last call."""
    return {SEEN.get() for _ in range(SEEN.qsize())}


class Watched(nn.Conv2d):
    def __init__(self):
        super().__init__(3, 3, 3, padding=1)

    def forward(self, images):
        if len(images) > 2 and not images.is_meta:
            SEEN.put((not images.is_contiguous(), not self.weight.is_contiguous()))
        return super().forward(images)


def image_task():
    blocks = (
        Block("first", "first.", Watched),
        Block("second", "second.", Watched),
        Block("head", "head.", lambda: nn.Sequential(nn.Flatten(), nn.Linear(48, 5))),
    )
    model = LayeredModel("images", blocks, 0, 0, lambda batch: (torch.zeros(batch, 3, 4, 4),))
    return replace(tiny_task(), model=model)


def write_profile(folder, *, channels_last):
    measured = device_costs(tiny_settings(folder, channels_last=channels_last), image_task(), CPU, "w0")
    save_profile(folder / "profile.json", profile_of([measured]))
    return folder / "profile.json"


@pytest.mark.parametrize("channels_last", [False, True])
def test_images_and_kernels_have_the_format_of_the_run(tmp_path, channels_last):
    formats_seen()
    quick_block_costs(tiny_settings(tmp_path, channels_last=channels_last), image_task(), CPU)
    path = write_profile(tmp_path, channels_last=channels_last)
    assert formats_seen() == {(channels_last, channels_last)}
    assert read_profile_file(path).conditions.channels_last == channels_last


def test_profiling_leaves_a_users_module_as_it_was():
    module = nn.Sequential(Watched(), nn.ReLU(), Watched())
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    model = heturun.cut(module, torch.zeros(4, 3, 4, 4), loss=lambda model, batch: model(batch).mean())
    formats_seen()
    profile_blocks(model, batch=4, device=CPU, clock=lambda: 0.0, repeats=1, warmup=0, channels_last=True)
    assert (True, True) in formats_seen()
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0, check_stride=True)


@pytest.mark.parametrize(
    ("measured", "trained", "warning"),
    [(False, False, None), (True, True, None), (False, True, "without"), (True, False, "with")],
)
def test_a_profile_of_the_other_format_is_used_with_a_warning(tmp_path, measured, trained, warning):
    path = write_profile(tmp_path, channels_last=measured)
    assert ("channels_last" in path.read_text()) == measured  # else it is a file as earlier releases wrote it
    cache = ProfileCache(tiny_settings(tmp_path, profile=str(path), channels_last=trained), image_task(), CPU)
    with logged_lines() as lines:
        assert cache.costs() == read_profile_file(path).costs
    assert len(lines) == (warning is not None)
    assert all(f"measured {warning} --channels-last" in line for line in lines)


def test_a_format_that_is_not_true_or_false_is_refused(tmp_path):
    path = write_profile(tmp_path, channels_last=True)
    values = json.loads(path.read_text())
    values["conditions"]["channels_last"] = "no"
    path.write_text(json.dumps(values))
    with pytest.raises(UserError, match="channels_last is 'no', expected `bool`"):
        read_profile_file(path)
