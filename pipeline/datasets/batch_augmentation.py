"""Random erasing, Mixup and CutMix: torchvision's transforms, on normalised micro-batches and on their device.

    first stage    images ── erase ── mix ──► ...
    last stage     labels ─────────── mix ──► probabilities

The stages exchange nothing. Both seed the mixing by the micro-batch's first sample, and so draw the same weights.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torchvision.transforms import v2

from pipeline.core.config.images import ImageConfig
from pipeline.datasets.base import Split
from pipeline.errors import UserError
from pipeline.loading.damaged import readable_samples
from pipeline.loading.loader import Batch
from pipeline.loading.seeding import seeded_for_sample

ERASING = 2  # IDs of random-number streams, distinct from the IDs in `seeding.py`
MIXING = 3

Keys = Sequence[tuple[int, int]]


@dataclass(frozen=True, kw_only=True)
class BatchAugmentation:
    """Augments the training micro-batches of images, (samples, channels, height, width), and their labels.

    Attributes:
        size: the images' height and width.
        labels_travel: whether the inputs are (images, labels) and the targets only weights, as for a cut model.
        targets_have_images: whether the targets are (labels, images), as for --loss.
        checks_labels: whether to look for ignored labels, which waits for the device.
    """

    config: ImageConfig
    seed: int
    size: tuple[int, int]
    num_classes: int | None
    labels_travel: bool = False
    targets_have_images: bool = False
    checks_labels: bool = False

    @staticmethod
    def of(config: ImageConfig, train: Split, *, seed: int) -> BatchAugmentation | None:
        """Return the augmentation that `config` asks for, if any.

        Raises:
            UserError: the samples are not images, or the labels cannot be mixed.
        """
        mixes = config.mixup_alpha or config.cutmix_alpha
        if not (mixes or config.random_erase):
            return None
        (inputs,) = readable_samples(train.inputs, 1)
        if len(inputs) != 1 or inputs[0].dim() != 3 or not inputs[0].is_floating_point():
            raise UserError(
                "--random-erase, --mixup-alpha and --cutmix-alpha need floating-point images of shape (channels, "
                f"height, width), but an input is {inputs[0].dtype} {tuple(inputs[0].shape)}; remove these options"
            )
        (targets,) = readable_samples(train.targets, 1)
        label, *others = targets
        is_class = label.dim() == 0 and train.num_classes is not None
        is_distribution = label.is_floating_point() and label.shape == (train.num_classes,)
        if mixes and (others or not (is_class or is_distribution)):
            raise UserError(
                f"--mixup-alpha and --cutmix-alpha need one class label per image, but got a {label.dtype} label "
                f"of shape {tuple(label.shape)}; remove these options"
            )
        _, height, width = inputs[0].shape
        return BatchAugmentation(config=config, seed=seed, size=(height, width), num_classes=train.num_classes)

    def inputs(self, batch: Batch, keys: Keys) -> Batch:
        """Return the first stage's micro-batch of the samples `keys`, augmented."""
        images, *labels = batch
        if self.labels_travel:
            labels = [self._labels(labels[0], keys), *labels[1:]]
        return (self._images(images, keys), *labels)

    def targets(self, batch: Batch, keys: Keys) -> Batch:
        """Return the last stage's micro-batch of the samples `keys`, augmented to match `inputs`."""
        if self.labels_travel:
            return batch
        labels, *rest = batch
        if self.targets_have_images:
            rest[-1] = self._images(rest[-1], keys)
        return (self._labels(labels, keys), *rest)

    def _images(self, images: Tensor, keys: Keys) -> Tensor:
        if self.config.random_erase:
            images = self._erased(images, keys)
        if not self._mixes:
            return images
        if images.shape[2:] != self.size:
            raise UserError(
                f"--mixup-alpha and --cutmix-alpha need images of the same size, but some have {self.size} pixels and "
                f"others {tuple(images.shape[2:])}; resize them"
            )
        no_labels = torch.empty(len(images), 0, device="cpu")
        return self._mixed(images, no_labels, keys)[0]

    def _erased(self, images: Tensor, keys: Keys) -> Tensor:
        erasing = v2.RandomErasing()
        images = images.clone()  # the batch may be a view of the data set
        with seeded_for_sample(self.seed, ERASING, keys[0]):
            is_chosen = torch.rand(len(images), device="cpu") < self.config.random_erase
            for row in torch.nonzero(is_chosen)[:, 0].tolist():
                box = erasing.make_params([images[row]])
                if box["v"] is not None:  # `erasing.transform` would copy the zeros from the host, and so wait
                    images[row, :, box["i"] : box["i"] + box["h"], box["j"] : box["j"] + box["w"]].zero_()
        return images

    def _labels(self, labels: Tensor, keys: Keys) -> Tensor:
        if not self._mixes:
            return labels
        if labels.dim() == 1:
            if self.checks_labels and labels.min() < 0:
                raise UserError(
                    f"--mixup-alpha and --cutmix-alpha do not support negative labels (got {labels.min()}); remove them"
                )
            labels = torch.nn.functional.one_hot(labels.long(), self.num_classes or -1)
        no_pixels = torch.empty(len(labels), 0, *self.size, device="cpu")
        return self._mixed(no_pixels, labels, keys)[1]

    @property
    def _mixes(self) -> bool:
        return bool(self.config.mixup_alpha or self.config.cutmix_alpha)

    def _mixed(self, images: Tensor, labels: Tensor, keys: Keys) -> tuple[Tensor, Tensor]:
        choices = []
        if self.config.mixup_alpha:
            choices.append(v2.MixUp(alpha=self.config.mixup_alpha))
        if self.config.cutmix_alpha:
            choices.append(v2.CutMix(alpha=self.config.cutmix_alpha))
        with seeded_for_sample(self.seed, MIXING, keys[0]):
            mixed: tuple[Tensor, Tensor] = v2.RandomChoice(choices)(images, labels)
        return mixed
