"""Run an unchanged training program as one stage of a pipeline. `heturun --split` starts this in each worker.

python3 -m heturun.split '(SCRIPT | -m MODULE | CONSOLE_SCRIPT) [ARGUMENTS]'
"""

import os
import shlex
import sys
from collections.abc import Sequence

from heturun.trainer import FOLLOWER
from heturun.worker.program import find_program
from pipeline.core.python_command import SPLIT_ENTRY
from pipeline.core.registry import RegistryEntry, load

RUNNING = RegistryEntry(entry_point="pipeline.split.process:run_split", help="runs in the workers")


def main(words: Sequence[str]) -> None:
    follower, words = load(FOLLOWER).from_words(SPLIT_ENTRY, words)
    with follower.reporting():
        is_one_word = len(words) == 1 and not follower.depth and not os.path.exists(words[0])
        program = find_program(shlex.split(words[0]) if is_one_word else words, SPLIT_ENTRY)
        program.switch_interpreter(SPLIT_ENTRY)
        program.set_import_path()
        if follower.is_child:
            program.leave_to_python_if_missing()
        load(RUNNING)(program.name, program.arguments, program.run, follower)


if __name__ == "__main__":
    main(sys.argv[1:])
