"""DenseNet-BC (Huang et al. 2017, arXiv:1608.06993) for small images.

    densenet-bc-100-12      6n + 4 = 100: n = 16 layers in each of three dense blocks; growth rate k = 12

    stem -> (a) -> layer -> (a, b) -> layer -> (a, b, c) -> ... transition -> (d) -> layer -> (d, e) -> ...
                                              concat, norm, relu, conv 1x1, norm, relu, conv 3x3 -> new features

Blocks pass on a tuple of feature maps, and each concatenates them itself. Saving the concatenated and normalised
features for the backward takes memory quadratic in the depth; a `memory_efficient` layer recomputes them instead
(Pleiss et al. 2017, arXiv:1707.06990). Parameter names are those of torchvision's DenseNet.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.nn import functional
from torchvision.models.resnet import conv1x1, conv3x3

from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.zoo.cifar.common import small_image_model
from pipeline.zoo.registry import numbers_of
from pipeline.zoo.resnet import initialise, sequence

BOTTLENECK = 4  # channels between a layer's two convolutions, in multiples of the growth rate
COMPRESSION = 2  # a transition divides the channels by this factor


def densenet(
    name: str, *, num_classes: int = 10, dropout: float = 0.0, memory_efficient: bool = False, **images: Any
) -> LayeredModel:
    """Build densenet-bc-100-12, ...: images (batch, 3, side, side) -> scores (batch, num_classes).

    `dropout` applies to each layer's new features; `images` goes to `small_image_model`.
    """
    depth, growth = numbers_of(name)
    layer = partial(DenseLayer, growth=growth, dropout=dropout, memory_efficient=memory_efficient)
    channels = 2 * growth
    blocks = [Block("stem", "features.", partial(_stem, channels))]
    for number in (1, 2, 3):
        if number > 1:
            blocks.append(_named(f"transition{number - 1}", partial(_transition, channels, channels // COMPRESSION)))
            channels //= COMPRESSION
        for index in range(1, depth // 6 + 1):
            blocks.append(_named(f"denseblock{number}.denselayer{index}", partial(layer, channels)))
            channels += growth
    blocks.append(Block("head", "", partial(_head, channels, num_classes)))
    return small_image_model(name, blocks, **images)


def _named(name: str, build: Callable[[], nn.Module]) -> Block:
    return Block(name, f"features.{name}.", build)


class DenseLayer(nn.Module):
    """Takes feature maps with `channels` channels in total, and returns them plus a new one with `growth` channels."""

    def __init__(self, channels: int, *, growth: int, dropout: float, memory_efficient: bool) -> None:
        super().__init__()
        self.norm1 = nn.BatchNorm2d(channels)
        self.conv1 = conv1x1(channels, BOTTLENECK * growth)
        self.norm2 = nn.BatchNorm2d(BOTTLENECK * growth)
        self.conv2 = conv3x3(BOTTLENECK * growth, growth)
        self.dropout = nn.Dropout(dropout) if dropout > 0 else nn.Identity()
        self.memory_efficient = memory_efficient
        initialise(self)

    @override
    def forward(self, *features: Tensor) -> Tensors:
        if self.memory_efficient and self.norm1.training and torch.is_grad_enabled():
            squeezed = _RecomputedSqueeze.apply(self, self.norm1.weight, self.norm1.bias, self.conv1.weight, *features)
        else:
            squeezed = self.squeeze(*features)
        added: Tensor = self.dropout(self.conv2(functional.relu(self.norm2(squeezed), inplace=True)))
        return *features, added

    def squeeze(self, *features: Tensor) -> Tensor:
        """Concatenate the features and reduce them to 4 * growth channels."""
        squeezed: Tensor = self.conv1(functional.relu(self.norm1(torch.cat(features, 1)), inplace=True))
        return squeezed


class _RecomputedSqueeze(torch.autograd.Function):
    """`DenseLayer.squeeze` with recomputation in the backward, which does not update the running statistics again.

    The weights are passed explicitly, because the layer may hold another weight version by the time of the backward.
    """

    @staticmethod
    @override
    def forward(ctx: Any, layer: DenseLayer, *tensors: Tensor) -> Tensor:
        """`tensors`: the norm's weight and bias, the kernel, and the features."""
        device = tensors[0].device.type
        kind = torch.get_autocast_dtype(device)
        enabled = torch.is_autocast_enabled(device)
        ctx.autocast = partial(torch.autocast, device, dtype=kind, enabled=enabled)
        ctx.eps = layer.norm1.eps
        ctx.save_for_backward(*tensors)
        return layer.squeeze(*tensors[3:])

    @staticmethod
    @override
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        needed = ctx.needs_input_grad[1:]
        leaves = [tensor.detach().requires_grad_(need) for tensor, need in zip(ctx.saved_tensors, needed, strict=True)]
        weight, bias, kernel, *features = leaves
        with torch.enable_grad(), ctx.autocast():
            joined = torch.cat(features, 1)
            normal = functional.batch_norm(joined, None, None, weight, bias, training=True, eps=ctx.eps)
            squeezed = functional.conv2d(functional.relu(normal, inplace=True), kernel)
        gradients = iter(torch.autograd.grad(squeezed, [leaf for leaf in leaves if leaf.requires_grad], gradient))
        return None, *(next(gradients) if need else None for need in needed)


class ConcatSequential(nn.Module):
    """Sequential layers whose input is the concatenation of all feature maps."""

    def __init__(self, **layers: nn.Module) -> None:
        super().__init__()
        for name, layer in layers.items():
            self.add_module(name, layer)

    @override
    def forward(self, *features: Tensor) -> Tensor:
        result = torch.cat(features, 1)
        for layer in self.children():
            result = layer(result)
        return result


def _stem(channels: int) -> nn.Module:
    return initialise(sequence(conv0=conv3x3(3, channels)))


def _transition(channels: int, outputs: int) -> nn.Module:
    return initialise(
        ConcatSequential(
            norm=nn.BatchNorm2d(channels),
            relu=nn.ReLU(inplace=True),
            conv=conv1x1(channels, outputs),
            pool=nn.AvgPool2d(kernel_size=2, stride=2),
        )
    )


def _head(channels: int, num_classes: int) -> nn.Module:
    return ConcatSequential(
        features=sequence(norm5=nn.BatchNorm2d(channels)),
        relu=nn.ReLU(inplace=True),
        avgpool=nn.AdaptiveAvgPool2d((1, 1)),
        flatten=nn.Flatten(1),
        classifier=nn.Linear(channels, num_classes),
    )
