"""Argument parser for all commands: a usage error is one line with a suggestion, and exit status 2."""

import argparse
from collections.abc import Sequence
from typing import Any, NoReturn, override

from pipeline.core.registry import nearest
from pipeline.errors import shorten_message

# What other training scripts call an option -> heturun's name, where the spelling is too far off for a guess.
_USUAL_NAMES = {"--lr": "--learning-rate", "--wd": "--weight-decay", "--arch": "--model"}
# The launcher's options, which a training script does not have.
LAUNCHER_OPTIONS = (
    *("-w", "-c", "--config", "-s", "--servers", "-i", "--identity", "--identify", "--launcher", "--log-dir", "--env"),
    *("--trainer", "--split", "--ddp", "--max-restarts", "--no-standby", "--start-afresh", "--version"),
    *("--replan", "--replan-after", "--wait-for-hosts", "--invite", "--public-address", "--listen", "--relay"),
    *("--key-file", "--print", "--image", "--volume", "--pod-cpus", "--pod-memory"),
)
# torchrun's options -> what to write instead.
_TORCHRUN_OPTIONS = {
    "--nproc-per-node": "use -w N before the script, as in heturun -w 2 train.py",
    "--nnodes": "list the hosts in a cluster file and use -c FILE.yml before the script, or -w N on one machine",
    **dict.fromkeys(
        ("--standalone", "--node-rank", "--master-addr", "--master-port", "--rdzv-backend", "--rdzv-endpoint"),
        "remove it, since heturun starts and connects the workers of all hosts",
    ),
}


def launcher_option_error(arguments: Sequence[str]) -> str | None:
    """Return the error for an option of heturun's launcher or of torchrun among a script's unknown arguments."""
    for argument in arguments:
        name = argument.partition("=")[0]
        if name in LAUNCHER_OPTIONS:
            return f"{name} is an option of the launcher; pass it before the script: heturun {name} ... python3 SCRIPT"
    return torchrun_option_error(arguments)


def torchrun_option_error(arguments: Sequence[str]) -> str | None:
    """Return the error for an option of torchrun among unknown arguments."""
    typed = {argument.partition("=")[0] for argument in arguments}
    for option, remedy in _TORCHRUN_OPTIONS.items():
        for name in (option, f"--{option[2:].replace('-', '_')}"):
            if name in typed:
                return f"{name} is an option of torchrun; {remedy}"
    return None


class Parser(argparse.ArgumentParser):
    """An ArgumentParser that reports errors in one line, and suggests the nearest option for an unknown one."""

    @override
    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.format_error(message)}\n")

    def format_error(self, message: str) -> str:
        """Return the line to print for an error message."""
        return f"{self.prog}: error: {shorten_message(' '.join(message.split()))}"

    @override
    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        parsed, unknown = self.parse_known_args(args, namespace)
        if unknown:
            self.error(self._unknown(unknown))
        return parsed

    def _misplaced(self, arguments: Sequence[str]) -> str | None:
        """Return the error if one of these unknown arguments belongs to another program, or else None."""
        return launcher_option_error(["--replan"]) if "--replan" in arguments else None

    def _unknown(self, arguments: Sequence[str]) -> str:
        misplaced = self._misplaced(arguments)
        if misplaced is not None:
            return misplaced
        argument = next((argument for argument in arguments if argument.startswith("-")), arguments[0])
        known = [name for action in self._actions for name in action.option_strings]
        name = argument.partition("=")[0]
        near = _USUAL_NAMES[name] if _USUAL_NAMES.get(name) in known else nearest(name, known)
        remedy = f"did you mean {near}?" if near else "--help lists the options"
        return f"unknown {'option' if argument.startswith('-') else 'argument'} {argument}; {remedy}"
