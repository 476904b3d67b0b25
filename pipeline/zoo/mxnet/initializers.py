"""Weight initialisers, named as in MXNet's --initializer.

    xavier       uniform in +-sqrt(3 / mean of fan-in and fan-out)         Glorot and Bengio 2010
    msra         normal, std sqrt(2 / (1 + 0.25^2) / the same mean)        He et al. 2015, for leaky ReLUs
    relu         normal, std sqrt(2 / fan-in)                              "default", except for alexnet and vgg
    orthogonal   orthogonal rows or columns, with gain sqrt(2)             Saxe et al. 2013
    normal       std 0.01;  uniform: +-0.07;  one;  zero

They apply to convolution kernels and weight matrices. Biases start at 0, and norms at weight 1 and bias 0.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType

from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel, Tensors

Initializer = Callable[[Tensor], object]


def fans(weight: Tensor) -> tuple[int, int]:
    """(fan in, fan out) of a kernel (outputs, inputs, height, width) or a matrix (outputs, inputs)."""
    field = math.prod(weight.shape[2:])
    return weight.shape[1] * field, weight.shape[0] * field


def _xavier(weight: Tensor) -> None:
    limit = math.sqrt(3 / (sum(fans(weight)) / 2))
    nn.init.uniform_(weight, -limit, limit)


def _msra(weight: Tensor) -> None:
    nn.init.normal_(weight, std=math.sqrt(2 / (1 + 0.25**2) / (sum(fans(weight)) / 2)))


def _relu(weight: Tensor) -> None:
    nn.init.normal_(weight, std=math.sqrt(2 / fans(weight)[0]))


INITIALIZERS: Mapping[str, Initializer] = MappingProxyType(
    {
        "xavier": _xavier,
        "msra": _msra,
        "relu": _relu,
        "orthogonal": partial(nn.init.orthogonal_, gain=math.sqrt(2)),
        "normal": partial(nn.init.normal_, std=0.01),
        "uniform": partial(nn.init.uniform_, a=-0.07, b=0.07),
        "one": nn.init.ones_,
        "zero": nn.init.zeros_,
    }
)


def with_initializer(model: LayeredModel, initializer: str) -> LayeredModel:
    """Return the model with its weights initialised by `initializer`; they still depend only on the seed."""
    initialise = INITIALIZERS[initializer]
    blocks = (replace(block, build=partial(_build_initialised, block.build, initialise)) for block in model.blocks)
    return replace(model, blocks=tuple(blocks))


def _build_initialised(build: Callable[[], nn.Module], initialise: Initializer) -> nn.Module:
    module = build()
    for part in module.modules():
        if isinstance(part, nn.Conv2d | nn.Linear):
            initialise(part.weight)
            if part.bias is not None:
                nn.init.zeros_(part.bias)
        elif isinstance(part, nn.BatchNorm2d):
            nn.init.ones_(part.weight)
            nn.init.zeros_(part.bias)
    return module


def network(
    name: str, blocks: Sequence[Block], *, sample: Callable[[int], Tensors], initializer: str = "relu"
) -> LayeredModel:
    """Return a `LayeredModel` whose first block is the stem and last block the head, with this initialiser."""
    return with_initializer(LayeredModel(name, tuple(blocks), 1, 1, sample), initializer)
