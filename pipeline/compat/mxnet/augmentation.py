"""Translate MXNet's augmentation flags to the fields of `pipeline.datasets.recordio.augment.Augmentation`."""

from typing import Any

from pipeline.compat.mxnet.flags import MxArgs
from pipeline.compat.mxnet.translate import parse_image_shape
from pipeline.errors import UserError

SAME_NAME = (  # flags whose field has the same name
    "max_random_scale", "min_random_scale", "min_random_area", "max_random_area", "min_crop_size", "max_crop_size",
    "brightness", "contrast", "saturation", "pca_noise", "fill_value",
)  # fmt: skip
RENAMED = {
    "max_random_rotate_angle": "max_rotate_angle",
    "max_random_shear_ratio": "max_shear_ratio",
    "max_random_aspect_ratio": "max_aspect_ratio",
    "min_random_aspect_ratio": "min_aspect_ratio",
    "max_random_h": "random_h",
    "max_random_s": "random_s",
    "max_random_l": "random_l",
    "pad_size": "pad",
}
SWITCHES = {"random_crop": "rand_crop", "random_mirror": "rand_mirror", "random_resized_crop": "random_resized_crop"}


def for_training(args: MxArgs) -> dict[str, Any]:
    """Return the `Augmentation` fields for training images."""
    values = for_validation(args) | {name: args[name] for name in SAME_NAME}
    values |= {ours: args[theirs] for theirs, ours in RENAMED.items()}
    return values | {ours: bool(args[theirs]) for theirs, ours in SWITCHES.items()}


def for_validation(args: MxArgs) -> dict[str, Any]:
    """Return the `Augmentation` fields for validation images, which are centre-cropped and normalised."""
    return {
        "data_shape": tuple(parse_image_shape(args)),
        "mean": _colour(args, "rgb_mean"),
        "std": _colour(args, "rgb_std"),
    }


def _colour(args: MxArgs, name: str) -> tuple[float, ...]:
    text = args[name]
    try:
        red, green, blue = map(float, text.split(","))
    except ValueError:
        raise UserError(
            f"--{name.replace('_', '-')} {text}: expected three numbers, for red, green and blue; try 1,1,1"
        ) from None
    return red, green, blue
