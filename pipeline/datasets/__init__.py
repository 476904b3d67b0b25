"""Data sets by name: `load("digits", seed=0)` returns the training and the validation split.

registry.py lists the names. Modules are imported on demand, so preparing text needs no torch, and BERT no torchvision.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from pipeline.core import registry as core_registry
from pipeline.core.lazy_import import exports
from pipeline.core.plugins import is_plugin
from pipeline.datasets.registry import DATASETS, PHOTOS
from pipeline.errors import UserError

if TYPE_CHECKING:
    from pipeline.datasets.base import Options, Split, Splits
    from pipeline.datasets.io_benchmark import test_io
    from pipeline.loading.loader_options import LoaderOptions

__all__ = ["DATASETS", "PHOTOS", "Options", "Split", "Splits", "load", "test_io"]
__getattr__ = exports(
    __name__,
    {
        "test_io": "pipeline.datasets.io_benchmark",
        **dict.fromkeys(("Options", "Split", "Splits"), "pipeline.datasets.base"),
    },
)


def load(
    name: str,
    *,
    kind: str = "images",
    data_dir: str | Path | None = None,
    loaders: LoaderOptions | None = None,
    **options: Any,
) -> Splits:
    """Load a built-in data set of that `kind` ("images" or "tokens"), or a user's (FILE.py:NAME).

    `options` are the fields of `Options`. `loaders` says whether a user's data set is to be read in loader processes.

    Raises:
        UserError: an unknown name, a missing directory, damaged files, or a vocabulary or length that does not fit.
    """
    from pipeline.datasets.base import Options

    directory = None if data_dir is None else Path(data_dir)
    load_options = Options(data_dir=directory, **options)
    if is_plugin(name):
        from pipeline.datasets.user_dataset import load_user_dataset

        return load_user_dataset(name, load_options, loaders)
    table = DATASETS[kind]
    if name not in table:
        near = core_registry.did_you_mean(name, table)
        raise UserError(f"unknown dataset {name!r} for {kind}; choose from {', '.join(table)}{near}")
    splits: Splits = core_registry.load(table[name])(load_options)
    return splits
