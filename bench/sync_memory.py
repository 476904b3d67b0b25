"""The `footprint` of synchronisers in pipeline/sync/registry.py, as whole jobs have it; needs glibc 2.33.

    python bench/sync_memory.py                                 all of them
    python bench/sync_memory.py --sync local_sgd --with '--outer diloco'

Replicas train a perceptron of 50 MB whose activations are next to nothing. Its last block looks at the memory of its
process: what tensors hold now, and how much more it has had. bench/memory.py checks the outcome with other models.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import shlex
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from torch import Tensor, nn

from bench.memory import peaks_of
from pipeline.cli import parse_resnet
from pipeline.core.memory_footprint import Footprint
from pipeline.report.summary import peak_memory_bytes
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.profiling.memory_check import num_moments
from pipeline.train.profiling.sync_memory import sync_footprint

WIDTH, DEPTH = 1024, 12
WEIGHT_BYTES = 4 * DEPTH * WIDTH**2
QUIET_S = 0.5  # in which nothing is taken or freed: what went on in the background is over


class MallocInfo(ctypes.Structure):
    """Of mallinfo2(3); mapped: bytes of the pieces that are too large for the heap."""

    _fields_ = (("before", ctypes.c_size_t * 4), ("mapped", ctypes.c_size_t), ("after", ctypes.c_size_t * 5))


def mapped_bytes() -> int:
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = MallocInfo
    return int(mallinfo().mapped)


class Gauge(nn.Module):
    """Leaves in a file what its last forward saw; `idle`: mapped bytes before there was a model."""

    def __init__(self, idle: int) -> None:
        super().__init__()
        self.idle = idle

    def forward(self, x: Tensor) -> Tensor:
        mapped = 0
        while mapped != (mapped := mapped_bytes()):
            time.sleep(QUIET_S)
        resident = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        seen = {"no tensors": resident - mapped + self.idle, "now": resident, "peak": peak_memory_bytes("cpu")}
        Path(f"gauge-{os.environ['RANK']}.json").write_text(json.dumps(seen))
        return x


def perceptron(num_classes: int) -> list[Callable[[], nn.Module]]:
    first = [partial(nn.AdaptiveAvgPool2d, 1), nn.Flatten, partial(nn.Linear, 3, WIDTH)]
    last = [partial(nn.Linear, WIDTH, num_classes), partial(Gauge, mapped_bytes())]
    return [*first, *[partial(nn.Linear, WIDTH, WIDTH)] * DEPTH, *last]


def words_of(sync: str, replicas: int) -> list[str]:
    """Of train_resnet.py."""
    entry = SYNCHRONISERS[sync]
    return [
        "--placement", f"1x{replicas}", "--pipeline", entry.schedule or "dp", "--sync", sync, *entry.recommended_flags,
        "--model", f"{Path(__file__).resolve()}:perceptron", "--dataset", "synthetic", "--image-size", "8",
        "--batch-size", "2", "--learning-rate", "0.0001", "--epochs", "1", "--max-steps", "5", "--validate-every", "0",
        *(("--heartbeat-timeout", "120") if entry.elastic else ()),
    ]  # fmt: skip


def measured(words: list[str]) -> Footprint:
    """That of the hungriest replica at each moment."""
    own, found = 1 + num_moments(parse_resnet(words)), []
    with tempfile.TemporaryDirectory() as folder:
        for rank, last in enumerate(peaks_of(["train_resnet.py", *words], Path(folder))):
            seen = json.loads(Path(folder, f"gauge-{rank}.json").read_text())
            kept, peak, stop = (
                (n - seen["no tensors"]) / WEIGHT_BYTES - own for n in (seen["now"], seen["peak"], last)
            )
            found.append((kept, peak - 1, stop))  # less the gradients
    return Footprint(*map(max, zip(*found, strict=True)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sync", nargs="+", choices=SYNCHRONISERS, default=list(SYNCHRONISERS), metavar="NAME")
    parser.add_argument("--with", dest="more", default="", metavar="OPTIONS", help="of the training")
    parser.add_argument("--replicas", type=int, default=4)
    options = parser.parse_args()
    print("| `--sync` | kept, exchange, stop | as counted |\n|---|---:|---:|")
    for sync in options.sync:
        words = [*words_of(sync, options.replicas), *shlex.split(options.more)]
        settings = parse_resnet(words)
        both = measured(words), sync_footprint(settings, options.replicas, moments=num_moments(settings))
        print(f"| `{sync}` | {' | '.join(', '.join(f'{n:.1f}' for n in each) for each in both)} |", flush=True)


if __name__ == "__main__":
    main()
