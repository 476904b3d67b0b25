"""Run the programs with these seeds (7, 0-199) or names, and print one line of JSON for each."""

import gc
import json
import sys
import tempfile
from importlib import import_module
from pathlib import Path

import peft.tuners.lora.bnb  # noqa: F401  (every forked process would import these)
import torch._dynamo  # noqa: F401
import transformers.models.llama.modeling_llama  # noqa: F401

from tests.split_programs.habit import HABITS
from tests.split_programs.loops import draw
from tests.split_programs.running import verdicts


def programs(words: list[str]) -> dict:
    if words == ["two_models"]:
        import_module("tests.split_programs.two_models")
        return HABITS
    import_module("tests.split_programs.remedies")  # and with it all other habits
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
    chosen = programs(words)
    for program in chosen.values():
        if program.needs:
            import_module(program.needs)
    gc.freeze()
    failures = 0
    with tempfile.TemporaryDirectory() as folder:
        for name, problem in verdicts(chosen, Path(folder)):
            failures += bool(problem)
            print(json.dumps({"name": name, "problem": problem and f"{problem}\n{chosen[name]}"}), flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
