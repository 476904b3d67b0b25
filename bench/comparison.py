"""`make compare`: which setting reaches a model soonest, on 16 simulated GPUs of two hosts.

    python bench/comparison.py          the best setting for each situation, and then the whole matrix
    python bench/comparison.py cards    the presets' jobs on several cards and links, with and without the host's work

The speeds are those of `heturun simulate`, for the profiles of bench/gpu_profiles.py, as shares of 16 GPUs that never
communicate. Progress is speed times the estimated sample efficiency. A situation has one global batch.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple
from unittest import mock

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench import gpu_profiles  # noqa: E402
from bench.gpu_profiles import GOODPUT, GPUS, HOSTS, limit_of, on_two_hosts  # noqa: E402
from pipeline.analysis import simulate  # noqa: E402
from pipeline.core.launch_costs import LaunchCosts  # noqa: E402
from pipeline.core.sections import format_partitions  # noqa: E402
from pipeline.core.shares import proportional_shares  # noqa: E402
from pipeline.models.profile_file import Profile, ProfiledData, save_profile  # noqa: E402
from pipeline.placement import AvailableDevice, Placement, rgpu  # noqa: E402
from pipeline.planning import cost_tables  # noqa: E402
from pipeline.planning.device_types import resized  # noqa: E402
from pipeline.planning.sample_efficiency import Efficiency  # noqa: E402
from pipeline.replan.planner import Offer, replan  # noqa: E402
from pipeline.replan.workload import Layout, Workload  # noqa: E402
from pipeline.settings import Settings  # noqa: E402
from pipeline.simulation.perf.prediction import Prediction  # noqa: E402
from pipeline.train.choices.layout_costs import layout_costs, strategy_of  # noqa: E402
from pipeline.train.profiling.memory_model import named_optimizer_state, num_moments  # noqa: E402
from pipeline.train.profiling.sync_memory import sync_footprint  # noqa: E402

STAGE_BATCHES = 96  # simulated per pipeline, for each of its stages
PROCESSES = 2
SLOWDOWN = 3
A100_BYTES = 40 << 30
SMALL_CARD_BYTES = 16 << 30
NVLINK_BYTES_PER_S = 200e9
DEVICES = [rgpu(host, index) for host in HOSTS for index in range(GPUS // len(HOSTS))]
REPLICAS = Placement("1x16", (tuple(DEVICES),))
PIPELINES = Placement("4x4", tuple(tuple(DEVICES[stage::4]) for stage in range(4)))  # each on one host
ACROSS_HOSTS = Placement("4x4", tuple(tuple(DEVICES[4 * stage : 4 * stage + 4]) for stage in range(4)))
ONE_SLOW = (0,)
FOUR_SLOW = (0, 5, 10, 15)  # another stage of each pipeline
FLUSHED = "--pipeline zb-h1"
SYNCHRONISERS = {
    "all-reduce": "",
    "all-reduce, `--replan`": "--replan",
    "int8": "--sync ef_sgd --compressor int8",
    "PowerSGD": "--sync powersgd",
    "local SGD": "--local-sgd",
    "local SGD, `--replan`": "--local-sgd --replan",
    "local SGD, 16 steps": "--local-sgd --local-steps 16",
    "local SGD, 16 steps, `--replan`": "--local-sgd --local-steps 16 --replan",
    "AD-PSGD": "--adpsgd",
    "partial reduce": "--preduce",
    "partial reduce, `--replan`": "--preduce --replan",
}
SETTINGS = {
    **{f"data parallel, {name}": f"--pipeline dp {flags}" for name, flags in SYNCHRONISERS.items()},
    "flushed pipelines, all-reduce": FLUSHED,
    "flushed pipelines, all-reduce, `--replan`": f"{FLUSHED} --replan",
    "flushed pipelines, partial reduce": f"{FLUSHED} --preduce",
    **{f"PipeDream, {name}": f"--pipeline pipedream {flags}" for name, flags in SYNCHRONISERS.items()},
    "HetPipe": "--pipeline hetpipe",
}
PLAIN_ALL_REDUCE = ("data parallel, all-reduce", "flushed pipelines, all-reduce", "PipeDream, all-reduce")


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
    card_bytes: int = A100_BYTES

    def under(self, flags: str) -> Job:
        """Return the job with one of the `SETTINGS`."""
        placement = REPLICAS if "--pipeline dp" in flags else self.placement
        script_flags = flags.replace("--replan", "")
        return replace(self, flags=f"{script_flags} {self.flags}", placement=placement, replans="--replan" in flags)

    @property
    def settings(self) -> Settings:
        is_resnet = self.profile.conditions.model == "resnet50"
        script, preset = ("train_resnet.py", "resnet50-imagenet") if is_resnet else ("train_bert.py", "bert-wikipedia")
        settings = simulate.settings_of(ROOT / script, f"--preset {preset} {self.flags}".split())
        settings = simulate.on_pipelines(settings, self.placement.num_pipelines)
        if self.profile.conditions.model == "transformer":  # a user's own, of which only the profile is needed
            settings = replace(settings, model="large.py:transformer")
        batches = settings.accumulate
        if FLUSHED in self.flags:  # the batches of an update become the micro-batches of one flush
            settings = replace(settings, batch_size=batches * settings.batch_size, microbatches=batches, accumulate=1)
        return replace(settings, max_steps=STAGE_BATCHES * self.placement.num_stages // batches)


class Result(NamedTuple):
    """A job's speed as a share of the limit, and its sample efficiency."""

    speed: float
    efficiency: Efficiency

    @property
    def progress(self) -> float:
        return self.speed * self.efficiency.value


Results = Mapping[str, Result]  # of the settings that fit into memory


def situations() -> dict[str, Job]:
    fast = GOODPUT * 100
    slow = GOODPUT * 10
    resnet = on_two_hosts(gpu_profiles.resnet50_on_a100(), gbit=fast, gpu_bytes_per_s=NVLINK_BYTES_PER_S)
    older = Job(on_two_hosts(gpu_profiles.measured_resnet50(), gbit=fast), card_bytes=SMALL_CARD_BYTES)
    bert = on_two_hosts(gpu_profiles.bert_on_a100(), gbit=slow)
    large_profile = on_two_hosts(gpu_profiles.large_transformer(), gbit=slow)
    large_profile = replace(large_profile, data=ProfiledData(("int64",), tied=()))
    large = Job(large_profile, "--batch-size 1 --global-batch 128", ACROSS_HOSTS, card_bytes=SMALL_CARD_BYTES)
    return {
        "ResNet-50, equal A100s, NVLink and 100 Gbit/s": Job(resnet),
        "ResNet-50, older cards, one 3 times slower": replace(older, slow=ONE_SLOW),
        "ResNet-50, older cards, four 3 times slower": replace(older, slow=FOUR_SLOW),
        "ResNet-50, older cards, short stalls": replace(older, flags="--hetero 0.1"),
        "BERT-base, equal A100s, 10 Gbit/s": Job(bert),
        "BERT-base, A100s, 10 Gbit/s, one 3 times slower": Job(bert, slow=ONE_SLOW),
        "1.4B parameters, equal 16 GB cards, 10 Gbit/s": large,
        "1.4B parameters, 16 GB cards, 10 Gbit/s, one 3 times slower": replace(large, slow=ONE_SLOW),
    }


def at_batch(profile: Profile, batch: int) -> Profile:
    costs = resized(profile.costs, batch / profile.conditions.batch)
    return replace(profile, conditions=replace(profile.conditions, batch=batch), costs=costs)


def at_microbatch(profile: Profile, settings: Settings) -> Profile:
    return at_batch(profile, settings.batch_size // settings.num_microbatches)


def replanned(job: Job, settings: Settings, counts: tuple[int, ...]) -> tuple[Settings, Placement]:
    """Return the options and the layout of the job's relaunch."""
    pipelines = job.placement.num_pipelines
    footprint = sync_footprint(settings, pipelines, moments=num_moments(settings), on_gpu=True)
    strategy = replace(strategy_of(settings), footprint=footprint)
    running = Layout((counts,) * pipelines, (settings.num_microbatches,) * pipelines, settings.pipeline)
    is_flushed = strategy.definition.splits_batches
    workload = Workload(
        profile=job.profile,
        speed=0.0,
        layout=running,
        memory_bytes=(job.card_bytes,) * GPUS,
        strategy=strategy,
        samples=settings.global_batch_size(pipelines) if strategy.shared else settings.batch_size,
        first_pipelines=pipelines,
        least_samples=settings.batch_size // settings.num_microbatches if is_flushed else 1,
        moments=named_optimizer_state(settings),
        accumulate=settings.accumulate,
    )
    slow_devices = [DEVICES[index] for index in job.slow]
    offers = [
        Offer(worker.device, slowdown=SLOWDOWN if worker.device in slow_devices else 1, rank=worker.rank)
        for worker in job.placement.workers()
    ]
    best = replan(workload, offers, running)
    assert best is not None
    shares = best.layout.microbatches
    settings = replace(settings, partition=format_partitions(best.layout.partitions), global_batch=None)
    if strategy.shared:
        sizes = proportional_shares(workload.samples, best.layout.shares)
        settings = replace(settings, batch_size=max(sizes), batch_sizes=sizes)
    if is_flushed:
        settings = replace(settings, microbatches=shares)
    return settings, best.placement


def simulated(job: Job) -> tuple[Prediction, Efficiency]:
    settings = job.settings
    placement = job.placement
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "gpu.json")
        if job.slow:
            counts = layout_costs(settings, placement, at_microbatch(job.profile, settings), ()).balanced()
            settings = replace(settings, partition=format_partitions([counts]))
            if job.replans:
                settings, placement = replanned(job, settings, counts)
            save_profile(path, at_microbatch(job.profile, settings))
            offers = [AvailableDevice(DEVICES[index], "slow", speed=1 / SLOWDOWN) for index in job.slow]
            prediction = simulate.predict(settings, placement, servers=HOSTS, profile=path, offers=offers)
        else:
            save_profile(path, job.profile)
            prediction = simulate.predict(replace(settings, emulate=str(path)), placement, servers=HOSTS, profile=None)
    return prediction, simulate.efficiency_of(settings, placement, prediction)


def predicted(job: Job) -> Prediction:
    return simulated(job)[0]


def share_text(job: Job, prediction: Prediction) -> str:
    return f"{100 * prediction.samples_per_s / limit_of(job.profile):.0f} %"


def result_of(job: Job) -> Result | None:
    """Return a job's result; None if it needs more memory than a card has, or has no reason to replan."""
    if job.replans and (not job.slow or result_of(replace(job, replans=False, slow=())) is None):
        return None
    prediction, efficiency = simulated(job)
    if max(worker.memory_bytes for worker in prediction.workers) > job.card_bytes:
        return None
    return Result(prediction.samples_per_s / limit_of(job.profile), efficiency)


def matrix() -> dict[str, Results]:
    """Simulate every setting in every situation."""
    by_situation = {}
    with multiprocessing.Pool(PROCESSES) as pool:
        for situation, job in situations().items():
            print(f"simulating {situation}", file=sys.stderr)
            results = pool.map(result_of, map(job.under, SETTINGS.values()), chunksize=1)
            by_situation[situation] = {name: result for name, result in zip(SETTINGS, results, strict=True) if result}
    return by_situation


def best_setting(results: Results) -> str:
    """Return the setting that comes first by the rule of `heturun plan`; of equals to a point, the first listed."""

    def rank(name: str) -> tuple[bool, float]:
        speed, efficiency = results[name]
        return efficiency.is_measured, round(speed * efficiency.worth, 2)

    return max(results, key=rank)


def choice_rows(by_situation: Mapping[str, Results]) -> Iterator[list[str]]:
    yield ["situation", "best setting", "its progress", "all-reduce's"]
    for situation, results in by_situation.items():
        best = best_setting(results)
        plain = {name: results[name] for name in PLAIN_ALL_REDUCE if name in results}
        all_reduce = plain[best_setting(plain)].progress
        yield [situation, best, f"{100 * results[best].progress:.0f} %", f"{100 * all_reduce:.0f} %"]


def matrix_rows(by_situation: Mapping[str, Results]) -> Iterator[list[str]]:
    yield ["progress (speed), %", *by_situation]
    for name in SETTINGS:
        yield [name, *(_cell(results, name) for results in by_situation.values())]


def _cell(results: Results, name: str) -> str:
    if name not in results:
        return "-"
    result = results[name]
    progress = f"{100 * result.progress:.0f}" if result.efficiency.is_measured else "?"
    if name == best_setting(results):
        progress = f"**{progress}**"
    return f"{progress} ({100 * result.speed:.0f})"


def draw(by_situation: Mapping[str, Results], path: Path) -> None:
    """Plot the speed and the progress of every setting, with a panel for each situation."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(13, 12), layout="constrained")
    panels = figure.subplots(2, len(by_situation) // 2, sharex=True, sharey=True)
    for panel, (situation, results) in zip(panels.flat, by_situation.items(), strict=True):
        for row, name in enumerate(SETTINGS):
            if name not in results:
                continue
            result = results[name]
            panel.barh(row, 100 * result.speed, color="lightgrey")
            if result.efficiency.is_measured:
                colour = "tab:orange" if name == best_setting(results) else "tab:blue"
                panel.barh(row, 100 * result.progress, color=colour)
        panel.set_title(situation.replace(", ", "\n", 1), fontsize=9)
        panel.set_yticks(range(len(SETTINGS)), [name.replace("`", "") for name in SETTINGS], fontsize=8)
        panel.set(xlim=(0, 100), ylim=(len(SETTINGS) - 0.4, -0.6))
    figure.supxlabel(f"% of {GPUS} GPUs that never communicate. Grey: speed. Blue: progress. Orange: the best setting.")
    figure.savefig(path, dpi=90)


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


def print_table(heading: Sequence[str], rows: Iterable[Sequence[str]], *, text_columns: int = 1) -> None:
    alignments = ["---"] * text_columns + ["---:"] * (len(heading) - text_columns)
    print(f"| {' | '.join(heading)} |\n|{'|'.join(alignments)}|")
    for row in rows:
        print(f"| {' | '.join(row)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", nargs="?", choices=["variants", "cards"], default="variants")
    parser.add_argument("--chart", type=Path, metavar="PNG", help="also plot the matrix")
    options = parser.parse_args()
    if options.table == "cards":
        print(f"Simulated speed, as a share of {GPUS} GPUs that never communicate:\n")
        rows = card_rows()
        print_table(next(rows), rows)
        return

    by_situation = matrix()
    print(f"Simulated speed times estimated sample efficiency, as a share of {GPUS} GPUs that never communicate:\n")
    rows = choice_rows(by_situation)
    print_table(next(rows), rows, text_columns=2)
    print(
        "\nA dash: it does not fit into memory, or has no slow GPU to replan for. ?: its efficiency is not measured.\n"
    )
    rows = matrix_rows(by_situation)
    print_table(next(rows), rows)
    if options.chart is not None:
        draw(by_situation, options.chart)


if __name__ == "__main__":
    main()
