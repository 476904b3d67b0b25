"""The presets at full size on the CUDA stand-in: they run to a checkpoint, fit their card, and their estimate holds."""

import multiprocessing
import runpy
from typing import NamedTuple

import pytest

from pipeline.checkpointing.directory import checkpoints
from tests.conftest import ROOT, search, thorough
from tests.cuda_stand_in import Hardware
from tests.cuda_stand_in.recipes import Job, Rank, StageReport, train
from tests.simulated_gpu.jobs import read_events

CARD_BYTES = {"off": 16 * 10**9, "on": 24 * 10**9}  # by --cuda-graphs
WORKSPACE_SHARE = 0.15
BATCHES = 76  # an update has 32; weights are predicted only after the first, and the pipeline refills after the second


@search(except_cases=["auto-off-resnet*", "fp16-off-bert*", "auto-on-*"])
@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize(
    ("preset", "script", "model", "batch_size"),
    [("resnet50-imagenet", "resnet", "resnet50", 64), ("bert-wikipedia", "bert", "bert-base", 128)],
)
@pytest.mark.parametrize(("amp", "graphs"), [("auto", "off"), ("fp16", "off"), ("auto", "on")])
def test_a_preset_fits_its_card_as_estimated(tmp_path, preset, script, model, batch_size, amp, graphs):
    files = ["--checkpoint", str(tmp_path / "saved"), "--metrics", str(tmp_path / "metrics.jsonl")]
    job = Job(
        script=script,
        flags=["--preset", preset, "--pipeline", "pipedream", "--amp", amp, "--cuda-graphs", graphs, *files],
        stages=4,
        samples=BATCHES * batch_size,
        measured=range(8, 24),
        delayed=range(44, 50),
        profile=runpy.run_path(str(ROOT / "bench" / "gpu_profiles.py"))["MODELS"][model](),
        estimates_memory=True,
    )
    stages = train(job, tmp_path, hardware=Hardware(memory_bytes=CARD_BYTES[graphs], link_bytes_per_s=12e9))
    estimates = stages[0].estimated_bytes
    for blocks, stage, estimate in zip(stages[0].partition, stages, estimates, strict=True):
        sizes = {"estimated": estimate, "allocated": stage.peak_bytes, "reserved": stage.reserved_bytes}
        print(f"{blocks} blocks:", ", ".join(f"{nbytes / 1e9:.2f} GB {name}" for name, nbytes in sizes.items()))

    assert "validation" in {event["event"] for event in read_events(tmp_path)}
    assert checkpoints(tmp_path / "saved")
    assert [stage.devices for stage in stages] == [[0], [1], [2], [3]]
    assert [stage.counts.synchronisations for stage in stages] == [0] * 4  # between two updates
    assert max(stage.reserved_bytes for stage in stages) <= (1 - WORKSPACE_SHARE) * CARD_BYTES[graphs]
    assert [(stage.replayed > 30, stage.eager_reason) for stage in stages] == [(graphs == "on", None)] * 4
    peaks = [stage.reserved_bytes if graphs == "on" else stage.peak_bytes for stage in stages]  # pools count whole
    assert estimates == pytest.approx(peaks, rel=0.15)


class FedReport(NamedTuple):
    stage: StageReport
    loaders: int
    inputs_are_pinned: bool


class FedRank(Rank):
    def first_forward(self, stage, inputs, targets, counts):
        self.loaders = sum(child.name.startswith("loader") for child in multiprocessing.active_children())
        self.inputs_are_pinned = all(tensor.is_cuda or tensor.is_pinned() for tensor in inputs)

    def run(self):
        return FedReport(super().run(), self.loaders, self.inputs_are_pinned)


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize(
    ("preset", "script", "batch_size"), [("resnet50-imagenet", "resnet", 64), ("bert-wikipedia", "bert", 128)]
)
def test_loader_processes_feed_a_preset_without_a_wait_for_the_device(tmp_path, preset, script, batch_size):
    flags = ["--preset", preset, "--pipeline", "pipedream", "--metrics", str(tmp_path / "metrics.jsonl")]
    job = Job(script=script, flags=flags, stages=2, samples=12 * batch_size, measured=range(4, 8), workers=2)
    first, last = train(job, tmp_path, rank_type=FedRank, hardware=Hardware(link_bytes_per_s=12e9))

    assert "validation" in {event["event"] for event in read_events(tmp_path)}
    assert (first.loaders, last.loaders) == (2, 0)
    assert first.inputs_are_pinned
    assert [first.stage.devices, last.stage.devices] == [[0], [1]]  # the pinning threads use no other
    assert [first.stage.counts.synchronisations, last.stage.counts.synchronisations] == [0, 0]


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize(("amp", "drains"), [("bf16", False), ("fp16", True)])
def test_clipping_drains_the_queue_of_a_gpu_only_under_float16(tmp_path, amp, drains):
    flags = f"--preset bert-wikipedia --pipeline pipedream --partition 7,7 --global-batch 256 --amp {amp}"
    job = Job(script="bert", flags=flags.split(), stages=2, samples=24 * 128, measured=range(10, 18))
    first, _ = train(job, tmp_path)
    assert (first.counts.synchronisations > 0) == drains
