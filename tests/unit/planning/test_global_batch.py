"""`heturun plan` keeps the global batch, tries codecs and fewer hosts, and prints what it has simulated."""

import json
import shlex
from dataclasses import replace

import pytest

from heturun.__main__ import main
from pipeline.analysis.simulate import on_pipelines, settings_of
from pipeline.models.profile_file import BlockCost, Conditions, LinkCost, Profile, save_profile
from pipeline.placement import load_placement, rgpu
from pipeline.planning.global_batch import can_divide, with_batches
from pipeline.planning.layouts import regular_layouts
from pipeline.planning.problem import DeviceKind, GlobalBatch, Problem, Proposal, Strategy
from pipeline.train.lr.schedules import with_scaled_lr
from pipeline.zoo import make_model
from tests.conftest import ROOT, thorough

DP = Strategy("dp", 1, "allreduce", True, allows_shares=True)
PREDUCE = Strategy("dp", 1, "preduce", False)
SCRIPT = str(ROOT / "train_resnet.py")


def problem(slowdowns, wanted, *, memory=float("inf"), least_samples=1):
    """A batch takes a second on the fastest device, and keeps 1,000 bytes. A host has eight devices."""
    levels = sorted(set(slowdowns))
    kinds = tuple(
        DeviceKind(name="gpu", costs={1: (BlockCost("b", level / 2, level / 2, 0, 0, 1000, 0),)}, memory_bytes=memory)
        for level in levels
    )
    devices = tuple((rgpu(f"w{at // 8}", at % 8), levels.index(level)) for at, level in enumerate(slowdowns))
    return Problem(kinds=kinds, devices=devices, strategies=(DP,), global_batch=wanted, least_samples=least_samples)


def divided(asked, strategy=DP):
    return with_batches(asked, Proposal(strategy, (tuple(range(len(asked.devices))),), (1,), 0.0))


@pytest.mark.parametrize(
    ("slowdowns", "wanted", "memory", "sizes"),
    [
        ([1] * 16, (2048, 64), 1e6, [64] * 16),
        ([1] * 8, (128, 32), 1e6, [16] * 8),
        ([1] * 15, (2048, 64), 1e6, [69] * 4 + [68] * 11),
        ([1] * 15, (2048, 64), 1050, [35] * 2 + [34] * 13),
        ([1] * 15, (2048, 64), float("inf"), [35] * 2 + [34] * 13),
        ([1] * 15 + [3], (2048, 64), 1e6, [67] * 15 + [19]),
        ([1], (1009, 64), 1e6, [63]),
    ],
)
def test_batches_divide_the_global_batch_and_grow_only_into_known_memory(slowdowns, wanted, memory, sizes):
    plan = divided(problem(slowdowns, GlobalBatch(*wanted), memory=memory))
    assert list(plan.batch_sizes) == sizes
    assert plan.batches_per_s == pytest.approx(sum(sizes) / sizes[0])


def test_batch_norm_keeps_sixteen_samples_in_a_pass():
    assert divided(problem([1, 7], GlobalBatch(64, 64), least_samples=16)).batch_sizes == (48, 16)
    assert divided(problem([1] * 16, GlobalBatch(128, 32), least_samples=16)) is None
    assert divided(problem([1] * 16, GlobalBatch(128, 8), least_samples=16)).batch_sizes == (8,) * 16


def test_flushed_pipelines_share_the_micro_batches_of_an_update():
    plan = divided(problem([1, 1, 2], GlobalBatch(125, 1)), replace(DP, schedule="1f1b"))
    assert plan.batch_sizes == tuple(pipeline.microbatches for pipeline in plan.pipelines) == (50, 50, 25)


def test_a_synchroniser_without_shares_gets_only_the_pipelines_that_come_close():
    asked = problem([1] * 16, GlobalBatch(128, 32))
    assert [pipelines for pipelines in (3, 8, 10, 12, 15) if can_divide(asked, PREDUCE, pipelines)] == [3, 8, 10]


def test_a_whole_host_is_tried_although_another_has_devices_that_are_as_fast():
    assert (tuple(range(8, 16)),) in regular_layouts(problem([3] + [1] * 15, None), 1, 8)


# --- the command


@pytest.fixture
def planned(tmp_path, monkeypatch, capsys):
    """Plan ResNet-18 on two hosts, at 0.3 s for 32 images; return the report, the settings and the layout."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pipeline.analysis.plan.SIMULATE_S", 0.0)
    model = make_model("resnet18", num_classes=10, stem="cifar", image_size=32)
    costs = tuple(BlockCost(block.name, 0.01, 0.02, 10**8, 10**7, 5000, 100) for block in model.blocks)

    def plan(flags, *, speeds=((1, 1), (1, 1)), gradients_s=0.001):
        nodes = []
        for number, of_host in enumerate(speeds):
            gpus = [{"name": f"x{speed}", "speed": speed, "memory_gb": 16} for speed in of_host]
            nodes.append({"host": f"w{number}", "workers": len(gpus), "chief": not number, "gpus": gpus})
        (tmp_path / "c.yml").write_text(json.dumps({"nodes": nodes}))
        links = [LinkCost(host, host, (1, 10**8), (1e-5, 1e-3)) for host in ("w0", "w1")]
        links.append(LinkCost("w0", "w1", (1, 10**8), (1e-5, gradients_s)))
        conditions = Conditions(model.name, 32, "3x32x32", "cuda", "float32")
        save_profile(tmp_path / "p.json", Profile(conditions, costs, links=tuple(links)))

        tool = ["-c", "c.yml", "--profile", "p.json"]
        assert main(["plan", *tool, "--", SCRIPT, "--batch-size", "32", *flags.split()]) == 0
        report = capsys.readouterr().out
        options = shlex.split(report.splitlines()[-1])[4:]
        assert main(["simulate", *tool, "--json", "--", SCRIPT, *options, "--max-steps", "20"]) == 0
        speed = json.loads(capsys.readouterr().out)["samples_per_s"]
        assert float(report.splitlines()[1].split()[1]) == pytest.approx(speed, rel=0.03), report

        settings = settings_of(SCRIPT, options)
        layout = load_placement(settings.placement, directory=tmp_path)
        return report, on_pipelines(settings, layout.num_pipelines), layout

    return plan


@thorough(except_cases=["*-64"])
@pytest.mark.parametrize(
    ("flags", "samples"),
    [("--global-batch 64", 64), ("--global-batch 1000", 1000), ("--placement 2x2 --accumulate 4", 256)],
)
def test_the_printed_command_has_the_global_batch_and_the_scaled_rate(planned, flags, samples):
    report, settings, layout = planned(f"{flags} --scale-lr linear --learning-rate 0.1", speeds=((1, 1), (1,)))
    assert layout.depths == (1, 1, 1), report
    assert f" {samples}  1 x 3, data parallelism" in report.splitlines()[1]
    assert settings.global_batch_size(3) * settings.accumulate == samples
    assert with_scaled_lr(settings, pipelines=3).learning_rate == pytest.approx(0.1 * samples / 32)


@pytest.mark.parametrize(
    ("flags", "gradients_s", "codec", "hosts"),
    [
        ("", 0.1, None, 2),
        ("", 1.0, "int8", 2),
        ("", 30.0, None, 1),
        ("--compressor none", 1.0, None, 1),
        ("--compressor bf16", 0.1, "bf16", 2),
    ],
)
def test_a_slower_link_gets_a_codec_and_then_one_host(planned, flags, gradients_s, codec, hosts):
    report, settings, layout = planned(
        f"--global-batch 128 --pipeline dp --sync allreduce {flags}", gradients_s=gradients_s
    )
    assert (settings.all_reduce_codec, len(layout.hosts)) == (codec, hosts), report
    assert "exact" in report


def test_a_resumable_job_on_fixed_shards_keeps_its_batch_size_and_is_told_the_rounding(planned):
    flags = "--global-batch 96 --pipeline dp --sync allreduce --partition-data fixed --checkpoint ck --resume"
    report, settings, layout = planned(flags, speeds=((1,), (1,)))
    assert (settings.batch_size, layout.num_pipelines) == (32, 2)
    assert "rounds it to 128" in report


def test_placement_auto_keeps_a_codec_but_never_turns_one_on(planned, capsys):
    flags = "--global-batch 128 --pipeline dp --sync allreduce"
    assert planned(flags, gradients_s=1.0)[1].all_reduce_codec == "int8"
    train = f"--batch-size 32 {flags} --profile p.json --placement auto".split()
    assert main(["-c", "c.yml", "--dry-run", "true", SCRIPT, *train]) == 0
    output = capsys.readouterr().out
    assert "layouts: out/plan.py" in output and "--compressor" not in output
    assert main(["-c", "c.yml", "--dry-run", "true", SCRIPT, *train, "--compressor", "int8"]) == 0
    assert "--sync allreduce --compressor int8" in capsys.readouterr().out
