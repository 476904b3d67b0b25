"""The presets at full size on the CUDA stand-in: they run to a checkpoint, fit 16 GB, and their estimate holds."""

from __future__ import annotations

import runpy

import pytest

from pipeline.checkpointing.directory import checkpoints
from tests.conftest import ROOT, thorough
from tests.cuda_stand_in import Hardware
from tests.cuda_stand_in.recipes import Job, train
from tests.simulated_gpu.jobs import read_events

CARD_BYTES = 16 * 10**9
WORKSPACE_SHARE = 0.15
BATCHES = 76  # an update has 32; weights are predicted only after the first, and the pipeline refills after the second


@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize(
    ("preset", "script", "model", "batch_size"),
    [("resnet50-imagenet", "resnet", "resnet50", 64), ("bert-wikipedia", "bert", "bert-base", 128)],
)
@pytest.mark.parametrize("amp", ["auto", "fp16"])
def test_a_preset_fits_a_16_gb_card_as_estimated(tmp_path, preset, script, model, batch_size, amp):
    files = ["--checkpoint", str(tmp_path / "saved"), "--metrics", str(tmp_path / "metrics.jsonl")]
    job = Job(
        script=script,
        flags=["--preset", preset, "--pipeline", "pipedream", "--amp", amp, *files],
        stages=4,
        samples=BATCHES * batch_size,
        measured=range(8, 24),
        delayed=range(44, 50),
        profile=runpy.run_path(str(ROOT / "bench" / "gpu_profiles.py"))["MODELS"][model](),
        estimates_memory=True,
    )
    stages = train(job, tmp_path, hardware=Hardware(memory_bytes=CARD_BYTES, link_bytes_per_s=12e9))
    estimates = stages[0].estimated_bytes
    for blocks, stage, estimate in zip(stages[0].partition, stages, estimates, strict=True):
        sizes = {"estimated": estimate, "allocated": stage.peak_bytes, "reserved": stage.reserved_bytes}
        print(f"{blocks} blocks:", ", ".join(f"{nbytes / 1e9:.2f} GB {name}" for name, nbytes in sizes.items()))

    assert "validation" in {event["event"] for event in read_events(tmp_path)}
    assert checkpoints(tmp_path / "saved")
    assert [stage.devices for stage in stages] == [[0], [1], [2], [3]]
    assert [stage.counts.synchronisations for stage in stages] == [0] * 4  # between two updates
    assert max(stage.reserved_bytes for stage in stages) <= (1 - WORKSPACE_SHARE) * CARD_BYTES
    assert estimates == pytest.approx([stage.peak_bytes for stage in stages], rel=0.15)
