"""The training script of bench/sixteen_gpus.py: train_resnet.py under --emulate, with a slower path through the host.

The benchmark stretches times and shrinks sizes, so copying, summing and encrypting would cost next to nothing. Here an
average therefore lasts at least as long as that work takes at the measured rates, stretched like everything else.
"""

import os
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from heturun import run_recipe  # noqa: E402
from pipeline.cli import parse_resnet  # noqa: E402
from pipeline.core.host_path import MEASURED_HOST_PATH, HostPath  # noqa: E402
from pipeline.placement import Placement  # noqa: E402
from pipeline.planning import cost_tables  # noqa: E402
from pipeline.replicas.p2p.slices import count_slices  # noqa: E402
from pipeline.replicas.sync_driver import CommContext  # noqa: E402
from train_resnet import classification, images  # noqa: E402


def slow_down_averages(hosts: Sequence[str], *, stretch: float, shrink: float) -> None:
    """Add the path through the host to every average; `hosts` has each pipeline's."""
    average = CommContext.average

    def slow_average(context: CommContext, group: Any, x: Tensor, part: int = 0) -> Any:
        began = time.perf_counter()
        mean = average(context, group, x, part)
        link_s = time.perf_counter() - began
        nbytes = shrink * x.nbytes
        by_host = Counter(hosts[member] for member in group.members)
        sent_bytes = nbytes * (len(by_host) - 1)
        path_s = stretch * MEASURED_HOST_PATH.seconds(nbytes, sent_bytes=sent_bytes, members=min(by_host.values()))
        # At full size, the path works on one slice while the link carries another.
        time.sleep(max(0.0, path_s - link_s) + min(path_s, link_s) / count_slices(nbytes))
        return mean

    CommContext.average = slow_average  # type: ignore[method-assign, assignment]


def main() -> None:
    settings = parse_resnet(sys.argv[1:])
    placement = Placement.from_json(os.environ["HETURUN_PLACEMENT"])
    hosts = [devices[0].host for devices in placement.pipelines]
    stretch = float(os.environ["BENCH_STRETCH"])
    shrink = float(os.environ["BENCH_SHRINK"])
    slow_down_averages(hosts, stretch=stretch, shrink=shrink)
    # The planner must expect that slower path, or it chooses another partition than at full size.
    cost_tables.MEASURED_HOST_PATH = HostPath(*(rate / stretch / shrink for rate in MEASURED_HOST_PATH))
    run_recipe(settings, images, classification, directory=ROOT)


if __name__ == "__main__":
    main()
