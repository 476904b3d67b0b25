"""Forwards the names of released scripts to `pipeline.datasets`."""

from typing import Any

from pipeline import datasets as _ours


def __getattr__(name: str) -> Any:
    return getattr(_ours, name)
