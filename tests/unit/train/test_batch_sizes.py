"""A batch size per pipeline: sampling, gradients, resuming, simulating and planning."""

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

from pipeline.analysis.plan import simulate_proposal
from pipeline.checkpointing.migrations import restore_settings
from pipeline.checkpointing.resume import check_same, resume_invariants
from pipeline.cli import parse_resnet
from pipeline.errors import UserError
from pipeline.loading.sampler import TrainSampler, interleaved_sampler
from pipeline.models.profile_file import BlockCost
from pipeline.placement import rgpu
from pipeline.planning.batch_sizes import proposals_with_batch_sizes
from pipeline.planning.formatting import options_of
from pipeline.planning.problem import DeviceKind, Problem, Strategy
from pipeline.settings import Settings
from pipeline.simulation.perf.network import LinkSpeed
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, heturun

pytestmark = pytest.mark.forkable

PLUGIN_SOURCE = """
import torch
from torch import nn
X, Y = torch.randn(26, 6, generator=torch.Generator().manual_seed(1)), torch.arange(26) % 3
class Stream(torch.utils.data.IterableDataset):
    def __len__(self): return 26
    def __iter__(self): return ({"image": x, "label": y} for x, y in zip(X, Y))
def data(): return Stream(), Stream()
def net():
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
"""


def test_batch_size_stays_an_int_and_the_sizes_are_stored():
    settings = parse_resnet(["--batch-size", "64,64,16"])
    assert (settings.batch_size, settings.batch_sizes, settings.global_batch_size(3)) == (64, (64, 64, 16), 144)
    assert restore_settings(settings.to_values()) == settings
    with pytest.raises(UserError, match="has 3 sizes, but the layout has 2"):
        settings.global_batch_size(2)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch_size": (8, 0)}, "1 or more for each"),
        ({"batch_size": (8, 2), "preduce": True}, "only all-reduce"),
        ({"batch_size": (8, 2), "pipeline": "1f1b", "microbatches": 4}, "each micro-batch needs at least one sample"),
    ],
)
def test_impossible_sizes_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        Settings(**options)


@pytest.mark.parametrize("size", range(36, 55))
def test_the_pipelines_together_read_the_joint_batch(size):
    sizes = (8, 8, 2)
    joint = TrainSampler(size=size, batch_size=18, microbatches=6)
    own = [
        TrainSampler(size=size, batch_size=8, batch_sizes=sizes, pipelines=3, pipeline=number, microbatches=2)
        for number in range(3)
    ]
    assert own[2].batches_per_epoch == joint.batches_per_epoch
    for batch in range(2 * joint.batches_per_epoch):
        parts = [sampler.indices(batch) for sampler in own]
        assert [index for part in parts for index in part] == joint.indices(batch)
        assert all(2 <= len(part) <= most for part, most in zip(parts, sizes, strict=True))
        assert parts == [interleaved_sampler(own[0]).indices(3 * batch + number) for number in range(3)]


def test_resume_warns_of_another_global_batch_size(capsys):
    def resume(was, pipelines_were, now, pipelines):
        before = Settings(batch_size=was)
        values = {"same": resume_invariants(before), "settings": before.to_values(), "pipelines": pipelines_were}
        check_same(
            values | {"samples": 9, "global_batch": None},
            Settings(batch_size=now),
            samples=9,
            folder="ck",
            pipelines=pipelines,
        )

    resume((6, 2), 2, (3, 3, 2), 3)
    resume((6, 2), 2, 8, 1)
    resume(4, 2, (6, 2), 2)
    assert "".join(capsys.readouterr()) == ""
    for case in [((6, 2), 2, (6, 4), 2), ((6, 2), 2, 6, 2), (6, 2, (6, 2), 2)]:
        resume(*case)
        assert "the global batch changes" in "".join(capsys.readouterr())


def test_a_plan_gives_a_slow_device_a_smaller_batch_and_simulates_it():
    kinds = tuple(
        DeviceKind(name=str(seconds), costs={1: (BlockCost("b", seconds / 2, seconds / 2, 10, 10, 10, 10),)})
        for seconds in (1.0, 4.0, 100.0)
    )
    devices = tuple((rgpu("w0", number), kind) for number, kind in enumerate((0, 0, 1, 2)))
    problem = Problem(kinds=kinds, devices=devices, strategies=(Strategy("pipedream", 1, "allreduce", True),))
    (proposal,) = proposals_with_batch_sizes(problem, 64)
    assert dict(zip(proposal.assignment[0], proposal.batch_sizes, strict=True)) == {0: 64, 1: 64, 2: 16}
    settings = parse_resnet(options_of(proposal, placement="1x3"))
    assert settings.batch_sizes == proposal.batch_sizes
    found = simulate_proposal(settings, problem, lambda *_: LinkSpeed(0.0, 1e12), proposal, updates=5)
    assert found.samples_per_s == pytest.approx(144, rel=0.01)


@thorough(except_cases=["local"])
@pytest.mark.integration
@pytest.mark.parametrize("launcher", ["local", "threads"])
def test_gradients_equal_those_of_the_joint_batch(tmp_path, launcher):
    own = tmp_path / "own.py"
    file = tmp_path / "weights.safetensors"
    own.write_text(PLUGIN_SOURCE)
    options = (
        f"--model {own}:net --dataset {own}:data --placement 1x2 --batch-size 8,2 --pipeline 1f1b --epochs 2 "
        f"--learning-rate 0.1 --momentum 0 --weight-decay 0 --warmup-steps 0 --lr-schedule constant --export {file}"
    )
    script = ["python3", str(ROOT / "train_resnet.py"), *options.split()]
    done = heturun("-w", "2", "--launcher", launcher, *script, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    names = {}
    exec(PLUGIN_SOURCE, names)
    model = names["net"]()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for inputs, labels in [*zip(names["X"].split(10), names["Y"].split(10), strict=True)] * 2:
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    torch.testing.assert_close(load_file(file), dict(model.state_dict()), atol=1e-6, rtol=0)
