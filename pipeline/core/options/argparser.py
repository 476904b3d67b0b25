"""Argument parser for all commands: a usage error is one line with a suggestion, and exit status 2."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Any, NoReturn

from typing_extensions import override

from pipeline.core.registry import nearest
from pipeline.errors import shorten_message

# What other training scripts call an option -> heturun's name, where the spelling is too far off for a guess.
_USUAL_NAMES = {"--lr": "--learning-rate", "--wd": "--weight-decay", "--arch": "--model"}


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

    def _unknown(self, arguments: Sequence[str]) -> str:
        argument = next((argument for argument in arguments if argument.startswith("-")), arguments[0])
        if argument == "--replan":
            return "--replan is the launcher's; give it before the command, as in heturun -w 4 --replan python3 SCRIPT"
        known = [name for action in self._actions for name in action.option_strings]
        name = argument.partition("=")[0]
        near = _USUAL_NAMES[name] if _USUAL_NAMES.get(name) in known else nearest(name, known)
        remedy = f"did you mean {near}?" if near else "--help lists the options"
        return f"unknown {'option' if argument.startswith('-') else 'argument'} {argument}; {remedy}"
