"""Race heturun's all-reduce and its codecs with stock DDP and its hooks, over a real, slow link. Needs root.

    python bench/slow_link.py
    python bench/slow_link.py --hosts 4 --per-host 2 ddp-bf16 'heturun --compressor int8'
    python bench/slow_link.py --per-host 2 --gbit 100 --slow 3 ddp ddp-bf16 ddp-shares ddp-int8-shares

The job is BERT-base's preset on A100s, scaled so that two cores keep up: 1/64 of the weights and of each bucket, with
the tied embedding; passes that sleep --stretch times as long; and a link that is slower by both factors. The exchange
is real, over Gloo between network namespaces. A setting is one of:

    alone                           no exchange: what this machine can reach
    ddp, ddp-bf16, ddp-powersgd     stock DDP and its hooks. PowerSGD has rank 1, as the matrices are 8 times narrower
    ddp-int8                        stock DDP with heturun's hook
    ddp-shares, ddp-int8-shares     also with its sampler, whose shares suit --slow; the first compresses nothing
    'heturun FLAGS'                 heturun.fit with these flags, which must keep the replicas in step
    'emulated FLAGS'                the same on a free network, slowed by --hetero link:between=replicas instead

All settings run at the same time, each on a network of its own, since they mostly sleep. If `alone` is far below 100 %,
give fewer of them or a larger --stretch.

Speed is a share of that of equal replicas that never communicate: the median of the timed updates, with their range.
Traffic is what a host sends per update, by the kernel's count, over the size of the float32 gradients.

Gloo's all-reduce is a ring. On two hosts NCCL takes a tree, which about halves DDP's traffic, to that of heturun in the
same precision. The race leaves out PCIe, and the codecs' time on a GPU.
"""

import argparse
import gc
import json
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import pairwise
from multiprocessing.context import ForkProcess
from pathlib import Path
from statistics import median
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from bench import netns  # noqa: E402
from bench.slow_link_worker import (  # noqa: E402
    GRADIENT_BYTES,
    HOOKED,
    SHRINK,
    STOCK,
    TIMEOUT_S,
    UPDATE_S,
    WARM_UP,
    run_replica,
)
from pipeline.torch_internals import import_dynamo  # noqa: E402

SETTINGS = (*STOCK, "ddp-int8", "heturun", "heturun --compressor bf16", "heturun --compressor int8")
BASELINE = "ddp-bf16"


class Result(NamedTuple):
    """The speed of each timed update, and their mean traffic."""

    speeds: list[float]
    traffic: float


def start(setting: str, options: argparse.Namespace, folder: Path, stack: ExitStack) -> list[ForkProcess]:
    """Make a network, and fork the setting's replicas on its hosts. All ends when `stack` is closed."""
    # TCP's windows are not scaled down, and would overflow a short queue.
    add_host = stack.enter_context(netns.network(burst="16kb", latency="2s"))
    kbit = options.gbit * 1e6 / SHRINK / options.stretch
    rate: str | None = f"{kbit:.0f}kbit"
    if setting.startswith("emulated"):
        setting += f" --hetero link:between=replicas,bandwidth={rate}"
        rate = None
    hosts = [add_host(rate) for _ in range(options.hosts)]
    (folder / "log").touch()
    replicas = options.hosts * options.per_host
    processes = []
    for rank in range(replicas):
        host_number, local_rank = divmod(rank, options.per_host)
        environment = {
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "cable",
            "MASTER_ADDR": hosts[0].address,
            "MASTER_PORT": "29500",
            "WORLD_SIZE": str(replicas),
            "RANK": str(rank),
            "LOCAL_WORLD_SIZE": str(options.per_host),
            "LOCAL_RANK": str(local_rank),
            "GROUP_RANK": str(host_number),
        }
        process = ForkProcess(target=run_replica, args=(setting, options, hosts[host_number], environment, folder))
        process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        processes.append(process)
    return processes


def race(settings: Sequence[str], options: argparse.Namespace) -> dict[str, Result]:
    """Run all settings at once; exit as soon as one fails."""
    import_dynamo()  # or the optimiser of every replica would
    gc.freeze()
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        folders = {setting: Path(tempfile.mkdtemp(dir=scratch)) for setting in settings}
        running = {setting: start(setting, options, folder, stack) for setting, folder in folders.items()}
        deadline = time.monotonic() + TIMEOUT_S
        while running:
            time.sleep(0.5)
            for setting, processes in list(running.items()):
                statuses = [process.exitcode for process in processes]
                if any(statuses) or time.monotonic() > deadline:
                    output = (folders[setting] / "log").read_text()
                    sys.exit(f"{setting} failed, or took over {TIMEOUT_S} s:\n{output[-3000:]}")
                if None not in statuses:
                    del running[setting]
        return {setting: read_result(folder / "marks", options.stretch) for setting, folder in folders.items()}


def read_result(path: Path, stretch: float) -> Result:
    """Evaluate the time and the host's sent bytes, which rank 0 has noted after each update."""
    marks = [json.loads(line) for line in path.read_text().splitlines()]
    times, sent_bytes = zip(*marks[WARM_UP - 1 :], strict=True)
    ideal_s = UPDATE_S * stretch
    speeds = [ideal_s / (end - begin) for begin, end in pairwise(times)]
    return Result(speeds, (sent_bytes[-1] - sent_bytes[0]) / len(speeds) / GRADIENT_BYTES)


def print_table(results: dict[str, Result]) -> None:
    print(f"| setting | traffic | speed, % | over {BASELINE} |\n|---|---:|---:|---:|")
    for setting, (speeds, traffic) in results.items():
        speed = f"{100 * median(speeds):.0f} ({100 * min(speeds):.0f} to {100 * max(speeds):.0f})"
        ratio = ""
        if BASELINE in results:
            ratio = f"{median(speeds) / median(results[BASELINE].speeds):.2f}"
        print(f"| {setting} | {traffic:.2f} | {speed} | {ratio} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("settings", nargs="*", default=SETTINGS, metavar="SETTING")
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--per-host", type=int, default=4, help="replicas on each host")
    parser.add_argument("--gbit", type=float, default=10, help="link rate in Gbit/s, before --stretch is applied")
    parser.add_argument("--slow", type=float, default=1, help="slowdown factor of the last replica")
    parser.add_argument("--stretch", type=float, default=32, help="multiplier for all durations")
    parser.add_argument("--updates", type=int, default=3, help="number of timed updates")
    options = parser.parse_args()
    for setting in options.settings:
        if setting not in STOCK + HOOKED and setting.split()[:1] not in (["heturun"], ["emulated"]):
            parser.error(f"{setting}: expected one of {', '.join(STOCK + HOOKED)}, 'heturun FLAGS' or 'emulated FLAGS'")
        if setting.startswith("emulated") and options.per_host > 1:
            parser.error(f"{setting}: every replica has its own emulated link; use --per-host 1")
    if options.hosts < 2 or min(options.per_host, options.gbit, options.slow, options.stretch, options.updates) <= 0:
        parser.error("--hosts must be at least 2, and all other numeric options must be positive")
    if obstacle := netns.why_not():
        sys.exit(obstacle)
    print_table(race(list(dict.fromkeys(options.settings)), options))


if __name__ == "__main__":
    main()
