"""Accuracy of `heturun simulate` against the presets' real jobs on the CUDA stand-in of the tests.

    python bench/against_stand_in.py            four stages of A100s, over three links; about three minutes
    python bench/against_stand_in.py --flags=--nccl-duplex
    python bench/against_stand_in.py --host     the host's CPU time per batch, on two stages

Blocks and links are stretched until a batch takes so long that two cores keep up with four hosts. With --host,
`simulate` gets the launch times that the profiler measures on the stand-in.

    error     simulated / measured seconds per batch - 1; without --host, the status is 1 if one exceeds 10 %
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.gpu_profiles import LATENCY_S, bert_on_a100, on_two_hosts, resnet50_on_a100  # noqa: E402
from pipeline.analysis.simulate import predict, settings_of  # noqa: E402
from pipeline.core import nccl_kernels  # noqa: E402
from pipeline.models.profile_file import Profile, save_profile  # noqa: E402
from pipeline.models.profiler import profile_blocks  # noqa: E402
from pipeline.placement import grid  # noqa: E402
from pipeline.simulation.perf.prediction import Prediction  # noqa: E402
from tests.cuda_stand_in import Hardware  # noqa: E402
from tests.cuda_stand_in.recipes import Job, Rank, train  # noqa: E402

MAX_ERROR = 0.1
BATCH = 64
ACCUMULATE = 8
MEASURED = range(16, 24)  # one update, once the pipeline is full
HOST_MEASURED = range(64, 176)  # once the launch order repeats
BATCH_S = 0.3  # of a stage's computation or the longest transfer, once stretched
LINKS = {3e9: 2, 12e9: 2, 200e9: 16}  # bytes per second -> the SMs of a transfer
JOBS = {  # script -> its preset, its profile, and its partitions on four stages and on two
    "resnet": ("resnet50-imagenet", resnet50_on_a100, "3,4,5,6", "7,11"),
    "bert": ("bert-wikipedia", bert_on_a100, "4,3,3,4", "7,7"),
}


class ProfilingRank(Rank):
    """Also profiles the model after training, by the CPU time of its process."""

    def run(self) -> Any:
        report = super().run()
        model = self.memory.task.model
        device = self.memory.world.device
        return report, profile_blocks(
            model, batch=BATCH, device=device, clock=time.process_time, autocast=torch.bfloat16
        )


def job_of(script: str, preset: str, partition: str, more_flags: str, measured: range = MEASURED) -> Job:
    flags = f"--preset {preset} --batch-size {BATCH} --accumulate {ACCUMULATE} --partition {partition}"
    flags += f" --dataset synthetic --validate-every 0 --log-level error {more_flags}"
    stages = len(partition.split(","))
    samples = BATCH * (measured.stop + ACCUMULATE)
    return Job(script=script, flags=flags.split(), stages=stages, samples=samples, measured=measured)


def simulated(job: Job, profile: Profile, folder: Path) -> Prediction:
    save_profile(folder / "profile.json", profile)
    argv = [*job.flags, "--emulate", str(folder / "profile.json"), "--max-steps", "50"]
    return predict(settings_of(ROOT / f"train_{job.script}.py", argv), grid(job.stages, 1), profile=None)


def device_rows(script: str, flags: str, folder: Path) -> Iterator[tuple[str, float, float]]:
    """Yield a label, and the measured and the simulated seconds per batch, without the stretch."""
    preset, make_profile, partition, _ = JOBS[script]
    profile = make_profile()
    job = job_of(script, preset, partition, flags)
    stage_s = sum(cost.forward_s + cost.backward_s for cost in profile.costs) / job.stages
    largest_bytes = max(cost.output_bytes for cost in profile.costs[:-1])
    for bytes_per_s, sms in LINKS.items():
        stretch = BATCH_S / max(stage_s, largest_bytes / bytes_per_s)
        stretched = on_two_hosts(profile, gbit=100, gpu_bytes_per_s=bytes_per_s, stretch=stretch)
        hardware = Hardware(link_bytes_per_s=bytes_per_s / stretch, latency_s=LATENCY_S * stretch, transfer_sms=sms)
        first_stage, *_ = train(replace(job, profile=stretched), folder, hardware=hardware)
        with mock.patch.object(nccl_kernels, "NVLINK_BYTES_PER_S", nccl_kernels.NVLINK_BYTES_PER_S / stretch):
            simulated_s = BATCH / simulated(job, stretched, folder).samples_per_s
        yield f"{preset}, {bytes_per_s / 1e9:g} GB/s", first_stage.device_s / stretch, simulated_s / stretch


def host_rows(script: str, flags: str, folder: Path) -> Iterator[tuple[str, float, float]]:
    """Yield a label, and the measured and the simulated host seconds per batch."""
    preset, make_profile, _, partition = JOBS[script]
    profile = make_profile()
    job = job_of(script, preset, partition, flags, HOST_MEASURED)
    for stage, (report, profiled) in enumerate(train(job, folder, rank_type=ProfilingRank)):
        costs = tuple(
            replace(cost, launch_s=block.launch_s) for cost, block in zip(profile.costs, profiled, strict=True)
        )
        prediction = simulated(job, replace(profile, costs=costs), folder)
        launching = prediction.workers[stage].launching or 0.0
        yield f"{preset}, stage {stage}", report.host_s, launching * BATCH / prediction.samples_per_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=JOBS)
    parser.add_argument("--host", action="store_true")
    parser.add_argument("--flags", default="", help="extra flags for the training script")
    options = parser.parse_args()
    rows_of = host_rows if options.host else device_rows
    errors = []
    print("| job | measured ms per batch | simulated | error |\n|---|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as folder:
        for script in [options.only] if options.only else JOBS:
            for label, measured_s, simulated_s in rows_of(script, options.flags, Path(folder)):
                errors.append(simulated_s / measured_s - 1)
                print(f"| {label} | {1e3 * measured_s:.1f} | {1e3 * simulated_s:.1f} | {errors[-1]:+.1%} |", flush=True)
    if not options.host and max(map(abs, errors)) > MAX_ERROR:
        sys.exit(f"heturun simulate is off by more than {MAX_ERROR:.0%}")


if __name__ == "__main__":
    from bench import against_stand_in  # the ranks cannot import `ProfilingRank` from __main__

    against_stand_in.main()
