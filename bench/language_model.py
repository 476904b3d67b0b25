"""Perplexity of ChocoSGD's language model on Wikipedia text, against a unigram baseline.

    python bench/language_model.py --text wiki.test.raw --n_mpi_process 4 --optimizer parallel_choco_v --comm_op sign

80 % of the lines are used for training and 10 % for validation. As in WikiText-2, words that occur fewer than three
times become <unk>; both models share the vocabulary. Unknown options are passed to examples/chocosgd/run.py.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))
from pipeline.datasets.nlp.language_modeling import words  # noqa: E402

MIN_COUNT = 3
DEFAULT_FLAGS = (
    "--arch rnn_lm --data wikitext2 --data_dir text --timestamp now --on_cuda False --rnn_use_pretrained_emb False "
    "--rnn_n_layers 1 --rnn_n_hidden 128 --drop_rate 0.2 --lr 20 --momentum_factor 0 --weight_decay 0 --num_workers 0"
)


def prepare(text: Path, folder: Path) -> None:
    """Write wiki.train.tokens and wiki.valid.tokens to `folder`."""
    lines = text.read_text(encoding="utf-8").splitlines()
    ends = {"train": lines[: len(lines) * 8 // 10], "valid": lines[len(lines) * 8 // 10 : len(lines) * 9 // 10]}
    counts = Counter(word for line in ends["train"] for word in line.lower().split())
    folder.mkdir()
    for part, chosen in ends.items():
        known = ((word if counts[word.lower()] >= MIN_COUNT else "<unk>" for word in line.split()) for line in chosen)
        (folder / f"wiki.{part}.tokens").write_text("".join(f" {' '.join(line)} \n" for line in known), "utf-8")


def unigram_perplexity(folder: Path) -> float:
    """Return the validation perplexity of a unigram model with add-one smoothing."""
    counts = Counter(words(folder / "wiki.train.tokens"))
    total = counts.total() + len(counts)
    valid = list(words(folder / "wiki.valid.tokens"))
    return math.exp(-sum(math.log((counts[word] + 1) / total) for word in valid) / len(valid))


def train(folder: Path, flags: Sequence[str]) -> list[float]:
    """Train on `folder`/text and return the perplexity after each epoch."""
    command = [sys.executable, str(ROOT / "examples/chocosgd/run.py"), *DEFAULT_FLAGS.split(), *flags]
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    (log,) = folder.glob("data/checkpoint/*/*/now/log-1.json")
    return [record["ppl"] for record in json.loads(log.read_text()) if record.get("split") == "test"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="WikiText file with one paragraph per line")
    parser.add_argument("--num_epochs", default="2")
    parser.add_argument("--batch_size", default="20")
    options, flags = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        prepare(options.text, folder / "text")
        baseline = unigram_perplexity(folder / "text")
        print(f"unigrams  perplexity {baseline:.1f}", flush=True)
        flags += ["--num_epochs", options.num_epochs, "--batch_size", options.batch_size]
        for epoch, found in enumerate(train(folder, flags), 1):
            print(f"epoch {epoch:3d} perplexity {found:.1f}, {found / baseline:.2f} of the unigram model's", flush=True)


if __name__ == "__main__":
    main()
