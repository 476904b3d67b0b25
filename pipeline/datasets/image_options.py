"""Apply the options that act on single images to a loaded data set: crop sizes, --auto-augment and --fast-decode."""

from dataclasses import dataclass, replace
from typing import Any

import torch
from torchvision.transforms import v2

from pipeline.core.config.images import ImageConfig
from pipeline.core.options.flags import option
from pipeline.datasets.base import Split, Splits
from pipeline.datasets.fast_decode import DecodedCrop, Undecoded
from pipeline.datasets.image_io import EncodedImages
from pipeline.datasets.images import Images
from pipeline.datasets.transforms import Chain, Image, RandomResizedCrop, ResizeAndCrop, Step
from pipeline.errors import UserError
from pipeline.loading.seeding import seeded_for_loading

NEEDS_OF_FAST_DECODE = "it needs image files that are larger than thumbnails"


@dataclass(frozen=True)
class Policy:
    """One of torchvision's augmentation policies, drawing from the image's own generator."""

    transform: Any

    def __call__(self, image: Image, generator: torch.Generator) -> Image:
        with seeded_for_loading(int(torch.randint(2**32, (), generator=generator))):
            return self.transform(image)


def make_policy(name: str, *, ra_magnitude: int) -> Policy:
    """Return the policy of --auto-augment, as torchvision's reference script builds it."""
    bilinear = v2.InterpolationMode.BILINEAR
    if name == "ta_wide":
        return Policy(v2.TrivialAugmentWide(interpolation=bilinear))
    if name == "ra":
        return Policy(v2.RandAugment(magnitude=ra_magnitude, interpolation=bilinear))
    if name == "augmix":
        return Policy(v2.AugMix(interpolation=bilinear))
    return Policy(v2.AutoAugment(v2.AutoAugmentPolicy(name), interpolation=bilinear))


def with_image_options(splits: Splits, config: ImageConfig, *, dataset: str) -> Splits:
    """Return the splits of `dataset` with the transforms that `config` asks for.

    Raises:
        UserError: an option does not apply to these data.
    """
    train = splits.train
    val = splits.val
    if config.skip_damaged and not (isinstance(train.inputs, Images) and isinstance(train.inputs.read, EncodedImages)):
        raise _not_applicable("skip_damaged", dataset, "heturun does not decode this data set's images")
    if config.train_crop_size is not None:
        train = _with_train_crop(train, config.train_crop_size, dataset)
    if config.fast_decode:
        train = _with_fast_decode(train, dataset, as_pil=config.auto_augment is not None)
    if config.auto_augment is not None:
        *steps, normalise = _steps(train, "auto_augment", dataset)
        policy = make_policy(config.auto_augment, ra_magnitude=config.ra_magnitude)
        train = _with_steps(train, (*steps, policy, normalise))
    if val is not None and (config.val_crop_size or config.val_resize_size):
        val = _with_val_crop(val, config, dataset)
    return Splits(train, val)


def _not_applicable(field: str, dataset: str, reason: str) -> UserError:
    return UserError(f"{option(field)} cannot be used with --dataset {dataset}: {reason}; remove the option")


def _steps(split: Split, field: str, dataset: str) -> tuple[Step, ...]:
    """Return the transforms of a built-in data set; the last one normalises."""
    if not isinstance(split.inputs, Images):
        raise _not_applicable(field, dataset, "heturun does not transform its images")
    transform = split.inputs.transform
    return transform.steps if isinstance(transform, Chain) else (transform,)


def _with_steps(split: Split, steps: tuple[Step, ...], **changes: Any) -> Split:
    assert isinstance(split.inputs, Images)
    return replace(split, inputs=replace(split.inputs, transform=Chain(steps), **changes))


def _with_train_crop(train: Split, size: int, dataset: str) -> Split:
    crop, *steps = _steps(train, "train_crop_size", dataset)
    if isinstance(crop, RandomResizedCrop):
        return _with_steps(train, (replace(crop, size=size), *steps))
    if isinstance(crop, ResizeAndCrop):
        return _with_steps(train, (ResizeAndCrop(size, size), *steps))
    raise _not_applicable("train_crop_size", dataset, "all its images have the size set by --image-size")


def _with_val_crop(val: Split, config: ImageConfig, dataset: str) -> Split:
    field = "val_crop_size" if config.val_crop_size else "val_resize_size"
    crop, *steps = _steps(val, field, dataset)
    if not isinstance(crop, ResizeAndCrop):
        raise _not_applicable(field, dataset, "all its images have the size set by --image-size")
    size = config.val_crop_size or crop.size
    resize = config.val_resize_size or round(size * crop.resize / crop.size)
    if resize < size:
        raise UserError(
            f"--val-resize-size {resize} is smaller than the validation crop of {size} pixels; "
            f"use {size} or more, or a smaller --val-crop-size"
        )
    return _with_steps(val, (ResizeAndCrop(resize, size), *steps))


def allows_fast_decode(train: Split) -> bool:
    """Return whether these are image files that are cropped at random."""
    if not (isinstance(train.inputs, Images) and isinstance(train.inputs.read, EncodedImages)):
        return False
    transform = train.inputs.transform
    return isinstance(transform, Chain) and isinstance(transform.steps[0], RandomResizedCrop)


def _with_fast_decode(train: Split, dataset: str, *, as_pil: bool) -> Split:
    crop, *steps = _steps(train, "fast_decode", dataset)
    if not allows_fast_decode(train):
        raise _not_applicable("fast_decode", dataset, NEEDS_OF_FAST_DECODE)
    assert isinstance(train.inputs, Images)
    files = train.inputs.read
    assert isinstance(files, EncodedImages) and isinstance(crop, RandomResizedCrop)
    return _with_steps(train, (DecodedCrop(crop, as_pil=as_pil), *steps), read=Undecoded(files))
