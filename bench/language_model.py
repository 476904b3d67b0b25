"""ChocoSGD's language model on Wikipedia text, beside one that knows only how often words come (unigrams).

    python bench/language_model.py --text wiki.test.raw --n_mpi_process 4 --optimizer parallel_choco_v --comm_op sign

Four fifths of the lines are for training, a tenth for validation. As in WikiText-2, words that come less than three
times are <unk>; both models have the same vocabulary. What is not known here is told to examples/chocosgd/run.py.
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

RARE = 3  # times that a word has to come
USUAL = (
    "--arch rnn_lm --data wikitext2 --data_dir text --timestamp now --on_cuda False --rnn_use_pretrained_emb False "
    "--rnn_n_layers 1 --rnn_n_hidden 128 --drop_rate 0.2 --lr 20 --momentum_factor 0 --weight_decay 0 --num_workers 0"
)


def prepare(text: Path, folder: Path) -> None:
    """wiki.train.tokens and wiki.valid.tokens in `folder`."""
    lines = text.read_text(encoding="utf-8").splitlines()
    ends = {"train": lines[: len(lines) * 8 // 10], "valid": lines[len(lines) * 8 // 10 : len(lines) * 9 // 10]}
    counts = Counter(word for line in ends["train"] for word in line.lower().split())
    folder.mkdir()
    for part, chosen in ends.items():
        known = ((word if counts[word.lower()] >= RARE else "<unk>" for word in line.split()) for line in chosen)
        (folder / f"wiki.{part}.tokens").write_text("".join(f" {' '.join(line)} \n" for line in known), "utf-8")


def unigrams(folder: Path) -> float:
    """The perplexity of the validation text where a word's chance is its part of the training text (plus one)."""
    counts = Counter(words(folder / "wiki.train.tokens"))
    total, valid = counts.total() + len(counts), list(words(folder / "wiki.valid.tokens"))
    return math.exp(-sum(math.log((counts[word] + 1) / total) for word in valid) / len(valid))


def trained(folder: Path, flags: Sequence[str]) -> list[float]:
    """The perplexity after every epoch; the text is in `folder`/text."""
    command = [sys.executable, str(ROOT / "examples/chocosgd/run.py"), *USUAL.split(), *flags]
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    (log,) = folder.glob("data/checkpoint/*/*/now/log-1.json")
    return [record["ppl"] for record in json.loads(log.read_text()) if record.get("split") == "test"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="WikiText, one paragraph a line")
    parser.add_argument("--num_epochs", default="2")
    parser.add_argument("--batch_size", default="20")
    asked, flags = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        prepare(asked.text, folder / "text")
        known = unigrams(folder / "text")
        print(f"unigrams  perplexity {known:.1f}", flush=True)
        flags += ["--num_epochs", asked.num_epochs, "--batch_size", asked.batch_size]
        for epoch, found in enumerate(trained(folder, flags), 1):
            print(f"epoch {epoch:3d} perplexity {found:.1f}, {found / known:.2f} of that", flush=True)


if __name__ == "__main__":
    main()
