"""Measured peak memory per stage, against the estimate of --dry-run.

    python bench/memory.py                     as when memory is scarce: freed memory returns to the system
    python bench/memory.py --roomy             as when it is plentiful: workers keep freed memory, for speed
    python bench/memory.py --only bert --profile

"measured" is the highest peak among a stage's replicas, minus that of the same job with a tiny model.
"""

import argparse
import json
import re
import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.simulate import BERT_OF_4, HETURUN, ROOT, placement_of, run_job, training_command
from pipeline.analysis.simulate import settings_of
from pipeline.cluster.malloc_tuning import SMALLEST
from pipeline.sync.compression.ops.dispatch import LEAST
from pipeline.sync.registry import BUCKETING

LIMIT_S = 600  # for one run
UNITS = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30}
SHORT = "--dataset synthetic --learning-rate 0.0001 --epochs 1 --max-steps 5 --validate-every 0"
TINY = '{"num_hidden_layers": 2, "hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8, "vocab_size": 200}'
WITH_NUMBA = ["--compress-together", str(LEAST)]  # long vectors load Numba, so the baseline must load it too
MODELS = {  # name: its command, and the baseline command with a tiny model
    "resnet50": (
        "train_resnet.py --model resnet50 --image-size 96 --batch-size 16",
        "train_resnet.py --model resnet20 --image-size 8 --batch-size 8",
    ),
    "bert": (
        f"train_bert.py --bert-config '{BERT_OF_4}' --batch-size 8",
        f"train_bert.py --bert-config '{TINY}' --batch-size 4",
    ),
}
JOBS = (  # model, options of both runs, options that the baseline does not get
    ("resnet50", "--placement 1x2 --pipeline dp", ""),
    ("resnet50", "--placement 1x2 --pipeline dp --preduce", ""),
    ("resnet50", "--placement 1x4 --pipeline dp --sync parallel_choco", ""),
    ("resnet50", "--placement 2x1 --pipeline gpipe", "--partition 12,6"),
    ("resnet50", "--placement 2x2 --pipeline pipedream --no-predict-weights --preduce", "--partition 12,6"),
    ("bert", "--placement 2x1 --pipeline 1f1b", "--partition 4,2"),
    ("bert", "--placement 2x1 --pipeline pipedream --no-predict-weights", "--partition 5,1"),
    ("bert", "--placement 1x2 --pipeline dp --local-sgd", ""),
)


def launch_command(argv: Sequence[str], *command: str) -> list[str]:
    """Return the command line of heturun, or of a subcommand, with one process per worker."""
    workers = str(len(placement_of(argv).workers()))
    return [*HETURUN, *command, "-w", workers, "--launcher", "local", "--", *training_command(argv)]


def peaks_of(argv: Sequence[str], folder: Path, *, roomy: bool = False) -> list[int]:
    """Run the job and return each rank's peak memory in bytes."""
    scarce = [] if roomy else ["env", f"MALLOC_MMAP_THRESHOLD_={SMALLEST}"]
    run_job([*scarce, *launch_command(argv)], folder, limit_s=LIMIT_S)
    return [rank["peak_bytes"] for rank in json.loads((folder / "out" / "summary.json").read_text())["ranks"]]


def predicted_bytes(argv: Sequence[str], folder: Path, *, profile: bool) -> list[float]:
    """Return the bytes per stage from the last column of the --dry-run table."""
    if profile:
        run_job(launch_command(argv, "profile", "--out", "profile.json"), folder, limit_s=LIMIT_S)
        argv = [*argv, "--profile", "profile.json"]
    run_job(launch_command([*argv, "--dry-run"]), folder, limit_s=LIMIT_S)
    table = (folder / "log").read_text().partition("memory per stage")[2]
    return [float(number) * UNITS[unit] for number, unit in re.findall(r"([\d.]+) (\w+B)$", table, re.MULTILINE)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", metavar="TEXT", help="run only jobs whose name contains this text")
    parser.add_argument("--roomy", action="store_true", help="let workers keep freed memory")
    parser.add_argument("--profile", action="store_true", help="estimate from a profile instead of tensor shapes")
    options = parser.parse_args()
    print("| job | stage | predicted, MB | measured, MB | error |\n|---|---:|---:|---:|---:|")
    for model, layout, more in JOBS:
        name = f"{model} {layout} {more}".strip()
        if options.only not in name:
            continue
        argv, baseline = (shlex.split(f"{command} {SHORT} {layout}") for command in MODELS[model])
        argv += more.split()
        baseline += WITH_NUMBA if settings_of(ROOT / baseline[0], baseline[1:]).synchroniser in BUCKETING else []
        with tempfile.TemporaryDirectory() as folder:
            predicted = predicted_bytes(argv, Path(folder), profile=options.profile)
            peaks = [peaks_of(each, Path(folder), roomy=options.roomy) for each in (argv, baseline)]
        above = [peak - without for peak, without in zip(*peaks, strict=True)]
        for stage, nbytes in enumerate(predicted):
            measured = max(above[stage :: len(predicted)])
            cells = f"{nbytes / 1e6:.0f} | {measured / 1e6:.0f} | {100 * (nbytes / measured - 1):+.1f} %"
            print(f"| `{name}` | {stage} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
