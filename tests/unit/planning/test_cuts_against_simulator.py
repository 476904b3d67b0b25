"""The balanced partition of ResNet-50 on 16 GPUs of two hosts, against the simulated speed of every other cut."""

from dataclasses import replace
from itertools import combinations, product

import numpy as np
import pytest

from bench.gpu_profiles import BATCH, on_two_hosts, resnet50
from pipeline.analysis.simulate import predict, settings_of
from pipeline.analysis.stage_costs import emulated_costs
from pipeline.models.partition import stage_ranges
from pipeline.models.profile_file import BlockCost, save_profile
from pipeline.placement import load_placement
from tests.conftest import ROOT, search, thorough

LAYOUT = load_placement("pipe_4_4", directory=ROOT)
MERGED = (2, 1, 1, 1, 3, 1, 5, 1, 1, 2)  # of the 18 blocks, so that there are 84 cuts
JOBS = {
    "overlapped": "--preduce --overlap-sync",
    "deep": "--preduce --overlap-sync --extra-in-flight 2",
    "preduce": "--preduce --no-overlap-sync",
    "allreduce": "",
    "1f1b": "--pipeline 1f1b",
    "2bw": "--pipeline 2bw",
    "adpsgd": "--adpsgd",
    "local_sgd": "--local-sgd",
    "hetpipe": "--pipeline hetpipe",
    "dist_sync": "--sync dist_sync",
    "d_psgd": "--sync d_psgd",
}
# Where all-reduces nearly saturate the link, simulated speeds are erratic, and the cost model does not follow them: the
# cut 3,3,1,3 is even slower at 11 Gbit/s than at 10. guides/planning.md has this limit.
KNOWN_LIMITS = {("allreduce", 10): 0.9}


def merged(blocks):
    return BlockCost(
        blocks[0].name,
        sum(block.forward_s for block in blocks),
        sum(block.backward_s for block in blocks),
        blocks[-1].output_bytes,
        sum(block.parameter_bytes for block in blocks),
    )


def coarse_profile(gbit):
    profile = on_two_hosts(resnet50(), gbit=gbit)
    return replace(profile, costs=tuple(merged(profile.costs[start:stop]) for start, stop in stage_ranges(MERGED)))


def settings_for(path, flags):
    return settings_of(
        ROOT / "train_resnet.py", f"--emulate {path} --batch-size {BATCH} --max-steps 40 {flags}".split()
    )


def simulated_speeds(path, profile, flags):
    """Return the speed of the balanced cut, and of each that might be 5 % faster by its slowest stage's work alone."""
    settings = settings_for(path, flags)
    balanced = tuple(emulated_costs(settings, LAYOUT).counts)

    def speed(counts):
        return predict(replace(settings, partition=",".join(map(str, counts))), LAYOUT, profile=None).samples_per_s

    speeds = {balanced: speed(balanced)}
    seconds = [cost.forward_s + cost.backward_s for cost in profile.costs]
    for starts in combinations(range(1, len(seconds)), 3):
        counts = tuple(np.diff((0, *starts, len(seconds))).tolist())
        slowest_s = max(sum(seconds[start:stop]) for start, stop in stage_ranges(counts))
        if counts != balanced and 0.95 * LAYOUT.num_pipelines * BATCH / slowest_s > speeds[balanced]:
            speeds[counts] = speed(counts)
    return speeds[balanced], speeds


@thorough
@search(except_cases=["overlapped-*", "allreduce-*", "1f1b-10", "hetpipe-10"])
@pytest.mark.parametrize(("job", "gbit"), [*product(JOBS, [10, 100]), ("allreduce", 7)])
def test_no_cut_is_more_than_5_percent_faster_than_the_balanced_one(tmp_path, job, gbit):
    profile = coarse_profile(gbit)
    save_profile(tmp_path / "gpu.json", profile)
    balanced_speed, speeds = simulated_speeds(tmp_path / "gpu.json", profile, JOBS[job])
    least_share = KNOWN_LIMITS.get((job, gbit), 0.95)
    assert balanced_speed >= least_share * max(speeds.values()), max(speeds, key=speeds.get)


@thorough
def test_extra_batches_in_flight_hide_the_transfers_and_rounds_are_reported(tmp_path):
    profile = on_two_hosts(resnet50(), gbit=10)
    save_profile(tmp_path / "gpu.json", profile)

    def busiest_and_rarest(flags):
        settings = replace(settings_for(tmp_path / "gpu.json", f"{flags} --partition 2,4,5,5"), max_steps=100)
        workers = predict(settings, LAYOUT, profile=None).workers
        return max(worker.busy for worker in workers), max(worker.updates_per_round for worker in workers)

    assert busiest_and_rarest(JOBS["overlapped"])[0] < 0.85
    busy, updates_per_round = busiest_and_rarest(JOBS["deep"])
    assert busy > 0.92
    assert 1.5 < updates_per_round < 4, "70 MB take longer than an update on this link"
