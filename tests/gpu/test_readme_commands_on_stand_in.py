"""The README's cluster commands at full size on the CUDA stand-in, as 2 stages x 2 pipelines in both 16-bit formats."""

import runpy

import pytest

from pipeline.checkpointing import dcp
from tests.conftest import ROOT, search, thorough
from tests.cuda_stand_in import Hardware, counts, devices_with_context, run_ranks
from tests.cuda_stand_in.recipes import Job, Rank
from tests.simulated_gpu.jobs import read_events

ACCUMULATE = 8  # as with the README's four pipelines
UPDATES = 3


class DeviceRank(Rank):
    def _report(self) -> tuple[list[int], float]:
        return devices_with_context(), counts().nccl_launches


@search(except_cases=["*fp16-resnet*", "*bf16-bert*"])
@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize(
    ("preset", "script", "model", "batch_size"),
    [("resnet50-imagenet", "resnet", "resnet50", 64), ("bert-wikipedia", "bert", "bert-base", 128)],
)
@pytest.mark.parametrize(("flag", "amp"), [("", "bf16"), ("--amp fp16", "fp16")])
def test_a_command_trains_validates_and_saves(tmp_path, preset, script, model, batch_size, flag, amp):
    global_batch = 2 * ACCUMULATE * batch_size
    flags = (
        f"--preset {preset} --pipeline pipedream --preduce --checkpoint {tmp_path / 'saved'} --resume {flag} "
        f"--placement 2x2 --global-batch {global_batch} --metrics {tmp_path / 'metrics.jsonl'} --no-plots "
        "--heartbeat-timeout 120"
    )
    profile = runpy.run_path(str(ROOT / "bench" / "gpu_profiles.py"))["MODELS"][model]()
    samples = UPDATES * global_batch
    job = Job(script=script, flags=flags.split(), stages=2, samples=samples, measured=range(0), profile=profile)
    hardware = Hardware(link_bytes_per_s=12e9)
    preload = ("train_bert", "pipeline.zoo.bert") if script == "bert" else ()
    reports = run_ranks(4, DeviceRank.run, DeviceRank(job, tmp_path), hardware=hardware, preload=preload, timeout_s=280)

    assert [devices for devices, _ in reports] == [[rank] for rank in range(4)]
    assert all(nccl_launches > 0 for _, nccl_launches in reports)
    assert "validation" in {event["event"] for event in read_events(tmp_path)}
    stored = dcp.read_values(dcp.latest(tmp_path / "saved"))
    assert (stored["updates"], stored["settings"]["amp"], stored["settings"]["accumulate"]) == (
        UPDATES,
        amp,
        ACCUMULATE,
    )
