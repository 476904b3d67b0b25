"""`make compare`: ResNet-50 on 16 emulated GPUs, as pipelines and as data parallelism, with and without stragglers.

    python bench/comparison.py --out out/compare

It calls `heturun compare`, and prints each variant's share of the speed of 16 GPUs that never communicate. Repeating
the command resumes it. The GPUs are those of bench/gpu_profiles.py, stretched so that two cores keep up. Activations
travel at their real speed. All workers share this host, so that the traffic between replicas costs almost nothing.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.forked_jobs import fork_server, forking_environment, wait_for_server  # noqa: E402
from bench.gpu_profiles import BATCH, GPUS, limit_of, on_two_hosts, resnet50  # noqa: E402
from heturun.compare.storage import read_comparison  # noqa: E402
from pipeline.models.profile_file import save_profile  # noqa: E402

HETURUN = (sys.executable, "-m", "heturun")
STRETCH = 6
SHRINK = 1024
WARM_UP = 5
STEPS = 20
STALL_S = 0.1


class Layout(NamedTuple):
    """The options of some variants on one layout, by label.

    Attributes:
        time_scale: shortens the batches and the stalls alike, which leaves the samples per second as they are.
    """

    name: str
    flags: str
    variants: Mapping[str, str]
    time_scale: float = 1.0

    @property
    def scenarios(self) -> dict[str, str]:
        """Label -> the value of --hetero."""
        return {
            "equal GPUs": "0",
            "one GPU 3 times slower": "slow:pipeline=3,stage=0,factor=3",
            f"random stalls of {STALL_S} s": f"{STALL_S * STRETCH * self.time_scale:g}",
        }


LAYOUTS = (
    Layout(
        "data-parallelism",
        "--placement 1x16 --pipeline dp",
        {"all-reduce": "--sync allreduce", "partial reduce": "--preduce --overlap-sync"},
        time_scale=1 / 4,  # so that a step takes as long as a pipeline's
    ),
    Layout(
        "pipelines",
        "--placement 4x4",
        {
            "all-reduce": "--extra-in-flight 2",
            "HetPipe": "--pipeline hetpipe",
            "AD-PSGD": "--adpsgd --extra-in-flight 2",
            "partial reduce": "--preduce --overlap-sync --extra-in-flight 2",
        },
    ),
)


def compare_arguments(layout: Layout, profile: Path, out: Path) -> list[str]:
    """Return the arguments of `heturun compare` for a layout."""
    arguments = ["-w", str(GPUS), "--launcher", "local", "--warmup", str(WARM_UP), "--steps", str(STEPS)]
    for label, flags in layout.variants.items():
        arguments += ["--run", f"{label}: {flags}"]
    for hetero in layout.scenarios.values():
        arguments += ["--hetero", hetero]
    flags = f"--batch-size {round(BATCH * layout.time_scale)} --epochs 1 --momentum 0.5 --no-plots {layout.flags}"
    script = [sys.executable, "train_resnet.py", "--emulate", str(profile), *flags.split()]
    return [*arguments, "--out", str(out / layout.name), "--", *script]


def table(out: Path, limit: float) -> str:
    """Return the finished comparisons as one table of shares of `limit`."""
    heading = [""]
    rows = {scenario: [scenario] for scenario in LAYOUTS[0].scenarios}
    for layout in LAYOUTS:
        comparison = read_comparison(out / layout.name)
        assert comparison is not None
        first, *others = layout.variants
        heading += [f"{layout.name.replace('-', ' ')}: {first}", *others]
        for scenario, hetero in layout.scenarios.items():
            results = [result for result in comparison.results if (result.trial.hetero or "0") == hetero]
            speeds = {result.trial.variant.label: result.figures.samples_per_s for result in results}
            rows[scenario] += [f"{100 * (speeds[label] or 0) / limit:.0f} %" for label in layout.variants]
    alignment = ["---", *["---:"] * (len(heading) - 1)]
    return "\n".join(f"| {' | '.join(row)} |" for row in (heading, alignment, *rows.values()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("out/compare"))
    out = parser.parse_args().out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    profile = on_two_hosts(resnet50(), gbit=100, stretch=STRETCH, shrink=SHRINK)
    save_profile(out / "gpu.json", profile)
    with tempfile.TemporaryDirectory() as temporary, fork_server(sockets := Path(temporary) / "fork"):
        wait_for_server(sockets)
        for layout in LAYOUTS:
            command = [*HETURUN, "compare", *compare_arguments(layout, out / "gpu.json", out)]
            if status := subprocess.call(command, cwd=ROOT, env=forking_environment(sockets)):
                sys.exit(status)
    subprocess.check_call([*HETURUN, "report", *(str(out / layout.name) for layout in LAYOUTS), "--out", str(out)])
    print(f"\nEmulated speed, as a share of {GPUS} GPUs that never communicate:\n\n{table(out, limit_of(profile))}")


if __name__ == "__main__":
    main()
