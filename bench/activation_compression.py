"""Throughput and loss of two stages joined by a slow link, with and without --activation-compression.

    python bench/activation_compression.py                         about 2 minutes; needs root and Linux
    python bench/activation_compression.py --bandwidth 1gbit --epochs 2

A small convolutional network trains on handwritten digits under 1F1B. Its two stages run in two network namespaces,
over Gloo, and exchange 64 KiB per image in each direction. The network does little arithmetic per activation, so that
on a CPU core the link is the bottleneck, as it is for larger models on a GPU. All runs start from the same weights and
see the same images.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from torch import nn

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from bench.netns import Host, network, why_not  # noqa: E402
from heturun.compare.metrics import extract_metrics  # noqa: E402

TRAINING = (
    "--dataset digits --placement 2x1 --partition 2,7 --pipeline 1f1b --batch-size 64 --microbatches 4 "
    "--optimizer adamw --learning-rate 0.003 --lr-schedule cosine --warmup-epochs 0.5 --disp-batches 2 --workers 0 "
    "--backend gloo --metrics metrics.jsonl --out out"
)
VARIANTS = ("off", "bf16", "int8")
WARMUP = 4  # updates, which include the compilation of the int8 kernel
BURST = "32kb"  # well below one message
PORT = 29500  # free in a new namespace
LIMIT_S = 600


class Result(NamedTuple):
    """A run's throughput, the bytes that both stages sent, its last epoch's loss and its final validation loss."""

    samples_per_s: float
    sent_bytes: float
    train_loss: float
    val_loss: float


def net(num_classes: int) -> nn.Sequential:
    """The model; its first two layers are the first stage."""
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, padding=1), nn.ReLU(),
        nn.Conv2d(16, 16, 4, stride=4), nn.ReLU(), nn.AvgPool2d(2), nn.Flatten(),
        nn.Linear(16 * 4 * 4, 64), nn.ReLU(), nn.Linear(64, num_classes),
    )  # fmt: skip


def train(hosts: Sequence[Host], flags: Sequence[str], folder: Path) -> None:
    """Run one rank on each host, as torchrun would; each gets a host name of its own.

    Raises:
        SystemExit: a rank failed.
    """
    script = [sys.executable, str(ROOT / "train_resnet.py"), "--model", f"{Path(__file__).resolve()}:net"]
    job = {"WORLD_SIZE": str(len(hosts)), "MASTER_ADDR": hosts[0].address, "MASTER_PORT": str(PORT)}
    with ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("w"))
        ranks = []
        for rank, host in enumerate(hosts):
            named = ["unshare", "--uts", "sh", "-c", f'hostname w{rank} && exec "$@"', "sh"]
            environment = os.environ | job | {"RANK": str(rank), "HETURUN_INTERFACE": "cable", "OMP_NUM_THREADS": "1"}
            command = [*named, *script, *TRAINING.split(), *flags]
            ranks.append(host.start(command, cwd=folder, env=environment, stdout=log, stderr=subprocess.STDOUT))
            stack.callback(ranks[-1].kill)
        if any(each.wait(LIMIT_S) for each in ranks):
            raise SystemExit(f"training with {' '.join(flags)} failed:\n{(folder / 'log').read_text()[-4000:]}")


def run(variant: str, options: argparse.Namespace) -> Result:
    """Train on two new hosts."""
    flags = [f"--epochs={options.epochs}", f"--validate-every={options.epochs}", f"--seed={options.seed}"]
    flags += [] if variant == "off" else ["--activation-compression", variant]
    with tempfile.TemporaryDirectory() as name, network(burst=BURST) as add_host:
        folder = Path(name)
        train([add_host(options.bandwidth) for _ in range(2)], flags, folder)
        events = [json.loads(line) for line in (folder / "metrics.jsonl").read_text(encoding="utf-8").splitlines()]
        summary = json.loads((folder / "out" / "summary.json").read_text(encoding="utf-8"))
    found = extract_metrics(events=events, summary=summary, warmup=WARMUP)
    assert found.samples_per_s and found.sent_bytes and found.validation
    last_epoch = [event["loss"] for event in events if event["event"] == "train"][-1]
    return Result(found.samples_per_s, found.sent_bytes, last_epoch, found.validation)


def markdown(found: Mapping[str, Result]) -> str:
    """Format a table; the first variant is the baseline.

    >>> print(markdown({"off": Result(10, 4e6, 1, 2), "int8": Result(35, 1e6, 1.01, 2)}).splitlines()[-1])
    | `int8` | 35 | 3.50 | 1 | 1.0100 (+1.00 %) | 2.0000 (+0.00 %) |
    """
    first = next(iter(found.values()))
    rows = ["| compression | samples/s | speed-up | MB sent | loss of the last epoch | validation loss |"]
    rows.append("|---|" + "---:|" * 5)
    for variant, each in found.items():
        pairs = (each.train_loss, first.train_loss), (each.val_loss, first.val_loss)
        losses = (
            f"{own:.4f}" + ("" if each is first else f" ({100 * (own / base - 1):+.2f} %)") for own, base in pairs
        )
        speed = f"{each.samples_per_s:.0f} | {each.samples_per_s / first.samples_per_s:.2f}"
        rows.append(f"| `{variant}` | {speed} | {each.sent_bytes / 1e6:.0f} | {' | '.join(losses)} |")
    return "\n".join(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bandwidth", default="100mbit", help="link rate in each direction, in tc's notation")
    parser.add_argument("--epochs", type=int, default=6)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--variants", nargs="+", default=VARIANTS, choices=VARIANTS)
    options = parser.parse_args()
    if reason := why_not():
        raise SystemExit(reason)
    print(markdown({variant: run(variant, options) for variant in options.variants}))


if __name__ == "__main__":
    main()
