"""Argument parsing shared by the subcommands."""

from __future__ import annotations

import os
import sys
from argparse import REMAINDER, Namespace, RawDescriptionHelpFormatter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, override

from pipeline.core.limits import MAX_PROCESSES_PER_HOST, check_limit
from pipeline.core.options.argparser import Parser, torchrun_option_error
from pipeline.core.python_command import with_interpreter, with_split_entry, with_trainer_entry
from pipeline.core.training_script import TrainingScript, explain_unrecognised, find_training_script
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.launch.cluster_config import Cluster


class CommandParser(Parser):
    """Parser of heturun's own options. If a command follows them, it says where the command's options belong."""

    @override
    def _misplaced(self, arguments: Sequence[str]) -> str | None:
        if not any(action.nargs == REMAINDER for action in self._actions):
            return None
        from pipeline.settings import FLAGS

        of_scripts = {spelling for flag in FLAGS for spelling in (*flag.spellings, *flag.negations)}
        for argument in arguments:
            name = argument.partition("=")[0]
            if name in of_scripts:
                return f"{name} is a training option; pass it after the script: heturun ... python3 SCRIPT {name} ..."
            if name == "-m":
                return "-m is an option of Python; write heturun ... python3 -m MODULE"
        return torchrun_option_error(arguments)


def subcommand_parser(name: str, *, usage: str, about: str | None, epilog: str) -> Parser:
    """Return the parser for `heturun NAME`. Errors are one line with status 2; options cannot be abbreviated."""
    return CommandParser(
        prog=f"heturun {name}", usage=usage, description=about, epilog=epilog, allow_abbrev=False,
        formatter_class=RawDescriptionHelpFormatter,
    )  # fmt: skip


def add_trainer_option(parser: Parser) -> None:
    parser.add_argument(
        "--trainer", action="store_true", help="run COMMAND, an unchanged transformers or TRL script, with heturun"
    )


def with_python(options: Namespace, command: Sequence[str]) -> list[str]:
    """Return a command in which python3 runs a bare script, as under torchrun."""
    given = [text.removeprefix("PATH=") for text in getattr(options, "env", ()) if text.startswith("PATH=")]
    directories = [os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath), *given]
    return with_interpreter(command, path=os.pathsep.join(directories))


def worker_command(options: Namespace, command: Sequence[str]) -> list[str]:
    """Return the command that a worker runs: the typed one with its interpreter, adapted for --trainer or --split."""
    command = with_python(options, command)
    is_split = getattr(options, "split", False)
    if not (options.trainer or is_split):
        return list(command)
    in_image = getattr(options, "print", None) == "k8s"  # other hosts have this Python at the same path
    with_entry = with_split_entry if is_split else with_trainer_entry
    return with_entry(command, python="python3" if in_image else sys.executable)


def without_dashes(command: Sequence[str]) -> Sequence[str]:
    """Strip a leading `--` from the arguments that argparse.REMAINDER collected."""
    return command[1:] if command[:1] == ["--"] else command


def require_training_script(command: Sequence[str], *, to: str) -> TrainingScript:
    """Return the training script of a command.

    Args:
        to: the action to name in the error, such as "simulate".

    Raises:
        UserError: the command has no training script.
    """
    script = find_training_script(command, Path())
    if script is not None:
        return script
    candidate = next((word for word in command if word.endswith(".py")), None)
    if candidate is None:
        raise UserError(f"nothing to {to}; put the command after the options, e.g. -- python3 train_resnet.py")
    raise UserError(f"cannot {to}: {explain_unrecognised(Path(candidate))}")


def cluster_from_options(options: Namespace, *, most_workers: int = MAX_PROCESSES_PER_HOST) -> Cluster | None:
    """Return the cluster that -c or -w describes, or None if neither is given. `most_workers` limits -w.

    Raises:
        UserError: both are given, or a value is invalid.
    """
    from heturun.launch.cluster_config import load_cluster, this_machine

    if options.config is not None and options.workers is not None:
        raise UserError("-w cannot be combined with -c; change `workers` in that file")
    if options.workers is not None and options.workers < 1:
        raise UserError(f"-w {options.workers}: expected at least one worker; try -w 4")
    check_limit("-w", options.workers or 0, most_workers)
    if options.config is not None:
        return load_cluster(options.config)
    return None if options.workers is None else this_machine(workers=options.workers, servers=0)
