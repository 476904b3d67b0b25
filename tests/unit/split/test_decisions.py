"""What --split decides without a job: the cut, the model, a worker's GPU, and how values travel."""

import json
import signal
from collections import OrderedDict
from dataclasses import replace
from threading import RLock
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from pipeline.cluster.rank_info import RankInfo
from pipeline.errors import UserError
from pipeline.models.nested import decode
from pipeline.models.profile_file import BlockCost
from pipeline.models.replay.cut import cut
from pipeline.split.balance import StageDevice, balanced_counts, expected_gain
from pipeline.split.choice import possible_models
from pipeline.split.gpu_choice import gpu_for_script, own_gpu
from pipeline.split.link import CPU, FRAME_BYTES, Parcel, encode, framed, unframed
from pipeline.split.process import partition_in
from pipeline.split.servers import Servers
from tests.split_programs.loops import Net

BLOCKS = [BlockCost(f"block {index}", 1.0, 2.0, 0, 100, activation_bytes=0) for index in range(8)]  # 400 bytes each


@pytest.mark.parametrize(
    ("devices", "counts"),
    [
        ([(1, 1e6), (1, 1e6)], (4, 4)),
        ([(3, 1e6), (1, 1e6)], (6, 2)),
        ([(3, 1500), (1, 1e6)], (3, 5)),
        ([(3, 100), (1, 300)], (2, 6)),
    ],
    ids=["equal", "faster", "faster but small", "none fits"],
)
def test_the_cut_follows_speed_and_memory(devices, counts):
    assert balanced_counts(BLOCKS, [StageDevice(*device) for device in devices]) == counts


def test_no_more_than_three_stages_overlap_fully():
    gains = [expected_gain(BLOCKS, [8 // stages] * stages, [StageDevice(1, 1e6)] * stages) for stages in (2, 4, 8)]
    assert gains == pytest.approx([2, 3, 3], rel=1e-3)


def test_a_slow_link_moves_the_cut_to_a_small_activation():
    blocks = [replace(block, output_bytes=10**4 if index == 2 else 10**8) for index, block in enumerate(BLOCKS)]
    near = [StageDevice(1e12, 1e6), StageDevice(1e12, 1e6)]
    far = [StageDevice(1e12, 1e6, "friend", 1e6), StageDevice(1e12, 1e6)]
    assert (balanced_counts(blocks, near), balanced_counts(blocks, far)) == ((4, 4), (3, 5))
    assert expected_gain(blocks, (4, 4), far) == pytest.approx(24 / (8 + 100), rel=1e-3)


class Task(nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, *inputs):
        return self.model(*inputs).sum()


def test_the_model_is_what_the_wrappers_hold_and_not_a_frozen_encoder():
    model = Net()
    task = Task(nn.DataParallel(model))
    encoder = Net()
    assert possible_models([*task.modules(), *encoder.modules()], list(model.parameters())) == [model]


def test_a_worker_sees_its_own_gpu_among_those_that_are_visible():
    me = RankInfo(launcher="heturun", rank=1, size=2, local_rank=1, local_size=2, host="w0")
    assert own_gpu(me, {}, gpus=4) == "1"
    assert own_gpu(me, {"CUDA_VISIBLE_DEVICES": "2,5"}, gpus=2) == "5"
    assert own_gpu(me, {}, gpus=0) is None


@pytest.mark.parametrize(
    ("wanted", "given", "gpu"),
    [("2,3", "", "3"), ("2, 3", "6,7", "3"), ("2", "", "2"), ("0", "6,7", "7"), ("", "6,7", ""), ("-1", "", "-1")],
)
def test_a_stage_takes_its_gpu_from_the_scripts_own(wanted, given, gpu):
    me = RankInfo(launcher="heturun", rank=1, size=2, local_rank=1, local_size=2, host="w0")
    assert gpu_for_script(me, wanted, given) == gpu


def test_only_the_partition_is_taken_from_heturuns_options():
    assert partition_in({"HETURUN_ARGS": "--partition 3,5"}) == "3,5"
    with pytest.raises(UserError, match=r"has --placement.*--trainer or heturun\.fit"):
        partition_in({"HETURUN_ARGS": "--placement 2x2"})


def test_values_keep_their_types_and_tensors_their_layouts():
    tensors = [torch.randn(2, 3).t(), torch.ones(0, 2), torch.tensor(1j), torch.tensor([True])]
    plain = [(1, 1.0, True), {(2, "a"): {3}}, OrderedDict(a=torch.bfloat16), torch.Size([2]), np.float32(0.1)]
    parcel = Parcel(CPU)
    text = json.dumps(encode([plain, tensors], parcel.add))
    plain_again, tensors_again = decode(json.loads(text), parcel.take)
    assert repr(plain_again) == repr(plain)
    torch.testing.assert_close(tensors_again, tensors, rtol=0, atol=0, check_stride=True)


def test_small_tensors_share_one_frame_with_the_text():
    blobs = [torch.randint(256, (size,), dtype=torch.uint8) for size in (3, FRAME_BYTES + 1, 0, 100)]
    message = framed({"text": "two\nlines"}, blobs)
    assert [len(tensor) for tensor in message] == [FRAME_BYTES, FRAME_BYTES + 1]
    content, blobs_again = unframed(message)
    assert content == {"text": "two\nlines"}
    torch.testing.assert_close(blobs_again, blobs)


def test_an_interrupt_leaves_no_answer_for_the_next_question():
    answers = []

    def send(stage, channel, commands, parcel):
        answers.append({"result": commands[-1][-1]})

    def receive(stage, channel):
        if answers == [{"result": "first"}]:
            signal.raise_signal(signal.SIGUSR1)
        return answers.pop(0), None

    servers = Servers(SimpleNamespace(last=1, lock=RLock(), parcel=lambda: Parcel(CPU), send=send, receive=receive))
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            servers.ask(0, "first")
        assert servers.ask(0, "second") == ("second", None)
        assert signal.getsignal(signal.SIGUSR1) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGUSR1, before)


class Box:
    def __init__(self, value):
        self.value = value


class Boxing(nn.Linear):
    def forward(self, x):
        return Box(super().forward(x))


class Unboxing(nn.Module):
    def forward(self, box):
        return box.value.tanh()


def test_layers_that_must_stay_together_are_named_if_they_exceed_a_stages_share():
    model = nn.Sequential(*[nn.Linear(4, 4) for _ in range(3)], Boxing(4, 4), Unboxing(), nn.Linear(4, 4))
    cut_model = cut(model, (torch.randn(2, 4), torch.tensor([0, 1])))
    assert cut_model.why_uneven(2) == ""
    assert cut_model.why_uneven(3).startswith(
        "40% of Sequential's weights must stay on one stage (3 to 5 cannot be split"
    )
