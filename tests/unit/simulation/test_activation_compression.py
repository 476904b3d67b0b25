"""`--activation-compression` in the profile, `heturun simulate`, the balanced partition and `heturun plan`."""

from dataclasses import replace
from functools import partial
from itertools import count

import pytest
import torch
from torch import nn

from pipeline.analysis.plan import build_problem
from pipeline.analysis.simulate import link_speed, predict, settings_of
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.profile_file import BlockCost, Conditions, Profile, read_profile_file, save_profile
from pipeline.models.profiler import profile_blocks
from pipeline.placement import AvailableDevice, Placement, rcpu
from pipeline.planning.search import search
from pipeline.sync.compression.activations import ActivationCodec
from pipeline.train.choices.layout_costs import layout_costs
from tests.unit.simulation.test_prediction import write_profile

WORDS = "--model resnet18 --batch-size 8 --max-steps 10 --pipeline pipedream --momentum 0 --bandwidth 10MB"
INT8 = (1 + 4 / 256) / 4


def on_hosts(*hosts):
    return Placement("hosts", tuple((rcpu(host, number),) for number, host in enumerate(hosts)))


def options(words, compression):
    return settings_of("train_resnet.py", words.split() + ["--activation-compression", compression] * bool(compression))


class Mixed(nn.Module):
    def __init__(self, dtypes):
        super().__init__()
        self.dtypes = dtypes
        self.gain = nn.Parameter(torch.ones(()))

    def forward(self, x):
        return (*((x * self.gain).to(dtype) for dtype in self.dtypes), x[:, :8] * 2)


@pytest.mark.parametrize("compression", ["bf16", "int8"])
@pytest.mark.parametrize("dtypes", [(torch.float32,), (torch.bfloat16,), (torch.float32, torch.float16, torch.int64)])
def test_a_saved_profile_predicts_the_bytes_of_the_real_message(tmp_path, compression, dtypes):
    x = torch.randn(8, 1024, generator=torch.Generator().manual_seed(0))
    model = LayeredModel("m", (Block("b", "b.", partial(Mixed, dtypes)),), 0, 0, lambda batch: (x,))
    costs = profile_blocks(model, batch=8, device="cpu", clock=count().__next__, repeats=1, warmup=0)
    save_profile(tmp_path / "profile.json", Profile(Conditions("m", 8, "1024", "cpu", "float32"), tuple(costs)))
    (cost,) = read_profile_file(tmp_path / "profile.json").costs
    message = ActivationCodec(compression, device=torch.device("cpu")).encode(Mixed(dtypes)(x), gradients=False)
    assert cost.sent_bytes(compression) == sum(tensor.nbytes for tensor in message)


def test_simulate_shrinks_only_the_messages_between_hosts(tmp_path):
    profile = write_profile(tmp_path, output_bytes=40_000_000)

    def seconds(compression, *hosts):
        return predict(options(f"{WORDS} --partition 5,5", compression), on_hosts(*hosts), profile=profile).seconds

    assert seconds("int8", "w0", "w1") == pytest.approx(INT8 * seconds(None, "w0", "w1"), rel=0.03)
    assert seconds("bf16", "w0", "w1") == pytest.approx(0.5 * seconds(None, "w0", "w1"), rel=0.03)
    assert seconds("int8", "w0", "w0") == seconds(None, "w0", "w0")


def test_the_balanced_partition_cuts_at_a_large_output_only_if_that_is_compressed():
    blocks = [BlockCost("b", 1.0, 2.0, 0, 0)] * 4
    blocks[1] = replace(blocks[1], output_bytes=200_000_000)  # 20 s, or 5 s in int8
    profile = Profile(Conditions("m", 8, "4", "cpu", "float32"), tuple(blocks))

    def balanced(compression, *hosts):
        settings = options(f"{WORDS} --extra-in-flight 1", compression)  # which hides most of the 5 s
        return layout_costs(settings, on_hosts(*hosts), profile, ()).balanced()

    assert balanced("int8", "w0", "w1") == (2, 2)
    assert balanced(None, "w0", "w1") == balanced("int8", "w0", "w0") != (2, 2)


def test_plan_spans_a_slow_link_only_if_activations_are_compressed(tmp_path):
    profile = read_profile_file(write_profile(tmp_path, output_bytes=500_000))  # 50 ms; the model takes 30 ms
    profile = replace(profile, costs=tuple(replace(cost, parameter_bytes=10**7) for cost in profile.costs))
    offers = [AvailableDevice(rcpu(host, 0)) for host in ("w0", "w1")]

    def stages(compression):
        settings = options(f"{WORDS} --sync allreduce", compression)
        pace = partial(link_speed, settings, profile)
        return search(build_problem(settings, ["--pipeline", "--sync"], offers, [profile], speed_between=pace))[
            0
        ].num_stages

    assert (stages(None), stages("int8")) == (1, 2)
