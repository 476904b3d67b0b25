"""ImageNet in any form of `layouts.py`: below --data DIR, or in IMAGENET_TRAIN_ROOT and IMAGENET_VAL_ROOT.

(J. Deng et al., ImageNet: A Large-Scale Hierarchical Image Database, 2009.) A subset is accepted, with a warning.
"""

from dataclasses import replace
from pathlib import Path

from pipeline.datasets.base import Labels, Options, Split, Splits, existing_directory, required_data_dir
from pipeline.datasets.vision.imagefolder import from_sources, report_unread, sources_below
from pipeline.datasets.vision.layouts import VALIDATION, Source, source_in

CLASSES = 1000
IMAGES = {"training": 1_281_167, "validation": 50_000}  # split sizes in ILSVRC 2012
_REMEDY = (
    "pass --data DIR with train/<class>/*.JPEG and val/ in it, or with *train*.tar or *train*.parquet, or set "
    "IMAGENET_TRAIN_ROOT and IMAGENET_VAL_ROOT"
)


def load(options: Options) -> Splits:
    """Load ImageNet, by default at 224 pixels; warn if there are no validation images."""
    if options.data_dir is None:
        train, val = _sources_in_environment(options)
        report_unread(None, (train, val), options)
    else:
        train, val = sources_below(options, (VALIDATION,), what="imagenet", remedy=_REMEDY)
    if train is not None and val is None and options.validation:
        options.warn(f"imagenet: no validation images beside {train.directory}; training continues without validation")
    splits = from_sources(train, val, replace(options, image_size=options.image_size or 224))
    if train is not None:
        _compare_counts(splits.train, "training", train.directory, options)
    if val is not None and splits.val is not None:
        _compare_counts(splits.val, "validation", val.directory, options)
    return splits


def _compare_counts(split: Split, kind: str, directory: Path, options: Options) -> None:
    """Warn unless a split has as many images and classes as ImageNet's."""
    assert isinstance(split.targets, Labels)
    classes = len(split.targets.labels.unique())  # type: ignore[no-untyped-call]
    if (split.size, classes) == (IMAGES[kind], CLASSES):
        return
    found = f"{split.size:,}"
    if split.size != IMAGES[kind]:
        direction = "more" if split.size > IMAGES[kind] else "fewer"
        found += f" ({abs(split.size - IMAGES[kind]):,} {direction})"
    options.warn(
        f"warning: ImageNet has {IMAGES[kind]:,} {kind} images in {CLASSES:,} classes, but {directory} has {found} in "
        f"{classes:,}; unless that is intended, check the download"
    )


def _sources_in_environment(options: Options) -> tuple[Source | None, Source | None]:
    train_root = options.environment.get("IMAGENET_TRAIN_ROOT")
    val_root = options.environment.get("IMAGENET_VAL_ROOT")
    train = None
    if train_root or options.training or not val_root:
        train = source_in(required_data_dir(Path(train_root) if train_root else None, what="imagenet", remedy=_REMEDY))
    if not val_root:
        return train, None
    return train, source_in(existing_directory(Path(val_root).expanduser(), what="IMAGENET_VAL_ROOT", remedy=_REMEDY))
