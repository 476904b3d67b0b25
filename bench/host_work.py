"""The host's work in the averages of elastic replicas: its CPU time, and its waits for the GPU.

    python bench/host_work.py cpu      about 1 minute; needs root and Linux
    python bench/host_work.py waits    about 1 minute; needs the simulated GPU of the tests

cpu: replicas on two hosts with unlimited links average 100 MB, encrypted. The CPU seconds are those of one replica,
with all its threads and the kernel's work on their behalf. They give the rates of the simulator's `HostPath`.

waits: two pipelines train ResNet-50 on small images under partial reduce. Their last stage has the last four blocks and
the head, which hold 73 MB, as in the cut 4,4,4,4. Counted are all its waits from the third update to the last.
"""

import argparse
import sys
import tempfile
import threading
import traceback
from collections import Counter
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.encryption import replicas_on  # noqa: E402
from bench.netns import network, why_not  # noqa: E402
from pipeline.core.all_reduce_codecs import INT8  # noqa: E402
from pipeline.planning.all_reduce_time import SENT_SHARES  # noqa: E402

MEGABYTES = 100
ROUNDS = 10
LAYOUTS = {"1+1": ("ab", None), "2+2": ("aabb", None), "1+1, int8": ("ab", INT8)}
UPDATES = 6  # of each pipeline
WARM_UPDATES = 2
TRAINING, OTHERS = "training thread", "other threads"


def report_cpu() -> None:
    if reason := why_not():
        sys.exit(reason)
    per_gigabyte = {}
    with network() as add_host:
        hosts = {name: add_host(None) for name in "ab"}
        for name, (layout, codec) in LAYOUTS.items():
            with replicas_on(hosts, layout, MEGABYTES) as replicas:
                rounds = [replicas.average(encrypt=True, codec=codec) for _ in range(1 + ROUNDS)]
            seconds = [times.cpu_s * 1000 / MEGABYTES for times in rounds[1:]]
            per_gigabyte[name] = median(seconds)
            print(f"{name}: {median(seconds):.2f} CPU s per averaged GB ({min(seconds):.2f} to {max(seconds):.2f})")
    combining = per_gigabyte["2+2"] - per_gigabyte["1+1"] / 2  # each of two members sends half
    print(f"sending to other hosts: {1 / per_gigabyte['1+1']:.2f} GB/s; combining in a host: {1 / combining:.2f} GB/s")
    rounding = per_gigabyte["1+1, int8"] - SENT_SHARES[INT8] * per_gigabyte["1+1"]
    print(f"rounding and correcting under int8: {1 / rounding:.2f} GB/s")


def waiting_module() -> str:
    """Return the innermost module of heturun on the stack, apart from the one through which all waits go."""
    paths = [Path(frame.filename) for frame in traceback.extract_stack()]
    ours = [path for path in paths if path.is_relative_to(ROOT / "pipeline") and path.name != "device_wait.py"]
    return str(ours[-1].relative_to(ROOT))


def count_waits(flags: list[str]) -> list[Counter[str]]:
    """Train as one rank on the simulated GPU; return its waits so far, by thread and place, at each update."""
    import train_resnet
    from pipeline.stage.stage import Stage
    from tests.simulated_gpu import streams

    waits = Counter[str]()
    history = []
    host_wait = streams.host_wait
    update = Stage.update

    def counted_wait(*arguments: Any) -> None:
        thread = TRAINING if threading.current_thread() is threading.main_thread() else OTHERS
        waits[f"{thread}: {waiting_module()}"] += 1
        host_wait(*arguments)

    def noted_update(stage: Stage, learning_rate: float) -> None:
        history.append(waits.copy())
        update(stage, learning_rate)

    streams.host_wait = counted_wait
    Stage.update = noted_update
    sys.argv = ["train_resnet.py", *flags]
    train_resnet.main()
    return history


def report_waits() -> None:
    from bench import host_work  # the ranks import their function by this name
    from tests import simulated_gpu
    from tests.simulated_gpu.jobs import arguments

    job = "--model resnet50 --image-size 32 --batch-size 2 --partition 12,4 --pipeline pipedream --preduce"
    job += " --no-predict-weights"
    job += f" --max-steps {UPDATES}"
    job += " --disp-batches 1000 --validate-every 0 --heartbeat-timeout 60"
    for more in ("--no-overlap-sync", "--overlap-sync"):
        with tempfile.TemporaryDirectory() as directory:
            flags = arguments(Path(directory), "resnet", "2x2", "gpu", f"{job} {more}".split())
            history = simulated_gpu.run_ranks(4, host_work.count_waits, flags, timeout_s=600)[-1]
        updates = [after - before for before, after in pairwise(history[WARM_UPDATES:])]
        print(more)
        for place, count in sorted(sum(updates, Counter()).items()):
            print(f"  {count / len(updates):5.1f} waits per update, {place}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["cpu", "waits"])
    if parser.parse_args().what == "cpu":
        report_cpu()
    else:
        report_waits()


if __name__ == "__main__":
    main()
