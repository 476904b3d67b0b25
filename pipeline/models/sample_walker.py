"""The traversal of a user's sample that all data fingerprints share, and the rule for which values are paths.

>>> [is_path(text) for text in ("train/cat", "/数据/猫", "数据/猫.jpg", "my photos/1.png")]
[True, True, True, True]
>>> [is_path(text) for text in ("positive", "今天天气很好", "约3/4的人同意", "<s>yes</s>", "this and/or that")]
[False, False, False, False, False]
"""

import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

_EXTENSION = r"\.[A-Za-z][A-Za-z0-9]{1,3}"
# A path with spaces is absolute, or ends with a file's extension.
_PATH_SHAPE = re.compile(rf"\S*/\S*|/[\w.].*|[^/\n]*/.*{_EXTENSION}")
_CLEAR_PATH = re.compile(rf"(\.{{0,2}}|~|[a-z0-9]+:/)/.*|.*({_EXTENSION}|/)")
_MAX_PATH_LENGTH = 1024


def has_path_shape(text: str) -> bool:
    """Whether a text has a slash, and is not a sentence of a language that is written with spaces."""
    return "/" in text and len(text) <= _MAX_PATH_LENGTH and _PATH_SHAPE.fullmatch(text) is not None


def is_path(value: Any) -> bool:
    """Whether a value names a file, and so may differ between hosts that have the same data."""
    if not isinstance(value, str):
        return isinstance(value, os.PathLike)
    if not has_path_shape(value):
        return False
    may_be_prose = not value.isascii() or "</" in value
    return not may_be_prose or _CLEAR_PATH.fullmatch(value) is not None


class SampleWalker:
    """Visits the values of a sample. `column` is the key of the innermost mapping around a value.

    Each subclass computes a checksum that is stored, so the order of the visits must not change.
    """

    def add(self, value: Any, column: str = "") -> None:
        if isinstance(value, str):
            self.add_text(value)
        elif isinstance(value, list | tuple):
            self.add_sequence(value, column)
        elif isinstance(value, Tensor):
            self.add_tensor(value, column)
        elif isinstance(value, Mapping):
            self.add_mapping(value)
        else:
            self.add_other(value, column)

    def add_mapping(self, values: Mapping[Any, Any]) -> None:
        for key in sorted(values, key=str):  # the keys' order may come from a set
            self.add_key(str(key))
            self.add(values[key], str(key))

    def add_sequence(self, values: Sequence[Any], column: str) -> None:
        for value in values:
            self.add(value, column)

    def add_key(self, key: str) -> None:
        """Add the key of the next value; by default, keys do not count."""

    def add_text(self, text: str) -> None:
        self.add_other(text, "")

    def add_tensor(self, tensor: Tensor, column: str) -> None:
        raise NotImplementedError

    def add_other(self, value: Any, column: str) -> None:
        """Add a number, an array, an image or any other object."""
        raise NotImplementedError
