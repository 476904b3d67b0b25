"""`make compare`: the presets on 16 simulated GPUs of two hosts, as shares of 16 GPUs that never communicate.

    python bench/comparison.py          pipelines against data parallelism, with and without stragglers
    python bench/comparison.py cards    the README's jobs on several cards and links, with and without the host's work

The speeds are those of `heturun simulate`, for the profiles of bench/gpu_profiles.py. In the first table, all variants
of a row have the same global batch.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench import gpu_profiles  # noqa: E402
from bench.gpu_profiles import GOODPUT, GPUS, HOSTS, limit_of, on_two_hosts  # noqa: E402
from pipeline.analysis import simulate  # noqa: E402
from pipeline.core.launch_costs import LaunchCosts  # noqa: E402
from pipeline.core.sections import format_partitions  # noqa: E402
from pipeline.core.shares import proportional_shares  # noqa: E402
from pipeline.models.profile_file import Profile, save_profile  # noqa: E402
from pipeline.placement import AvailableDevice, Placement, rgpu  # noqa: E402
from pipeline.planning import cost_tables  # noqa: E402
from pipeline.planning.device_types import resized  # noqa: E402
from pipeline.replan.planner import Offer, replan  # noqa: E402
from pipeline.replan.workload import Layout, Workload  # noqa: E402
from pipeline.settings import Settings  # noqa: E402
from pipeline.simulation.perf.prediction import Prediction  # noqa: E402
from pipeline.sync.registry import REPLANNING  # noqa: E402
from pipeline.train.choices.layout_costs import layout_costs, strategy_of  # noqa: E402

STAGE_BATCHES = 96  # simulated per pipeline, for each of its stages
PROCESSES = 2
SLOWDOWN = 3
CARD_BYTES = 16 << 30
NVLINK_BYTES_PER_S = 200e9
DEVICES = [rgpu(host, index) for host in HOSTS for index in range(GPUS // len(HOSTS))]
REPLICAS = Placement("1x16", (tuple(DEVICES),))
PIPELINES = Placement("4x4", tuple(tuple(DEVICES[stage::4]) for stage in range(4)))  # each on one host
ACROSS_HOSTS = Placement("4x4", tuple(tuple(DEVICES[4 * stage : 4 * stage + 4]) for stage in range(4)))
ONE_SLOW = (0,)
FOUR_SLOW = (0, 5, 10, 15)  # another stage of each pipeline
VARIANTS = {
    "data parallelism: all-reduce": "--pipeline dp",
    "data parallelism: partial reduce": "--pipeline dp --preduce",
    "pipelines: all-reduce": "--pipeline pipedream",
    "pipelines: HetPipe": "--pipeline hetpipe",
    "pipelines: AD-PSGD": "--pipeline pipedream --adpsgd",
    "pipelines: partial reduce": "--pipeline pipedream --preduce",
}


@dataclass(frozen=True)
class Job:
    """A preset with further flags, on some GPUs.

    Attributes:
        slow: the indices in `DEVICES` of those that become slower once the model has been cut.
        replans: the job then takes the layout that the planner of --replan proposes.
    """

    profile: Profile
    flags: str = ""
    placement: Placement = PIPELINES
    slow: tuple[int, ...] = ()
    replans: bool = False

    def under(self, flags: str) -> Job:
        placement = REPLICAS if "--pipeline dp" in flags else self.placement
        return replace(self, flags=f"{flags} {self.flags}", placement=placement)

    @property
    def settings(self) -> Settings:
        is_resnet = self.profile.conditions.model == "resnet50"
        script, preset = ("train_resnet.py", "resnet50-imagenet") if is_resnet else ("train_bert.py", "bert-wikipedia")
        settings = simulate.settings_of(ROOT / script, f"--preset {preset} {self.flags}".split())
        settings = simulate.on_pipelines(settings, self.placement.num_pipelines)
        return replace(settings, max_steps=STAGE_BATCHES * self.placement.num_stages // settings.accumulate)


def at_batch(profile: Profile, batch: int) -> Profile:
    costs = resized(profile.costs, batch / profile.conditions.batch)
    return replace(profile, conditions=replace(profile.conditions, batch=batch), costs=costs)


def replanned(job: Job, settings: Settings, counts: tuple[int, ...]) -> tuple[Settings, Placement]:
    """Return the options and the layout of the job's relaunch."""
    pipelines = job.placement.num_pipelines
    strategy = strategy_of(settings)
    running = Layout((counts,) * pipelines, (1,) * pipelines, settings.pipeline)
    workload = Workload(
        profile=job.profile,
        speed=0.0,
        layout=running,
        memory_bytes=(CARD_BYTES,) * GPUS,
        strategy=strategy,
        samples=settings.global_batch_size(pipelines) if strategy.shared else settings.batch_size,
        first_pipelines=pipelines,
        accumulate=settings.accumulate,
    )
    offers = [
        Offer(device, slowdown=SLOWDOWN if rank in job.slow else 1, rank=rank) for rank, device in enumerate(DEVICES)
    ]
    best = replan(workload, offers, running)
    assert best is not None
    settings = replace(settings, partition=format_partitions(best.layout.partitions))
    if strategy.shared:
        sizes = proportional_shares(workload.samples, best.layout.microbatches)
        settings = replace(settings, batch_size=max(sizes), batch_sizes=sizes)
    print(f"{job.flags.strip()}: {best.placement.name}, --partition {settings.partition}", file=sys.stderr)
    return settings, best.placement


def predicted(job: Job) -> Prediction:
    settings = job.settings
    placement = job.placement
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "gpu.json")
        if not job.slow:
            save_profile(path, job.profile)
            return simulate.predict(replace(settings, emulate=str(path)), placement, servers=HOSTS, profile=None)
        counts = layout_costs(settings, placement, at_batch(job.profile, settings.batch_size), ()).balanced()
        settings = replace(settings, partition=format_partitions([counts]))
        if job.replans:
            settings, placement = replanned(job, settings, counts)
        save_profile(path, at_batch(job.profile, settings.batch_size))
        offers = [AvailableDevice(DEVICES[index], "slow", speed=1 / SLOWDOWN) for index in job.slow]
        return simulate.predict(settings, placement, servers=HOSTS, profile=path, offers=offers)


def share_text(job: Job, prediction: Prediction) -> str:
    return f"{100 * prediction.samples_per_s / limit_of(job.profile):.0f} %"


def cell(job: Job) -> str:
    """Return a job's share of the limit; in brackets if it needs more memory than a card has."""
    if job.replans and job.settings.synchroniser not in REPLANNING:
        return "-"
    prediction = predicted(job)
    fits = max(worker.memory_bytes for worker in prediction.workers) <= CARD_BYTES
    return share_text(job, prediction) if fits else f"({share_text(job, prediction)})"


def variant_rows() -> Iterator[list[str]]:
    resnet = on_two_hosts(gpu_profiles.measured_resnet50(), gbit=GOODPUT * 100)
    large = on_two_hosts(gpu_profiles.large_transformer(), gbit=GOODPUT * 10)
    scenarios = {
        "equal GPUs": Job(resnet),
        "one GPU 3 times slower": Job(resnet, slow=ONE_SLOW),
        "four such, one in each pipeline": Job(resnet, slow=FOUR_SLOW),
        "the same with `--replan`": Job(resnet, slow=FOUR_SLOW, replans=True),
        "random stalls of 0.1 s": Job(resnet, "--hetero 0.1"),
        "1.4B parameters, 16 GB cards, 10 Gbit/s": Job(large, "--batch-size 1 --global-batch 128", ACROSS_HOSTS),
    }
    yield ["", *VARIANTS]
    jobs = [job.under(flags) for job in scenarios.values() for flags in VARIANTS.values()]
    with multiprocessing.Pool(PROCESSES) as pool:
        cells = pool.imap(cell, jobs)
        for label in scenarios:
            yield [label, *islice(cells, len(VARIANTS))]


def with_host_times(job: Job, factor: float) -> Prediction:
    costs = tuple(replace(cost, launch_s=factor * cost.launch_s or None) for cost in job.profile.costs)
    scaled = LaunchCosts(*(factor * seconds for seconds in LaunchCosts()))
    with (
        mock.patch.object(simulate, "MEASURED_LAUNCH_COSTS", scaled),
        mock.patch.object(cost_tables, "MEASURED_LAUNCH_COSTS", scaled),
    ):
        return predicted(replace(job, profile=replace(job.profile, costs=costs)))


def card_rows() -> Iterator[list[str]]:
    gbit = GOODPUT * 100
    older = on_two_hosts(gpu_profiles.measured_resnet50(), gbit=gbit)
    pcie = on_two_hosts(gpu_profiles.resnet50_on_a100(), gbit=gbit)
    nvlink = on_two_hosts(gpu_profiles.resnet50_on_a100(), gbit=gbit, gpu_bytes_per_s=NVLINK_BYTES_PER_S)
    larger = "--batch-size 256 --accumulate 5"  # the least under which no gradient is over one update old
    jobs = [
        ("ResNet-50, 289/s, 12 GB/s", Job(older, "--hetero 0.1 --in-flight 13 --accumulate 12")),
        ("ResNet-50, A100, 12 GB/s", Job(pcie)),
        ("ResNet-50, A100, 12 GB/s", Job(pcie, larger)),
        ("ResNet-50, A100, NVLink", Job(nvlink)),
        ("ResNet-50, A100, NVLink", Job(nvlink, larger)),
        ("BERT-base, A100, 12 GB/s", Job(on_two_hosts(gpu_profiles.bert_on_a100(), gbit=gbit))),
    ]
    yield ["model, card, link", "further flags", "with the host", "without", f"{SLOWDOWN} times slower", "samples/s"]
    for label, plain in jobs:
        job = plain.under("--pipeline pipedream --preduce")
        prediction = predicted(job)
        predictions = prediction, with_host_times(job, 0), with_host_times(job, SLOWDOWN)
        shares = [share_text(job, each) for each in predictions]
        yield [label, plain.flags, *shares, f"{prediction.samples_per_s:,.0f}"]


def main() -> None:
    tables = {"variants": variant_rows, "cards": card_rows}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", nargs="?", choices=tables, default="variants")
    rows = tables[parser.parse_args().table]()
    heading = next(rows)
    print(f"Simulated speed, as a share of {GPUS} GPUs that never communicate; in brackets if memory is too small:\n")
    print(f"| {' | '.join(heading)} |\n|---{'|---:' * (len(heading) - 1)}|")
    for row in rows:
        print(f"| {' | '.join(row)} |", flush=True)


if __name__ == "__main__":
    main()
