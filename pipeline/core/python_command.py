"""Find the Python program in a command, and put one of heturun's entry modules in front of it.

    python3 -u sft.py       python3 -u -m heturun.trainer sft.py
    python3 -m tuning.sft   python3 -m heturun.trainer -m tuning.sft
    trl sft                 python3 -m heturun.trainer --executable trl sft

The result is an ordinary command, so no launcher needs to know of --trainer.
"""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePath

from pipeline.errors import UserError

TRAINER_ENTRY = "heturun.trainer"
SPLIT_ENTRY = "heturun.split"
PRELOAD_ENTRY = "heturun.preload"
DDP_ENTRY = "heturun.ddp_int8"
OPTION_OF_ENTRY = {TRAINER_ENTRY: "--trainer", SPLIT_ENTRY: "--split", DDP_ENTRY: "--compressor"}
EXECUTABLE = "--executable"  # the program is looked up on each host's PATH, and names its own interpreter

_HEADER_BYTES = 8192
_MODULE_OPTION = re.compile(r"-([bBdEIOPqsSuv]*)m(.*)")  # as in -m, -um and -mNAME
_OPTIONS_WITH_VALUE = ("-W", "-X", "--check-hash-based-pycs")
_LAUNCHER_PROGRAMS = ("torchrun", "accelerate-launch", "deepspeed", "mpirun", "mpiexec", "srun", "horovodrun")
_LAUNCHER_MODULES = (
    "torch.distributed.run",
    "torch.distributed.launch",
    "accelerate.commands.launch",
    "deepspeed.launcher.runner",
)


def is_python(word: str) -> bool:
    return re.fullmatch(r"python[\d.]*t?", PurePath(word).name) is not None


def is_this_python(path: str | None) -> bool:
    """Whether a file is this process's interpreter. Virtual environments link to one file from their directories."""
    if path is None:
        return False
    return Path(path).parent.samefile(Path(sys.executable).parent) and Path(path).samefile(sys.executable)


def interpreter_of(path: str) -> list[str]:
    """Return the Python in a file's #! line, with its options; nothing if there is none."""
    if not os.access(path, os.R_OK):
        return []
    with open(path, "rb") as file:
        lines = os.fsdecode(file.read(_HEADER_BYTES)).splitlines()
    if not lines or not lines[0].startswith("#!"):
        return []
    words = lines[0].removeprefix("#!").split()
    if len(lines) > 1 and lines[1].startswith("'''exec'"):  # pip's form for a path that is long or has spaces
        words = shlex.split(lines[1])[1:2]
    for position, word in enumerate(words):  # `env` may come first
        if is_python(word):
            return words[position:]
    return []


def with_interpreter(command: Sequence[str], *, path: str) -> list[str]:
    """Put python3 before a command that starts with a Python file, unless that runs by itself with this PATH."""
    if not command or not command[0].endswith(".py") or not os.path.isfile(command[0]):
        return list(command)
    executable = shutil.which(command[0], path=path)
    if executable is not None:
        with suppress(OSError), open(executable, "rb") as file:
            if file.read(2) == b"#!":
                return list(command)
    return ["python3", *command]


def program_start(command: Sequence[str]) -> int | None:
    """Return the index of the script, -m or -c that follows Python and its options; None if Python is not named.

    >>> program_start("nice python3 -W ignore -u sft.py".split()), program_start("trl sft --language python".split())
    (5, None)
    """
    for position, word in enumerate(command):
        if not is_python(word):
            continue
        start = position + 1
        while start < len(command) and command[start].startswith("-") and command[start] != "-c":
            if _MODULE_OPTION.fullmatch(command[start]):
                return start
            start += 2 if command[start] in _OPTIONS_WITH_VALUE else 1
        if position == 0:
            return start
        if start < len(command) and command[start].endswith(".py"):
            return start  # behind a wrapper such as env, and not just the value of some option
    return None


def module_of(command: Sequence[str]) -> str | None:
    """Return the module that a command runs with `python -m`."""
    start = program_start(command)
    if start is None or start + 1 >= len(command) or command[start] != "-m":
        return None
    return command[start + 1]


def with_entry(command: Sequence[str], entry: str, *, python: str) -> list[str]:
    """Return a command whose program is run by the module `entry`, with `python` if the command names no interpreter.

    Raises:
        UserError: the command gives Python neither a script nor a module.
    """
    command = with_plain_module_option(command)
    if not command or module_of(command) == entry:
        return list(command)
    start = program_start(command)
    if start is None:
        return [python, "-m", entry, EXECUTABLE, *command]
    program = list(command[start:])
    if program in ([], ["-m"]) or program[0] == "-c":
        raise UserError(
            f"{OPTION_OF_ENTRY[entry]}: {command[0]} needs a script or module; "
            "write python3 SCRIPT or python3 -m MODULE"
        )
    return [*command[:start], "-m", entry, *program]


def with_trainer_entry(command: Sequence[str], *, python: str) -> list[str]:
    """Return the command that `heturun --trainer` runs.

    Raises:
        UserError: the command is a launcher, or `with_entry` rejects it.
    """
    launcher = launcher_in(with_plain_module_option(command))
    if launcher is not None:
        raise own_launcher(launcher)
    return with_entry(command, TRAINER_ENTRY, python=python)


def with_split_entry(command: Sequence[str], *, python: str) -> list[str]:
    """Return the command that `heturun --split` runs. The program is one word, so that no flag in it is read as ours.

    >>> with_split_entry("python3 -u train.py --device cpu".split(), python="python3")
    ['python3', '-u', '-m', 'heturun.split', 'train.py --device cpu']

    Raises:
        UserError: the command is a launcher, or `with_entry` rejects it.
    """
    if not command or module_of(command) == SPLIT_ENTRY:
        return list(command)
    launcher = launcher_in(with_plain_module_option(command))
    if launcher is not None:
        raise UserError(
            f"--split: the command starts its own launcher ({launcher}), but heturun starts the stages; pass the "
            "command that runs the program on one device, as in heturun -w 2 --split python3 train.py"
        )
    words = with_entry(command, SPLIT_ENTRY, python=python)
    start = words.index(SPLIT_ENTRY) + 1
    return [*words[:start], shlex.join(words[start:])]


def with_plain_module_option(command: Sequence[str]) -> Sequence[str]:
    """Make Python's -m a word of its own."""
    start = program_start(command)
    if start is None or start >= len(command):
        return command
    option = _MODULE_OPTION.fullmatch(command[start])
    if option is None:
        return command
    switches, module = option.groups()
    words = [*(f"-{switch}" for switch in switches), "-m"]
    if module:
        words.append(module)
    return [*command[:start], *words, *command[start + 1 :]]


def with_preload_entry(command: Sequence[str]) -> list[str]:
    """Return a command whose Python imports heturun before the program's first line, if it names an interpreter."""
    command = with_plain_module_option(command)
    start = program_start(command)
    if start is None or "-c" in command[start : start + 1] or module_of(command) == PRELOAD_ENTRY:
        return list(command)
    return [*command[:start], "-m", PRELOAD_ENTRY, *command[start:]]


def launcher_in(command: Sequence[str]) -> str | None:
    """Return the name of the launcher that a command runs, if any.

    >>> launcher_in("env A=1 accelerate launch sft.py".split()), launcher_in("pip show deepspeed".split())
    ('accelerate launch', None)
    """
    module = module_of(command)
    if module in _LAUNCHER_MODULES:
        return module
    words = [PurePath(word).name for word in command if "=" not in word and word not in ("env", "exec")]
    if words[:2] == ["accelerate", "launch"]:
        return "accelerate launch"
    if words and words[0] in _LAUNCHER_PROGRAMS:
        return words[0]
    return None


def own_launcher(name: str) -> UserError:
    return UserError(
        f"--trainer: the command starts its own launcher ({name}), but heturun starts the workers; "
        "pass the script or module that builds the Trainer, as in heturun -w 2 --trainer python3 train.py"
    )
