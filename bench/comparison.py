"""Which setting reaches a model soonest, on 16 simulated GPUs.

    python bench/comparison.py          the recommended flags for each situation, and then the whole matrix
    python bench/comparison.py readme   only the recommended flags
    python bench/comparison.py cards    the presets' jobs on several cards and links, with and without the host's work

Every figure of the first two is the result of a `heturun simulate` command, which is printed to stderr. Its flags are
those of a row in docs/benchmarks.md, and its cluster file and profile are in bench/situations/. Speeds are shares
of 16 GPUs that never communicate. Progress is speed times the estimated sample efficiency.
"""

import argparse
import io
import json
import multiprocessing
import os
import re
import shlex
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path
from string import ascii_uppercase
from typing import NamedTuple
from unittest import mock

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench import gpu_profiles  # noqa: E402
from bench.gpu_profiles import GOODPUT, GPUS, NVLINK_BYTES_PER_S, limit_of, on_two_hosts  # noqa: E402
from heturun.commands import simulate as simulate_command  # noqa: E402
from pipeline.analysis import simulate  # noqa: E402
from pipeline.core.launch_costs import LaunchCosts  # noqa: E402
from pipeline.models.profile_file import Profile, read_profile_file, save_profile  # noqa: E402
from pipeline.planning import cost_tables  # noqa: E402

FILES = Path("bench/situations")  # commands run in ROOT
SLOWER_HOST = 3
RESNET = "train_resnet.py --preset resnet50-imagenet"
BERT = "train_bert.py --preset bert-wikipedia"
LARGE = f"train_bert.py --preset {FILES}/large.yml"
DATA_PARALLEL = "--placement 1x16 --pipeline dp"
WITHOUT_FIRST = f"{FILES}/layouts.py:without_first"
WITHOUT_FIRST_PIPELINE = f"{FILES}/layouts.py:without_first_pipeline"
PARTIAL_REDUCE = "--pipeline pipedream --preduce"
REPLICA_SETTINGS = ("", "--compressor bf16", "--compressor int8", "--sync powersgd", "--local-sgd", "--preduce")
REPLANNED_SETTINGS = ("--replan", "--compressor int8 --replan")
PIPELINE_SETTINGS = (
    "--pipeline zb-h1",
    "--pipeline zb-h1 --replan",
    "--pipeline pipedream",
    "--pipeline pipedream --replan",
    PARTIAL_REDUCE,
    "--pipeline pipedream --adpsgd",
    "--pipeline pipedream --local-sgd",
    "--pipeline hetpipe",
    "--pipeline hetpipe --staleness 0",
    "--pipeline hetpipe --staleness inf",
)
# The large model has each stage's replicas on one host. HetPipe's prediction fits only with --recompute.
FOR_LARGE_MODEL = {
    "--pipeline hetpipe": "--server-balance local --recompute",
    "--pipeline hetpipe --staleness 0": "--server-balance local --no-predict-weights",
    "--pipeline hetpipe --staleness inf": "--server-balance local --no-predict-weights",
}
RECOMMENDED_ROW = re.compile(r"^\| ([^|]+) \| `([^`]+)` \| (\d+) % \| (\d+) %[^|]* \| (\d+ %|\?) \|$", re.MULTILINE)


@dataclass(frozen=True)
class Situation:
    """A script with its preset, on the GPUs of a cluster file.

    Attributes:
        hetero: the slowdowns that come and go, as the value of --hetero. Lasting ones are in the cluster file.
        without_slow: the baseline's layout without the GPUs that stay slow, if there are any.
    """

    job: str
    cluster: str
    profile: str
    hetero: str = ""
    without_slow: str = ""

    def arguments(self, flags: str) -> list[str]:
        """Return the arguments of `heturun simulate` or `heturun plan` for the job with these flags."""
        files = ["-c", str(FILES / self.cluster), "--profile", str(FILES / self.profile)]
        slowdowns = ["--hetero", self.hetero] if self.hetero else []
        return [*files, "--", "python3", *shlex.split(self.job), *shlex.split(flags), *slowdowns]

    def on_pipelines(self, flags: str) -> str:
        """Return the flags with the layout of 4 pipelines of 4 stages that suits the model."""
        if self.job == LARGE and flags in FOR_LARGE_MODEL:
            flags += f" {FOR_LARGE_MODEL[flags]}"
        return f"--placement {'across_hosts' if self.job == LARGE else '4x4'} {flags}"

    @property
    def stock(self) -> dict[str, str]:
        """The candidates for the baseline, and the flags that simulate each."""
        if self.job == LARGE:
            stock = {}
            for schedule in ("1f1b", "zb-h1", "zb-v"):
                stock[schedule] = self.on_pipelines(f"--pipeline {schedule}")
                if self.without_slow:
                    stock[f"{schedule} on the fast pipelines"] = (
                        f"--placement {self.without_slow} --pipeline {schedule}"
                    )
            return stock
        plain = {"DDP": DATA_PARALLEL}
        if self.without_slow:
            plain["DDP on the fast GPUs"] = f"--placement {self.without_slow} --pipeline dp"
        return plain | {f"{name}, bf16": f"{flags} --compressor bf16" for name, flags in plain.items()}

    @property
    def settings(self) -> dict[str, str]:
        """The matrix's rows that apply here, and all their flags."""
        settings = {}
        if self.job != LARGE:
            for flags in (*REPLICA_SETTINGS, *REPLANNED_SETTINGS):
                settings[f"--pipeline dp {flags}".strip()] = f"{DATA_PARALLEL} {flags}".strip()
        for flags in PIPELINE_SETTINGS:
            settings[flags] = self.on_pipelines(flags)
        return {name: flags for name, flags in settings.items() if self.without_slow or "--replan" not in flags}


SITUATIONS = {
    "ResNet-50, equal A100s": Situation(RESNET, "a100.yml", "resnet50-a100.json"),
    "ResNet-50, one slow GPU": Situation(
        RESNET, "older-one-slow.yml", "resnet50-older.json", without_slow=WITHOUT_FIRST
    ),
    "ResNet-50, one host at half speed": Situation(
        RESNET, "older-slow-host.yml", "resnet50-older.json", without_slow="1x8"
    ),
    "ResNet-50, stalls of 0.1 s": Situation(RESNET, "older.yml", "resnet50-older.json", hetero="0.1"),
    "BERT-base, equal GPUs": Situation(BERT, "a100.yml", "bert-a100.json"),
    "BERT-base, four hosts of 4": Situation(BERT, "a100-four-hosts.yml", "bert-a100.json"),
    "BERT-base, one slow GPU": Situation(BERT, "a100-one-slow.yml", "bert-a100.json", without_slow=WITHOUT_FIRST),
    "1.4B, equal GPUs": Situation(LARGE, "older.yml", "large-older.json"),
    "1.4B, one slow GPU": Situation(
        LARGE, "older-one-slow.yml", "large-older.json", without_slow=WITHOUT_FIRST_PIPELINE
    ),
    "1.4B, another slow pipeline every 30 s": Situation(
        LARGE, "older.yml", "large-older.json", hetero="turns:factor=3,lasts=30"
    ),
}


class Row(NamedTuple):
    """The flags to use in a situation. Their progress, the baseline's and partial reduce's are in per cent."""

    situation: str
    flags: str
    progress: int
    stock: int
    partial_reduce: str


def recommended_rows() -> list[Row]:
    rows = RECOMMENDED_ROW.findall((ROOT / "docs/benchmarks.md").read_text(encoding="utf-8"))
    return [Row(name, flags, int(ours), int(stock), partial) for name, flags, ours, stock, partial in rows]


class Result(NamedTuple):
    """A job's speed and progress in per cent of the limit; no progress if its sample efficiency is not measured."""

    speed: float
    progress: float | None
    fits: bool

    @property
    def progress_text(self) -> str:
        return "?" if self.progress is None else f"{self.progress:.0f} %"


Job = tuple[Situation, str]  # with its flags
Results = Mapping[Job, Result]


def simulated(situation: Situation, flags: str) -> Result:
    """Run `heturun simulate` in this process, whose directory must be the checkout."""
    arguments = situation.arguments(flags)
    with redirect_stdout(io.StringIO()) as printed:
        simulate_command.main(["--json", *arguments])
    values = json.loads(printed.getvalue())
    one_per_cent = limit_of(read_profile_file(FILES / situation.profile)) / 100
    progress = None if values["progress"] is None else values["progress"] / one_per_cent
    result = Result(values["samples_per_s"] / one_per_cent, progress, values["fits"])
    print(f"heturun simulate {shlex.join(arguments)}  # speed {result.speed:.1f} %", file=sys.stderr)
    return result


def jobs_of(row: Row) -> list[Job]:
    """Return the jobs whose results make a row."""
    situation = SITUATIONS[row.situation]
    all_flags = [row.flags, situation.on_pipelines(PARTIAL_REDUCE), *situation.stock.values()]
    return [(situation, flags) for flags in dict.fromkeys(all_flags)]


def best_stock(situation: Situation, results: Results) -> tuple[str, float]:
    """Return the best baseline, or the plainest of equals, and its progress. It is taken to waste no sample."""
    by_name = {name: results[situation, flags] for name, flags in situation.stock.items()}
    speeds = {name: result.speed for name, result in by_name.items() if result.fits}
    return max(speeds.items(), key=lambda entry: round(entry[1]))


def recommended_table(results: Results) -> Iterator[list[str]]:
    yield ["situation", "flags to add", "progress", "baseline", "PipeDream with `--preduce`"]
    for row in recommended_rows():
        situation = SITUATIONS[row.situation]
        ours = results[situation, row.flags]
        _, stock = best_stock(situation, results)
        mark = " †" if situation.job == LARGE else ""
        partial_reduce = results[situation, situation.on_pipelines(PARTIAL_REDUCE)]
        yield [
            row.situation,
            f"`{row.flags}`",
            ours.progress_text,
            f"{stock:.0f} %{mark}",
            partial_reduce.progress_text,
        ]


def _setting_names() -> list[str]:
    return list(max((situation.settings for situation in SITUATIONS.values()), key=len))


def _fitting(situation: Situation, results: Results) -> dict[str, Result]:
    by_name = {name: results[situation, flags] for name, flags in situation.settings.items()}
    return {name: result for name, result in by_name.items() if result.fits}


def situation_table(results: Results) -> Iterator[list[str]]:
    yield ["", "situation", "cluster file", "profile", "baseline"]
    for letter, (name, situation) in zip(ascii_uppercase, SITUATIONS.items(), strict=False):
        slowdowns = f" (`--hetero {situation.hetero}`)" if situation.hetero else ""
        stock, _ = best_stock(situation, results)
        yield [letter, name + slowdowns, f"`{situation.cluster}`", f"`{situation.profile}`", stock]


def matrix_table(results: Results) -> Iterator[list[str]]:
    yield ["flags", *ascii_uppercase[: len(SITUATIONS)]]
    columns = [_fitting(situation, results) for situation in SITUATIONS.values()]
    for name in _setting_names():
        yield [f"`{name}`", *(_cell(column.get(name)) for column in columns)]


def _cell(result: Result | None) -> str:
    if result is None:
        return "-"
    progress = result.progress_text.removesuffix(" %")
    speed = f"{result.speed:.0f}"
    return speed if progress == speed else f"{progress} ({speed})"


def draw(results: Results, path: Path) -> None:
    """Plot the speed and the progress of every setting, with a panel for each situation."""
    from matplotlib.figure import Figure

    names = _setting_names()
    figure = Figure(figsize=(13, 7.5), layout="constrained")
    panels = figure.subplots(2, ceil(len(SITUATIONS) / 2), sharex=True, sharey=True)
    for panel, (title, situation) in zip(panels.flat, SITUATIONS.items(), strict=False):
        for name, result in _fitting(situation, results).items():
            panel.barh(names.index(name), result.speed, color="lightgrey")
            panel.barh(names.index(name), result.progress or 0, color="tab:blue")
        panel.axvline(best_stock(situation, results)[1], color="tab:orange")
        panel.set_title(title.replace(", ", "\n", 1), fontsize=9)
        panel.set_yticks(range(len(names)), names, fontsize=8)
        panel.set(xlim=(0, 100), ylim=(len(names) - 0.4, -0.6))
    legend = "Grey: speed. Blue: progress, where it is known. Orange: the baseline."
    figure.supxlabel(f"% of {GPUS} GPUs that never communicate. {legend}")
    figure.savefig(path, dpi=90)


def speed_with_host_times(job: str, profile: Profile, flags: str, factor: float) -> float:
    """Return the speed of PipeDream with partial reduce, if the host's work takes `factor` times as long."""
    costs = tuple(replace(cost, launch_s=factor * cost.launch_s or None) for cost in profile.costs)
    scaled = LaunchCosts(*(factor * seconds for seconds in LaunchCosts()))
    with (
        tempfile.TemporaryDirectory() as directory,
        mock.patch.object(simulate, "MEASURED_LAUNCH_COSTS", scaled),
        mock.patch.object(cost_tables, "MEASURED_LAUNCH_COSTS", scaled),
    ):
        path = Path(directory, "profile.json")
        save_profile(path, replace(profile, costs=costs))
        return simulated(Situation(job, "a100.yml", str(path)), f"{PARTIAL_REDUCE} {flags}").speed


def card_table() -> Iterator[list[str]]:
    gbit = GOODPUT * 100
    older = on_two_hosts(gpu_profiles.measured_resnet50(), gbit=gbit)
    pcie = on_two_hosts(gpu_profiles.resnet50_on_a100(), gbit=gbit)
    nvlink = on_two_hosts(gpu_profiles.resnet50_on_a100(), gbit=gbit, gpu_bytes_per_s=NVLINK_BYTES_PER_S)
    twice = gpu_profiles.at_speed(gpu_profiles.resnet50_on_a100(), 2 * gpu_profiles.A100_RESNET50)
    newer = on_two_hosts(twice, gbit=gbit, gpu_bytes_per_s=NVLINK_BYTES_PER_S)
    larger = "--batch-size 256 --accumulate 5"  # the least under which no gradient is over one update old
    jobs = [
        ("ResNet-50, 289/s, 12 GB/s", RESNET, older, "--hetero 0.1 --in-flight 13 --accumulate 12 --max-steps 50"),
        ("ResNet-50, A100, 12 GB/s", RESNET, pcie, ""),
        ("ResNet-50, A100, 12 GB/s", RESNET, pcie, larger),
        ("ResNet-50, A100, NVLink", RESNET, nvlink, ""),
        ("ResNet-50, A100, NVLink", RESNET, nvlink, larger),
        ("ResNet-50, A100, NVLink", RESNET, nvlink, "--cuda-graphs on"),
        ("ResNet-50, twice an A100, NVLink", RESNET, newer, ""),
        ("ResNet-50, twice an A100, NVLink", RESNET, newer, "--cuda-graphs on"),
        ("BERT-base, A100, 12 GB/s", BERT, on_two_hosts(gpu_profiles.bert_on_a100(), gbit=gbit), ""),
    ]
    yield ["model, card, link", "flags", "speed", "launches free", f"launches {SLOWER_HOST} times slower", "samples/s"]
    for label, job, profile, flags in jobs:
        speeds = [speed_with_host_times(job, profile, flags, factor) for factor in (1, 0, SLOWER_HOST)]
        yield [label, flags, *(f"{speed:.0f} %" for speed in speeds), f"{speeds[0] / 100 * limit_of(profile):,.0f}"]


def print_table(table: Iterable[Sequence[str]], *, text_columns: int = 1) -> None:
    heading, *rows = table
    alignments = ["---"] * text_columns + ["---:"] * (len(heading) - text_columns)
    print(f"\n| {' | '.join(heading)} |\n|{'|'.join(alignments)}|")
    for row in rows:
        print(f"| {' | '.join(row)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", nargs="?", choices=["variants", "readme", "cards"], default="variants")
    parser.add_argument("--chart", type=Path, metavar="PNG", help="also plot the matrix")
    parser.add_argument("--processes", type=int, default=2, metavar="N", help="parallel simulations (default: 2)")
    options = parser.parse_args()
    chart = options.chart and options.chart.resolve()
    os.chdir(ROOT)
    if options.table == "cards":
        print_table(card_table(), text_columns=2)
        return

    jobs = [job for row in recommended_rows() for job in jobs_of(row)]
    if options.table == "variants":
        for situation in SITUATIONS.values():
            jobs += [(situation, flags) for flags in (*situation.settings.values(), *situation.stock.values())]
    jobs = list(dict.fromkeys(jobs))
    with multiprocessing.Pool(options.processes) as pool:
        results = dict(zip(jobs, pool.starmap(simulated, jobs, chunksize=1), strict=True))

    print(f"Simulated speed times estimated sample efficiency, in % of {GPUS} GPUs that never communicate.")
    print("The baseline leaves out FSDP and DDP's PowerSGD hook. Both sides leave out data loading.")
    print("†: heturun's flushed pipelines under all-reduce. ?: the sample efficiency is not measured.")
    print_table(recommended_table(results), text_columns=2)
    if options.table == "readme":
        return
    print_table(situation_table(results), text_columns=5)
    print("\nProgress, with the speed in brackets if it differs. A dash: it does not fit, or no GPU stays slow.")
    print_table(matrix_table(results))
    if chart is not None:
        draw(results, chart)


if __name__ == "__main__":
    main()
