"""The memory that whole jobs need under every synchroniser, beside what --dry-run says.

python bench/memory.py                                a perceptron of 100 MB, whose activations are next to nothing
python bench/memory.py --sync preduce motef --model resnet50 --image-size 32 --batch-size 8 --replicas 2

needed     the peak of the hungriest replica, less that of one with next to no weights
copies     what of this is not the model's and the optimiser's, in vectors as large as the weights: the figure for
           `copies` in pipeline/sync/catalogue.py, where nothing but --sync is given
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

import torch  # noqa: E402
from torch import nn  # noqa: E402

from bench.hetero import run  # noqa: E402
from pipeline.cli import parse_resnet  # noqa: E402
from pipeline.models import make_model  # noqa: E402
from pipeline.models.catalogue import stem_for  # noqa: E402
from pipeline.models.costs import block_sizes  # noqa: E402
from pipeline.schedules.own import schedule_of  # noqa: E402
from pipeline.schedules.shape import Shape  # noqa: E402
from pipeline.stage.memory import WorkerMemory, memory_of  # noqa: E402
from pipeline.sync.catalogue import ALLREDUCE, SYNCHRONISERS, copies_of  # noqa: E402
from pipeline.train.memory_ahead import num_moments  # noqa: E402

HERE = Path(__file__).resolve()
LIMIT_S = 600  # for one run


def wide(num_classes: int, width: int = 1024) -> list[Callable[[], nn.Module]]:
    """25 million weights."""
    first = [partial(nn.AdaptiveAvgPool2d, 1), nn.Flatten, partial(nn.Linear, 3, width)]
    return [*first, *[partial(nn.Linear, width, width)] * 24, partial(nn.Linear, width, num_classes)]


def narrow(num_classes: int) -> list[Callable[[], nn.Module]]:
    """The same with 2,000."""
    return wide(num_classes, 8)


def words_of(sync: str, model: str, options: argparse.Namespace) -> list[str]:
    """Of train_resnet.py."""
    entry = SYNCHRONISERS[sync]
    return [
        "--placement", f"1x{options.replicas}", "--pipeline", entry.schedule or "dp", "--sync", sync, *entry.beside,
        "--model", model, "--dataset", "synthetic", "--image-size", str(options.image_size),
        "--batch-size", str(options.batch_size), "--learning-rate", "0.0001",
        "--epochs", "1", "--max-steps", str(options.steps), "--validate-every", "0",
        *(("--heartbeat-timeout", "120") if entry.elastic else ()),
    ]  # fmt: skip


def peak_bytes(words: list[str], replicas: int) -> int:
    """The most that any worker of this job had."""
    launch = [sys.executable, "-m", "heturun", "-w", str(replicas), "--launcher", "local"]
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with log.open("w") as output:
            status = run([*launch, sys.executable, str(ROOT / "train_resnet.py"), *words], folder, output, LIMIT_S)
        if status:
            raise SystemExit(f"{' '.join(words)} ended with status {status}:\n{log.read_text()[-4000:]}")
        return max(rank["peak_bytes"] for rank in json.loads(Path(folder, "out", "summary.json").read_text())["ranks"])


def foretold(words: list[str], replicas: int) -> WorkerMemory:
    """By the shapes of tensors."""
    settings = parse_resnet(words)
    side, stem = settings.image_size, stem_for(settings.dataset, settings.image_size)
    model = make_model(
        settings.model, num_classes=10, stem=stem, image_size=side, example=(torch.zeros(3, side, side),)
    )
    costs = block_sizes(model, batch=settings.batch_size)
    return memory_of(
        costs, [len(costs)], schedule_of(settings.pipeline), Shape(stages=1, microbatches=1), 0,
        moments=num_moments(settings), copies=copies_of(settings.synchroniser, replicas),
    )  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sync", nargs="+", choices=SYNCHRONISERS, default=list(SYNCHRONISERS), metavar="NAME")
    parser.add_argument("--model", default=f"{HERE}:wide")
    parser.add_argument("--image-size", type=int, default=8)
    parser.add_argument("--batch-size", type=int, default=2)
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--steps", type=int, default=5)
    options = parser.parse_args()
    idle = peak_bytes(words_of(ALLREDUCE, f"{HERE}:narrow", options), options.replicas)
    print("| `--sync` | foretold, MB | needed, MB | error | copies |\n|---|---:|---:|---:|---:|")
    for sync in options.sync:
        words = words_of(sync, options.model, options)
        told, needed = foretold(words, options.replicas), peak_bytes(words, options.replicas) - idle
        copies = (needed - told.total + told.communication) / told.weights
        cells = f"{told.total / 1e6:.0f}", f"{needed / 1e6:.0f}", f"{100 * (told.total / needed - 1):+.0f} %"
        print(f"| `{sync}` | {' | '.join(cells)} | {copies:.1f} |", flush=True)


if __name__ == "__main__":
    main()
