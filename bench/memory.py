"""The memory that every stage of whole jobs needs, beside what --dry-run says of it.

    python bench/memory.py                     as where memory is scarce: what is freed goes back to the system
    python bench/memory.py --roomy             as where there is plenty, and workers keep it for the sake of speed
    python bench/memory.py --only bert --profile

needed     the peak of the stage's hungriest replica, less that of the same job with next to no model
"""

from __future__ import annotations

import argparse
import json
import re
import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.simulate import BERT_OF_4, HETURUN, ROOT, carry_out, placement_of, training
from pipeline.analysis.simulate import settings_of
from pipeline.cluster.malloc_tuning import SMALLEST
from pipeline.sync.compression.ops.dispatch import LEAST
from pipeline.sync.registry import BUCKETING

LIMIT_S = 600  # for one run
UNITS = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30}
SHORT = "--dataset synthetic --learning-rate 0.0001 --epochs 1 --max-steps 5 --validate-every 0"
TINY = '{"num_hidden_layers": 2, "hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8, "vocab_size": 200}'
WITH_NUMBA = ["--compress-together", str(LEAST)]  # a library is part of the idle process, and long vectors load this
MODELS = {  # name: its command, and that of next to no model
    "resnet50": (
        "train_resnet.py --model resnet50 --image-size 96 --batch-size 16",
        "train_resnet.py --model resnet20 --image-size 8 --batch-size 8",
    ),
    "bert": (
        f"train_bert.py --bert-config '{BERT_OF_4}' --batch-size 8",
        f"train_bert.py --bert-config '{TINY}' --batch-size 4",
    ),
}
JOBS = (  # model, way, and what only the model itself is told
    ("resnet50", "--placement 1x2 --pipeline dp", ""),
    ("resnet50", "--placement 1x2 --pipeline dp --preduce", ""),
    ("resnet50", "--placement 1x4 --pipeline dp --sync parallel_choco", ""),
    ("resnet50", "--placement 2x1 --pipeline gpipe", "--partition 12,6"),
    ("resnet50", "--placement 2x2 --pipeline pipedream --preduce", "--partition 12,6"),
    ("bert", "--placement 2x1 --pipeline 1f1b", "--partition 4,2"),
    ("bert", "--placement 2x1 --pipeline pipedream", "--partition 5,1"),
    ("bert", "--placement 1x2 --pipeline dp --local-sgd", ""),
)


def launched(words: Sequence[str], *command: str) -> list[str]:
    """Of heturun, or of one of its commands, with a process for every worker."""
    workers = str(len(placement_of(words).workers()))
    return [*HETURUN, *command, "-w", workers, "--launcher", "local", "--", *training(words)]


def peaks_of(words: Sequence[str], folder: Path, *, roomy: bool = False) -> list[int]:
    """The most bytes that each rank of this training had."""
    scarce = [] if roomy else ["env", f"MALLOC_MMAP_THRESHOLD_={SMALLEST}"]
    carry_out([*scarce, *launched(words)], folder, limit_s=LIMIT_S)
    return [rank["peak_bytes"] for rank in json.loads((folder / "out" / "summary.json").read_text())["ranks"]]


def foretold(words: Sequence[str], folder: Path, *, profile: bool) -> list[float]:
    """Bytes of each stage, in the last column of the table of --dry-run."""
    if profile:
        carry_out(launched(words, "profile", "--out", "profile.json"), folder, limit_s=LIMIT_S)
        words = [*words, "--profile", "profile.json"]
    carry_out(launched([*words, "--dry-run"]), folder, limit_s=LIMIT_S)
    table = (folder / "log").read_text().partition("memory per stage")[2]
    return [float(number) * UNITS[unit] for number, unit in re.findall(r"([\d.]+) (\w+B)$", table, re.MULTILINE)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", metavar="TEXT", help="jobs with this text")
    parser.add_argument("--roomy", action="store_true", help="workers keep what they free")
    parser.add_argument("--profile", action="store_true", help="foretold by a profile, not by shapes")
    options = parser.parse_args()
    print("| job | stage | foretold, MB | needed, MB | error |\n|---|---:|---:|---:|---:|")
    for model, way, more in JOBS:
        name = f"{model} {way} {more}".strip()
        if options.only not in name:
            continue
        words, idle = (shlex.split(f"{command} {SHORT} {way}") for command in MODELS[model])
        words += more.split()
        idle += WITH_NUMBA if settings_of(ROOT / idle[0], idle[1:]).synchroniser in BUCKETING else []
        with tempfile.TemporaryDirectory() as folder:
            told = foretold(words, Path(folder), profile=options.profile)
            peaks = [peaks_of(each, Path(folder), roomy=options.roomy) for each in (words, idle)]
        above = [peak - without for peak, without in zip(*peaks, strict=True)]
        for stage, nbytes in enumerate(told):
            needed = max(above[stage :: len(told)])
            cells = f"{nbytes / 1e6:.0f} | {needed / 1e6:.0f} | {100 * (nbytes / needed - 1):+.1f} %"
            print(f"| `{name}` | {stage} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
