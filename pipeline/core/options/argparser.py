"""How all programs read their words: a mistake is one line, with the option that may have been meant, and status 2."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Any, NoReturn

from pipeline.core.registry import nearest
from pipeline.errors import shorten_message


class Parser(argparse.ArgumentParser):
    """An ArgumentParser whose every complaint is one line, with the nearest option, and exit status 2."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.format_error(message)}\n")

    def format_error(self, message: str) -> str:
        """The line that says so."""
        return f"{self.prog}: error: {shorten_message(' '.join(message.split()))}"

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        parsed, unknown = self.parse_known_args(args, namespace)
        if unknown:
            self.error(self._unknown(unknown))
        return parsed

    def _unknown(self, words: Sequence[str]) -> str:
        word = next((word for word in words if word.startswith("-")), words[0])
        known = [name for action in self._actions for name in action.option_strings]
        near = nearest(word.split("=")[0], known)
        remedy = f"did you mean {near}?" if near else "--help lists the options"
        return f"unknown {'option' if word.startswith('-') else 'argument'} {word}; {remedy}"
