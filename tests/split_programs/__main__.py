"""Run the programs with these seeds (7, 0-199) or names, and print one line of JSON for each."""

from __future__ import annotations

import gc
import json
import sys
import tempfile
from pathlib import Path

import peft.tuners.lora.bnb  # noqa: F401  (every forked process would import these)
import torch._dynamo  # noqa: F401
import transformers.models.llama.modeling_llama  # noqa: F401

from tests.split_programs.habits import HABITS
from tests.split_programs.loops import draw
from tests.split_programs.running import verdict


def programs(words: list[str]) -> dict:
    chosen = {}
    for word in words:
        if word == "habits":
            chosen |= HABITS
        elif word in HABITS:
            chosen[word] = HABITS[word]
        else:
            first, _, last = word.partition("-")
            chosen |= {str(seed): draw(seed) for seed in range(int(first), int(last or first) + 1)}
    return chosen


def main(words: list[str]) -> int:
    gc.freeze()
    failures = 0
    for name, program in programs(words).items():
        with tempfile.TemporaryDirectory() as folder:
            problem = verdict(program, Path(folder))
        failures += bool(problem)
        print(json.dumps({"name": name, "problem": problem and f"{problem}\n{program}"}), flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
