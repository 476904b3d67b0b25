"""Keep `import datasets` working both for released heturun scripts and for users of Hugging Face's package.

heturun's data sets live in `pipeline.datasets`; new code imports them from there. This directory is not installed,
but it comes first on `sys.path` for every script in the checkout and would hide Hugging Face's package of the same
name. So where that package is installed, this module replaces itself with it. Either way it adds our old names:

    DATASETS, PHOTOS, Options, Splits, test_io     ours
    load(...), Split(inputs=...)                   ours
    load.load_dataset, Split.TRAIN, Split("dev")   Hugging Face's, like every other name

Old submodule paths such as `datasets.wordpiece` are served by `pipeline.legacy.hook`.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

from pipeline import datasets as _ours

_OLD_NAMES = ("DATASETS", "PHOTOS", "Options", "Split", "Splits", "load", "test_io")
_NOT_INSTALLED = "Hugging Face's `datasets` is not installed (this is heturun's datasets/); run: pip install datasets"

__all__ = list(_OLD_NAMES)


def _find_hugging_face() -> ModuleSpec | None:
    """Return the spec of Hugging Face's package, passing over every other `datasets` directory on the path."""
    for entry in sys.path:
        spec = PathFinder.find_spec(__name__, [entry])
        if spec is not None and spec.origin and Path(spec.origin).with_name("arrow_dataset.py").is_file():
            return spec
    return None


class _CallableLoadModule(ModuleType):
    """Type of Hugging Face's submodule `datasets.load`, which makes calling it call our function `load`."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return _ours.load(*args, **kwargs)


def _combined_split(their_split: type) -> type:
    """Return a subclass of Hugging Face's `Split` that builds our `Split` when it is given our keywords."""

    class SplitType(type):
        def __call__(cls, *args: Any, **kwargs: Any) -> Any:
            return (_ours.Split if kwargs.keys() - {"name"} else their_split)(*args, **kwargs)

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, their_split | _ours.Split)

    return SplitType("Split", (their_split,), {"__module__": __name__, "__doc__": their_split.__doc__})


def _hand_over(spec: ModuleSpec) -> None:
    """Import Hugging Face's package in place of this module, and add our old names to it."""
    assert spec.loader is not None
    theirs = sys.modules[__name__] = module_from_spec(spec)
    spec.loader.exec_module(theirs)
    their_getattr = vars(theirs).get("__getattr__")

    def find(name: str) -> Any:
        if name in _OLD_NAMES:
            return getattr(_ours, name)
        if their_getattr is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return their_getattr(name)

    vars(theirs).update(__getattr__=find, Split=_combined_split(theirs.Split))
    theirs.load.__class__ = _CallableLoadModule
    theirs.__path__.append(str(Path(__file__).parent))  # for `python -m datasets.prepare_wiki`


class _PlaceholderType(type):
    """Metaclass of stand-ins for Hugging Face's classes, which support nothing but `isinstance`.

    transformers takes any importable `datasets` for Hugging Face's, and its Trainer then evaluates
    `isinstance(data, datasets.Dataset)`.
    """

    def __call__(cls, *args: Any, **kwargs: Any) -> NoReturn:
        raise ModuleNotFoundError(_NOT_INSTALLED, name=__name__)

    def __getattr__(cls, name: str) -> NoReturn:
        raise AttributeError(f"{cls.__name__}.{name}: {_NOT_INSTALLED}")


Dataset = _PlaceholderType("Dataset", (), {})
IterableDataset = _PlaceholderType("IterableDataset", (), {})


def __getattr__(name: str) -> Any:
    if name in _OLD_NAMES:
        return getattr(_ours, name)
    if name in ("load_dataset", "load_from_disk"):  # `from datasets import ...` hides an AttributeError's message
        raise ModuleNotFoundError(_NOT_INSTALLED, name=__name__)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}: {_NOT_INSTALLED}")


if (_spec := _find_hugging_face()) is not None:
    _hand_over(_spec)
