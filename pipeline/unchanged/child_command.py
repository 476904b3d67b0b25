"""Find the Python program that a running program's subprocess command would start, directly or through a launcher.

python3 -u sft.py --lr 1                                  python3 -u | sft.py --lr 1
swift sft                                                 python3    | /venv/bin/swift sft
torchrun --nproc-per-node 2 sft.py                        python3    | sft.py
accelerate launch --mixed_precision bf16 -m tuning.sft    python3    | -m tuning.sft, and a variable

A command is left alone if it runs another Python or `python3 -c`, or if its environment lacks RANK.
"""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pipeline.core.python_command import (
    interpreter_of,
    is_this_python,
    launcher_in,
    program_start,
    with_plain_module_option,
)

_FOLLOWED_LAUNCHERS = (
    *("torchrun", "torch.distributed.run", "torch.distributed.launch"),
    *("accelerate launch", "accelerate-launch", "accelerate.commands.launch"),
)
_MODULE_SWITCHES = ("-m", "--module")
# options without a value, so a module's name may follow them
_SWITCHES = ("standalone", "use_env", "cpu", "multi_gpu", "quiet")
_AS_VARIABLES = {"mixed_precision": "ACCELERATE_MIXED_PRECISION", "cpu": "ACCELERATE_USE_CPU"}
# The options that only say where and how the processes start.
_OF_PROCESSES = re.compile(
    r"nnodes|nproc_per_node|node_rank|master_.*|rdzv_.*|standalone|max_restarts|monitor_interval|use_env|local_addr"
    r"|log_dir|redirects|tee|num_processes|num_machines|machine_rank|main_process_.*|multi_gpu|gpu_ids|quiet"
)
_ASSIGNMENT = re.compile(r"\w+=.*", re.DOTALL)
_SHELL_SYNTAX = re.compile(r"[;&|<>$`*?~(){}#\[\n]")


class ChildCommand(NamedTuple):
    """A program for this process's own interpreter.

    Attributes:
        python: the interpreter with its options, preceded by `env` and variables if the command sets any.
        program: a script, or -m and a module, with their arguments.
        launcher: the launcher that was removed from the command, if any.
        dropped: the launcher's options that were dropped although they might have changed the training.
    """

    python: list[str]
    program: list[str]
    launcher: str | None = None
    dropped: tuple[str, ...] = ()


def child_command(command: Sequence[str], environment: Mapping[str, str], directory: Path) -> ChildCommand | None:
    """Return the program that a command runs with this environment and directory; None if it cannot be followed."""
    words = list(command)
    variables = []
    while words and (words[0] in ("env", "/usr/bin/env", "exec") or _ASSIGNMENT.fullmatch(words[0])):
        word = words.pop(0)
        if "=" in word:
            variables.append(word)
    if not words:
        return None
    words = list(with_plain_module_option(words))
    launcher = launcher_in(words)
    if launcher is None:
        return _of_python(words, variables, environment, directory)
    if launcher not in _FOLLOWED_LAUNCHERS:
        return None
    arguments_start = len(launcher.split())
    if launcher in words[1:]:  # the launcher runs as a module
        arguments_start = words.index(launcher) + 1
    return _of_launcher(launcher, words[arguments_start:], variables)


def _of_python(
    words: list[str], variables: list[str], environment: Mapping[str, str], directory: Path
) -> ChildCommand | None:
    name = os.path.join(directory, words[0]) if os.sep in words[0] else words[0]
    path = shutil.which(name, path=environment.get("PATH"))
    if path is None:
        return None
    if not is_this_python(path):
        interpreter = interpreter_of(path)
        if not interpreter or not is_this_python(shutil.which(interpreter[0], path=environment.get("PATH"))):
            return None
        return ChildCommand(_with_variables(variables, interpreter), [path, *words[1:]])
    start = program_start(words) or len(words)
    program = words[start:]
    is_isolated = bool({"-I", "-E", "-S"} & set(words[1:start]))  # an isolated Python might not find heturun
    is_module = len(program) > 1 and program[0] == "-m"
    if is_isolated or not (is_module or (program and (directory / program[0]).is_file())):
        return None
    return ChildCommand(_with_variables(variables, [path, *words[1:start]]), program)


def _of_launcher(launcher: str, arguments: list[str], variables: list[str]) -> ChildCommand | None:
    is_module = False
    dropped = []
    while arguments and arguments[0].startswith("-"):
        word = arguments.pop(0)
        if word in _MODULE_SWITCHES:
            is_module = True
            continue
        option, equals, value = word.partition("=")
        name = option.lstrip("-").replace("-", "_")
        may_be_value = bool(arguments) and not arguments[0].startswith("-") and not arguments[0].endswith(".py")
        if not equals and name not in _SWITCHES and may_be_value:
            value = arguments.pop(0)
        if name in _AS_VARIABLES:
            variables = [*variables, f"{_AS_VARIABLES[name]}={value or 'true'}"]
        elif not _OF_PROCESSES.fullmatch(name):
            dropped.append(option)
    if not arguments or not (is_module or arguments[0].endswith(".py")):
        return None
    program = ["-m", *arguments] if is_module else arguments
    return ChildCommand(_with_variables(variables, [sys.executable]), program, launcher, tuple(dropped))


def _with_variables(variables: Sequence[str], python: Sequence[str]) -> list[str]:
    return ["env", *variables, *python] if variables else list(python)


def split_shell_line(line: str) -> tuple[list[str], str]:
    """Return the plain words at the start of a shell's command line, and the rest as it stands.

    >>> split_shell_line("python3 sft.py --name 'a b' 2>&1 | tee log")
    (['python3', 'sft.py', '--name', 'a b'], ' 2>&1 | tee log')
    """
    syntax = _SHELL_SYNTAX.search(line)
    ends = [len(line)]
    if syntax is not None:
        ends = [space.start() for space in re.finditer(r"\s", line[: syntax.start()])]
    for end in reversed(ends):
        try:
            return shlex.split(line[:end]), line[end:]
        except ValueError:  # `end` is inside quotes
            continue
    return [], line
