"""Run a program with all its Trainers adapted. `heturun --trainer` starts this in each worker; so can torchrun.

python3 -m heturun.trainer (SCRIPT | -m MODULE | CONSOLE_SCRIPT) [ARGUMENTS]
"""

import os
import shlex
import sys
from collections.abc import Sequence

from heturun.launch.script_options import without_layout_flags
from heturun.worker.program import find_program
from heturun.worker.trl_command import is_trl_command, trl_script
from heturun.worker.world_size import count_pipelines_as_world
from pipeline.core.extra_arguments import STARTED_FOR, USER_ARGS, arguments_in
from pipeline.core.python_command import TRAINER_ENTRY
from pipeline.core.registry import RegistryEntry, load

FOLLOWER = RegistryEntry(entry_point="pipeline.unchanged.following:Follower", help="part of the Python API")
ADAPTING = RegistryEntry(entry_point="pipeline.api.unchanged:adapting_trainers", help="part of the Python API")


def main(words: Sequence[str]) -> None:
    follower, words = load(FOLLOWER).from_words(TRAINER_ENTRY, words)
    with follower.reporting():
        if STARTED_FOR not in os.environ and not follower.depth:  # otherwise heturun or the parent has moved the flags
            words = _move_layout_flags(words)
        program = find_program(words)
        program.switch_interpreter(TRAINER_ENTRY)
        program.set_import_path()
        if follower.is_child:
            program.leave_to_python_if_missing()
        count_pipelines_as_world(program)
        with load(ADAPTING)(program.name, program.arguments, follower):
            if is_trl_command(program) and not follower.is_child:
                program = trl_script(program)
            program.run()


def _move_layout_flags(words: Sequence[str]) -> list[str]:
    """Move heturun's flags, which the program's parser would reject, to HETURUN_ARGS; return the other arguments."""
    entry = ["python3", "-m", TRAINER_ENTRY]
    command, flags = without_layout_flags([*entry, *words])
    if flags:
        os.environ[USER_ARGS] = shlex.join([*arguments_in(os.environ, USER_ARGS), *flags])
    return command[len(entry) :]


if __name__ == "__main__":
    main(sys.argv[1:])
