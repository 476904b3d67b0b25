r"""Networks for the scripts in this directory: `small` for CIFAR, and every torchvision model by its name.

    heturun -w 2 python3 train_resnet.py --model examples/local_sgd/networks.py:mobilenet_v3_small --pipeline dp \
        --placement local_1x2 --dataset imagenet --data DIR

A torchvision model is a single block, so it cannot be partitioned. The prefix `pretrained_` loads its weights.
"""

from collections.abc import Callable
from functools import partial

from torch import nn
from torchvision import models

Blocks = list[Callable[[], nn.Module]]
CLASSES = 1000  # ImageNet's; the head has at least this many outputs, even if the data has fewer classes


def small(num_classes: int) -> Blocks:
    """Two convolutions and three linear layers, for images of 32 x 32."""
    first: Blocks = [partial(nn.Conv2d, 3, 6, 5), nn.ReLU, partial(nn.MaxPool2d, 2)]
    second: Blocks = [partial(nn.Conv2d, 6, 16, 5), nn.ReLU, partial(nn.MaxPool2d, 2)]
    linear: Blocks = [partial(nn.Linear, 400, 120), nn.ReLU, partial(nn.Linear, 120, 84), nn.ReLU]
    return [*first, *second, nn.Flatten, *linear, partial(nn.Linear, 84, num_classes)]


def torchvision_model(name: str, weights: str | None, num_classes: int) -> Blocks:
    return [partial(models.get_model, name, weights=weights, num_classes=max(num_classes, CLASSES))]


for _name in models.list_models(module=models):
    globals()[_name] = partial(torchvision_model, _name, None)
    globals()[f"pretrained_{_name}"] = partial(torchvision_model, _name, "DEFAULT")
