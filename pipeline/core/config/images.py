"""Config of how train_resnet.py reads and augments images, and of the moving average of the weights.

The options of the recipe have the names and the meanings that they have in torchvision's reference script,
references/classification/train.py.
"""

from dataclasses import dataclass
from typing import override

from pipeline.core.config.base import Config
from pipeline.core.options.flags import flag
from pipeline.core.options.needs import Need
from pipeline.errors import UserError

_RESNET = ("resnet",)
RA_MAGNITUDE = 9
MAX_RA_MAGNITUDE = 30
EMA_STEPS = 32
EMA_DECAY = 0.99998
_RAND_AUGMENT = Need.one_of(
    "auto_augment", ["ra"], "--ra-magnitude has no effect by itself", "also set --auto-augment ra"
)
_BUILT_IN_LOSS = Need.not_given(
    "loss", "--label-smoothing cannot be used with --loss: smooth the labels in the loss function instead"
)
_AVERAGE = Need(
    "model_ema", bool, "--model-ema-steps and --model-ema-decay have no effect by themselves", "also set --model-ema"
)


@dataclass(frozen=True, kw_only=True)
class ImageConfig(Config):
    """How images are read, cropped and augmented, and how their labels are softened."""

    val_labels: str | None = flag(
        None,
        "label file for validation images that are not in class directories (default: "
        "the ImageNet devkit or Kaggle's label file in --data)",
        group="images",
        metavar="FILE",
        tasks=_RESNET,
    )
    skip_damaged: int = flag(0, "skip up to N images that cannot be decoded, and report them", ge=0, tasks=_RESNET)
    fast_decode: bool = flag(
        False, "decode and resize training images faster; their pixels differ slightly", tasks=_RESNET
    )
    train_crop_size: int | None = flag(
        None, "side length of the training crops (default: --image-size)", ge=1, tasks=_RESNET
    )
    val_crop_size: int | None = flag(
        None, "side length of the validation crops (default: --image-size)", ge=1, tasks=_RESNET
    )
    val_resize_size: int | None = flag(
        None, "shorter side of validation images before cropping (default: 256 for 224 px crops)", ge=1, tasks=_RESNET
    )
    auto_augment: str | None = flag(
        None,
        "augmentation policy: TrivialAugment, RandAugment, AugMix, or an AutoAugment policy",
        choices=("ta_wide", "ra", "augmix", "imagenet", "cifar10"),
        tasks=_RESNET,
    )
    ra_magnitude: int = flag(
        RA_MAGNITUDE, "strength of RandAugment, from 0 to 30", ge=0, tasks=_RESNET, needs=(_RAND_AUGMENT,)
    )
    random_erase: float = flag(0.0, "probability of erasing a rectangle of an image", metavar="P", ge=0, tasks=_RESNET)
    mixup_alpha: float = flag(0.0, "Mixup's alpha; 0: off", ge=0, tasks=_RESNET)
    cutmix_alpha: float = flag(
        0.0, "CutMix's alpha; if Mixup is also on, each micro-batch uses one of them at random", ge=0, tasks=_RESNET
    )
    label_smoothing: float = flag(
        0.0, "label smoothing of the cross-entropy", ge=0, tasks=_RESNET, needs=(_BUILT_IN_LOSS,)
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.random_erase > 1:
            raise UserError(f"--random-erase {self.random_erase:g}: expected a probability from 0 to 1")
        if self.label_smoothing >= 1:
            raise UserError(
                f"--label-smoothing {self.label_smoothing:g}: expected a number that is at least 0 and less than 1"
            )
        if self.ra_magnitude > MAX_RA_MAGNITUDE:
            raise UserError(f"--ra-magnitude {self.ra_magnitude}: expected 0 to {MAX_RA_MAGNITUDE}")


@dataclass(frozen=True, kw_only=True)
class WeightAverageConfig(Config):
    """The exponential moving average (EMA) of the weights."""

    model_ema: bool = flag(
        False,
        "keep a moving average of the weights; it is validated too, and is what --export writes",
        group="moving average of the weights",
        tasks=_RESNET,
    )
    model_ema_steps: int = flag(
        EMA_STEPS, "optimiser steps between updates of the average", ge=1, tasks=_RESNET, needs=(_AVERAGE,)
    )
    model_ema_decay: float = flag(
        EMA_DECAY,
        "decay of the moving average; as in torchvision, (1 - decay) is scaled by "
        "(global batch size x --model-ema-steps / --epochs)",
        ge=0,
        tasks=_RESNET,
        needs=(_AVERAGE,),
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.model_ema_decay >= 1:
            raise UserError(
                f"--model-ema-decay {self.model_ema_decay:g}: expected a number that is at least 0 and less than 1"
            )
