"""Compare random jobs of heturun.fit and Pipeline with plain PyTorch, and of heturun.Trainer with the stock class.

    python -m tests.random_jobs 0-199
    python -m tests.random_jobs 17 --shrink
    python -m tests.random_jobs --job '{"model": "t5", "layout": "2x1"}'

The exit status is 1 unless every job has one of the first two verdicts:

    equal           steps, weights, losses, metrics, predictions, generated tokens and stored files agree
    sensitive       some differ, but about as much as the reference does when the last bits of its weights change
    different       some differ by more
    refused         a usage error; what the manual says is refused is never drawn
    crashed, hung
    not compared    the reference has failed, or the export cannot be loaded
"""

import argparse
import gc
import json
import os
import sys
from collections import Counter
from itertools import chain
from pathlib import Path

import huggingface_hub.constants

from tests.random_jobs.drawing import Job, draw, sensible

PLANTED_LR_ERROR = 0.01


def seed_range(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def job_features(text):
    return sensible(Job(**json.loads(text)))


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="python -m tests.random_jobs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("seeds", type=seed_range, nargs="*", help="seeds, and ranges such as 0-199")
    add("--job", type=job_features, action="append", default=[], help="a job by the features of drawing.py, as JSON")
    add("--planted", type=seed_range, nargs="+", default=[], help="seeds whose reference gets a wrong learning rate")
    add("--shrink", action="store_true", help="remove the features of a failing job that it does not need to fail")
    add("--at-once", type=int, default=min(8, os.cpu_count() + 1), help="jobs at a time (%(default)s)")
    add("--out", type=Path, default="out/random-jobs", help="for outcomes, and failing jobs' files (%(default)s)")
    args = parser.parse_args()
    if not any([*args.seeds, *args.job, *args.planted]):
        parser.error("nothing to run; give seeds, such as 0-199, or --job")
    return args


def main():
    args = parse_arguments()
    # Neither CUDA nor a pool of threads survives a fork, and torch reads these when it is imported.
    os.environ.update(CUDA_VISIBLE_DEVICES="", OMP_NUM_THREADS="1")
    os.environ.setdefault("HETURUN_MAPPED_DIR", str(args.out.absolute() / "mapped"))  # not in the home directory
    huggingface_hub.constants.HF_HUB_OFFLINE = True
    gc.disable()  # until `search` has made all imports
    from tests.random_jobs.search import PASSING, Trial, search

    trials = [Trial(f"job-{index}", job) for index, job in enumerate(args.job)]
    for seed in dict.fromkeys(chain(*args.seeds)):  # each once
        trials.append(Trial(f"seed-{seed}", draw(seed)))
    for seed in dict.fromkeys(chain(*args.planted)):
        trials.append(Trial(f"planted-{seed}", draw(seed), PLANTED_LR_ERROR))
    verdicts = search(trials, args.out.absolute(), at_once=args.at_once, shrinks=args.shrink)

    print(", ".join(f"{count} {verdict}" for verdict, count in Counter(verdicts).most_common()))
    failed = [trial.name for trial, verdict in zip(trials, verdicts, strict=True) if verdict not in PASSING]
    if failed:
        sys.exit(f"failed: {' '.join(failed)}")


if __name__ == "__main__":
    main()
