"""Validation loss of a pipeline of 8 stages under 1F1B, PipeDream and 2BW, each with AdamW and with Muon.

    python bench/deep_pipelines.py --text wiki.test.raw              about 12 minutes of one core
    python bench/deep_pipelines.py --text FILE --updates 50 --schedules 2bw --optimizers muon

A small transformer, one layer per stage, predicts the next byte of the text; the stages are threads of one process.
All runs start from the same weights, and see the same samples in the same batches, each once and with one update per
batch. PipeDream's first stage applies gradients that are 7 updates old, and all stages of 2BW ones that are 1 update
old. The last twentieth of the text is for validation.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from time import perf_counter

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

import heturun  # noqa: E402
from pipeline.models.layered import Block, LayeredModel  # noqa: E402

STAGES = 8
WIDTH = 64
HEADS = 4
LENGTH = 64
BYTES = 256
BATCH = 16  # sequences per update
SCHEDULES = ("1f1b", "pipedream", "2bw")
OPTIMIZERS = ("adamw", "muon")
RESULT = "loss.json"
LIMIT_S = 1800


class Embeddings(nn.Module):
    """Bytes (batch, length) -> (batch, length, width)."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(BYTES, WIDTH)
        self.positions = nn.Embedding(LENGTH, WIDTH)
        for table in (self.tokens, self.positions):
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, tokens: Tensor) -> Tensor:
        x: Tensor = self.tokens(tokens) + self.positions.weight
        return x


class Layer(nn.Module):
    """A pre-norm transformer layer with causal attention."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 2 * WIDTH), nn.ReLU(), nn.Linear(2 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.norm(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        x = x + self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        y: Tensor = x + self.mlp(x)
        return y


class Head(nn.Module):
    """(batch, length, width) -> scores (batch, bytes, length), as the cross-entropy takes them."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.linear = nn.Linear(WIDTH, BYTES)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.linear(self.norm(x))
        return scores.transpose(1, 2)


def transformer() -> LayeredModel:
    layers = (Block(f"layer.{index}", f"layers.{index}.", Layer) for index in range(STAGES))
    blocks = (Block("embeddings", "embeddings.", Embeddings), *layers, Block("head", "head.", Head))
    return LayeredModel("transformer", blocks, 1, 1, lambda batch: (torch.zeros(batch, LENGTH, dtype=torch.long),))


def read_samples(text: Path, updates: int) -> tuple[TensorDataset, TensorDataset]:
    """Return (bytes, next bytes) samples for exactly `updates` batches, and those for validation.

    Raises:
        SystemExit: the text is too short.
    """
    data = torch.frombuffer(bytearray(text.read_bytes()), dtype=torch.uint8).long()
    rows = data.unfold(0, LENGTH + 1, LENGTH)
    train, val = rows.tensor_split([len(rows) * 19 // 20])
    if len(train) < updates * BATCH:
        raise SystemExit(f"{text} has samples for {len(train) // BATCH} updates; give a longer text or fewer --updates")
    train = train[torch.randperm(len(train), generator=torch.Generator().manual_seed(0))[: updates * BATCH]]
    return TensorDataset(train[:, :-1], train[:, 1:]), TensorDataset(val[:, :-1], val[:, 1:])


def unigram_loss(train: TensorDataset, val: TensorDataset) -> float:
    """Return the validation loss of the bytes' frequencies, with add-one smoothing."""
    counts = torch.bincount(train.tensors[1].flatten(), minlength=BYTES) + 1
    return float(-(counts / counts.sum()).log()[val.tensors[1]].mean())


def train(options: argparse.Namespace, schedule: str, optimizer: str) -> None:
    """Train as the process of a job, and write the validation loss to `RESULT`."""
    data, val = read_samples(options.text, options.updates)
    result = heturun.fit(
        transformer(), data, val=val, optimizer=optimizer, argv=[], placement=f"{STAGES}x1", device="cpu",
        partition=(2, *[1] * (STAGES - 2), 2), pipeline=schedule, batch_size=BATCH, seed=options.seed,
        microbatches=1 if schedule == "pipedream" else STAGES, learning_rate=options.learning_rate,
        lr_schedule="cosine", warmup_steps=options.updates // 10, adam_betas=(0.9, 0.95), nan="off",
    )  # fmt: skip
    assert result.steps == options.updates
    Path(RESULT).write_text(json.dumps(result.val_loss))


def run(options: argparse.Namespace, schedule: str, optimizer: str) -> float:
    """Launch one job, and return its validation loss.

    Raises:
        SystemExit: it failed.
    """
    launcher = [sys.executable, "-m", "heturun", "--launcher", "threads", "-w", str(STAGES)]
    script = [sys.executable, str(Path(__file__).resolve()), "--worker", "--text", str(options.text.resolve())]
    script += ["--schedules", schedule, "--optimizers", optimizer, "--placement", f"{STAGES}x1"]
    script += [f"--updates={options.updates}", f"--learning-rate={options.learning_rate}", f"--seed={options.seed}"]
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run([*launcher, *script], cwd=folder, capture_output=True, text=True, timeout=LIMIT_S)
        if done.returncode:
            raise SystemExit(f"{schedule} with {optimizer} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
        return float(json.loads((Path(folder) / RESULT).read_text()))


def markdown(losses: Mapping[str, Mapping[str, float]]) -> str:
    """Format schedule -> optimiser -> loss as a table, with the differences to the first schedule.

    >>> print(markdown({"1f1b": {"muon": 2.0}, "2bw": {"muon": 2.01}}).splitlines()[-1])
    | `2bw` | 2.010 (+0.5 %) |
    """
    first = next(iter(losses.values()))
    rows = [f"| `--pipeline` | {' | '.join(f'`{name}`' for name in first)} |", "|---|" + "---:|" * len(first)]
    for schedule, row in losses.items():
        cells = (
            f"{loss:.3f}" + ("" if row is first else f" ({100 * (loss / first[name] - 1):+.1f} %)")
            for name, loss in row.items()
        )
        rows.append(f"| `{schedule}` | {' | '.join(cells)} |")
    return "\n".join(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="any text file of about a megabyte or more")
    parser.add_argument("--updates", type=int, default=300)
    parser.add_argument("--learning-rate", type=float, default=3e-3, help="the peak, after a tenth of the updates")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--schedules", nargs="+", default=SCHEDULES, choices=SCHEDULES)
    parser.add_argument("--optimizers", nargs="+", default=OPTIMIZERS, choices=OPTIMIZERS)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--placement", help=argparse.SUPPRESS)  # the launcher reads it from the script's arguments
    options = parser.parse_args()
    if options.worker:
        train(options, options.schedules[0], options.optimizers[0])
        return
    baseline = unigram_loss(*read_samples(options.text, options.updates))
    losses: dict[str, dict[str, float]] = {schedule: {} for schedule in options.schedules}
    for schedule, row in losses.items():
        for optimizer in options.optimizers:
            started = perf_counter()
            row[optimizer] = run(options, schedule, optimizer)
            print(f"{schedule}, {optimizer}: {row[optimizer]:.4f} in {perf_counter() - started:.0f} s", file=sys.stderr)
    print(f"{options.updates} updates of {BATCH} x {LENGTH} bytes; byte frequencies alone give {baseline:.3f}\n")
    print(markdown(losses))


if __name__ == "__main__":
    main()
