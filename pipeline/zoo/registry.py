"""Registry of models. To add one, write a function that returns a `LayeredModel` and list it here.

The settings read this module, so it does not import torch; `pipeline.zoo.make_model` builds the models. A family
lists only its common members, and the others are recognised by their numbers: `resnet56` is built like `resnet20`.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import override

from pipeline.core.registry import FilteredNames, RegistryEntry


@dataclass(frozen=True, kw_only=True)
class Model(RegistryEntry):
    """A model; `entry_point` is called with the name, the properties of the data, and the model's `options`.

    Attributes:
        task: the task whose --model offers this model; "" for none.
        depths: (a, b) for a family, whose names may have other numbers; the first number must be a n + b, for n >= 1.
        options: the config fields that are passed to `entry_point`.
        is_stateful: whether the model reads text in order and carries its hidden state from batch to batch.
    """

    task: str = ""
    depths: tuple[int, int] | None = None
    options: tuple[str, ...] = ()
    is_stateful: bool = False


_RESNET = "pipeline.zoo.resnet:resnet"
_BERT = "pipeline.zoo.bert:configured"

MODELS: dict[str, Model] = {
    "resnet18": Model(entry_point=_RESNET, help="11 million parameters in 8 residual blocks", task="resnet"),
    "resnet34": Model(entry_point=_RESNET, help="21 million parameters in 16 residual blocks", task="resnet"),
    "resnet50": Model(entry_point=_RESNET, help="26 million parameters in 16 bottleneck blocks", task="resnet"),
    "resnet101": Model(entry_point=_RESNET, help="45 million parameters in 33 bottleneck blocks", task="resnet"),
    "resnet152": Model(entry_point=_RESNET, help="60 million parameters in 50 bottleneck blocks", task="resnet"),
    **dict.fromkeys(
        ("resnet20", "resnet110"),
        Model(
            entry_point="pipeline.zoo.cifar.resnet:basic",
            help="CIFAR ResNet with 16 to 64 channels; any depth of 6n + 2",
            task="resnet",
            depths=(6, 2),
            options=("norm",),
        ),
    ),
    "resnet164-bottleneck": Model(
        entry_point="pipeline.zoo.cifar.resnet:bottleneck",
        help="CIFAR ResNet with bottleneck blocks, up to 256 channels; any depth of 9n + 2",
        task="resnet",
        depths=(9, 2),
        options=("norm",),
    ),
    "choco-resnet20": Model(
        entry_point="pipeline.zoo.cifar.resnet:choco",
        help="ChocoSGD's CIFAR ResNet; `choco-resnet44` and deeper use bottleneck blocks",
        task="resnet",
        depths=(6, 2),
        options=("norm",),
    ),
    "wrn-28-10": Model(
        entry_point="pipeline.zoo.cifar.wrn:wide_resnet",
        help="Wide ResNet for small images, widening factor 10; any depth of 6n + 4, any width",
        task="resnet",
        depths=(6, 4),
        options=("dropout",),
    ),
    **dict.fromkeys(
        [f"vgg{depth}{norm}" for depth in (11, 13, 16, 19) for norm in ("", "_bn")],
        Model(
            entry_point="pipeline.zoo.cifar.alexnet_vgg:vgg",
            help="VGG for small images, with one linear layer; `_bn`: with BatchNorm",
            task="resnet",
        ),
    ),
    **dict.fromkeys(
        [f"choco-vgg{depth}{norm}" for depth in (11, 13, 16, 19) for norm in ("", "_bn")],
        Model(
            entry_point="pipeline.zoo.cifar.alexnet_vgg:choco_vgg",
            help="ChocoSGD's VGG for small images, with three linear layers",
            task="resnet",
            options=("dropout",),
        ),
    ),
    "alexnet": Model(
        entry_point="pipeline.zoo.cifar.alexnet_vgg:alexnet",
        help="AlexNet for small images, with one linear layer",
        task="resnet",
    ),
    **dict.fromkeys(
        ("densenet-bc-100-12", "densenet-bc-190-40"),
        Model(
            entry_point="pipeline.zoo.cifar.densenet:densenet",
            help="DenseNet-BC for small images; any depth of 6n + 4, any growth rate",
            task="resnet",
            depths=(6, 4),
            options=("dropout", "memory_efficient"),
        ),
    ),
    "preresnet110": Model(
        entry_point="pipeline.zoo.cifar.preresnet:basic",
        help="pre-activation CIFAR ResNet; any depth of 6n + 2",
        task="resnet",
        depths=(6, 2),
    ),
    "preresnet164-bottleneck": Model(
        entry_point="pipeline.zoo.cifar.preresnet:bottleneck",
        help="pre-activation CIFAR ResNet with bottleneck blocks; any depth of 9n + 2",
        task="resnet",
        depths=(9, 2),
    ),
    **dict.fromkeys(
        ("resnext-29-8x64", "resnext-29-16x64"),
        Model(
            entry_point="pipeline.zoo.cifar.resnext:resnext",
            help="ResNeXt for small images, 8 or 16 groups of 64 channels; any depth of 9n + 2, any cardinality",
            task="resnet",
            depths=(9, 2),
        ),
    ),
    "mxnet-resnet50": Model(
        entry_point="pipeline.zoo.mxnet.resnet:resnet",
        help="MXNet's `resnet` (pre-activation); 18 to 269 layers, or 6n + 2 for images of up to 28x28",
        task="resnet",
        depths=(1, 0),
    ),
    "mxnet-resnet50-v1": Model(
        entry_point="pipeline.zoo.mxnet.resnet_v1:resnet_v1",
        help="MXNet's `resnet-v1`; depths as for `mxnet-resnet50`",
        task="resnet",
        depths=(1, 0),
    ),
    "mxnet-resnext50": Model(
        entry_point="pipeline.zoo.mxnet.resnet_v1:resnext",
        help="MXNet's `resnext` with 32 groups; depths as for `mxnet-resnet50`",
        task="resnet",
        depths=(1, 0),
    ),
    **dict.fromkeys(
        ("mxnet-vgg11", "mxnet-vgg13", "mxnet-vgg16", "mxnet-vgg19"),
        Model(
            entry_point="pipeline.zoo.mxnet.alexnet_vgg:vgg",
            help="MXNet's `vgg`: the original VGG for ImageNet",
            task="resnet",
        ),
    ),
    "mxnet-alexnet": Model(
        entry_point="pipeline.zoo.mxnet.alexnet_vgg:alexnet", help="MXNet's `alexnet`, for ImageNet", task="resnet"
    ),
    "mxnet-googlenet": Model(
        entry_point="pipeline.zoo.mxnet.inception:googlenet",
        help="MXNet's `googlenet`, without BatchNorm",
        task="resnet",
    ),
    "mxnet-inception-v3": Model(
        entry_point="pipeline.zoo.mxnet.inception:inception_v3",
        help="MXNet's `inception-v3`, for 299x299 images",
        task="resnet",
    ),
    "mxnet-mobilenet": Model(
        entry_point="pipeline.zoo.mxnet.mobilenet:mobilenet", help="MXNet's `mobilenet` (v1)", task="resnet"
    ),
    "mxnet-mobilenetv2": Model(
        entry_point="pipeline.zoo.mxnet.mobilenet:mobilenet_v2", help="MXNet's `mobilenetv2`", task="resnet"
    ),
    "mxnet-lenet": Model(
        entry_point="pipeline.zoo.mxnet.alexnet_vgg:lenet", help="MXNet's `lenet`, for small images", task="resnet"
    ),
    "mxnet-mlp": Model(
        entry_point="pipeline.zoo.mxnet.alexnet_vgg:mlp", help="MXNet's `mlp`, for small images", task="resnet"
    ),
    "bert-base": Model(entry_point=_BERT, help="110 million parameters in 12 layers", task="bert"),
    "bert-large": Model(entry_point=_BERT, help="335 million parameters in 24 layers", task="bert"),
    "lstm-2-200": Model(
        entry_point="pipeline.zoo.lstm:lstm",
        help="LSTM language model with 2 layers of 200 units, trained with truncated BPTT; any depth, any width",
        task="bert",
        depths=(1, 0),
        options=("dropout",),
        is_stateful=True,
    ),
    "bert": Model(entry_point=_BERT, help="BERT with the shape in `config`: a name, a JSON file, or JSON"),
    "mlp": Model(entry_point="pipeline.zoo.mlp:mlp", help="identical linear layers, for benchmarks and tests"),
}
TORCHVISION = "torchvision:"  # the prefix of torchvision's own classification models
SMALL = 64  # pixels; images up to this side get a stem without downsampling


def stem_for(dataset: str, side: int) -> str:
    """Return the ResNet stem for a data set with images of `side` pixels.

    >>> stem_for("cifar10", 32), stem_for("imagefolder", 224), stem_for("imagenet-lmdb", 32)
    ('cifar', 'imagenet', 'imagenet')
    """
    return "imagenet" if dataset in ("imagenet", "imagenet-lmdb") or side > SMALL else "cifar"


def find_model(name: str) -> Model | None:
    """Return the entry for a name or for its family, or None.

    >>> find_model("resnet56") is MODELS["resnet20"], find_model("resnet57")
    (True, None)
    """
    families = (known for known, model in MODELS.items() if model.depths and _in_family(name, known, *model.depths))
    return MODELS.get(name) or MODELS.get(next(families, ""))


def _in_family(name: str, known: str, step: int, rest: int) -> bool:
    """Return whether `name` differs from `known` only in its numbers, and has a depth of step * n + rest."""
    if re.sub(r"[1-9]\d*", "N", name) != re.sub(r"[1-9]\d*", "N", known):
        return False
    depth = numbers_of(name)[0]
    return depth >= step + rest and depth % step == rest


def numbers_of(name: str) -> tuple[int, ...]:
    """Return the numbers in a model's name.

    >>> numbers_of("wrn-28-10")
    (28, 10)
    """
    return tuple(map(int, re.findall(r"\d+", name)))


class ModelNames(FilteredNames[Model]):
    """Filtered model names, which also contain the unlisted members of a listed family."""

    @override
    def __contains__(self, name: object) -> bool:
        model = MODELS["resnet18"] if str(name).startswith(TORCHVISION) else find_model(str(name))
        return model is not None and self._predicate(model)


def models_of(task: str) -> Collection[str]:
    """Return the valid values of --model for a task."""
    return ModelNames(MODELS, lambda model: model.task == task)


def options_of(name: str) -> tuple[str, ...]:
    """Return the options that are passed to a model; a plugin is offered the options of all models."""
    if name.startswith(TORCHVISION):
        return ()
    model = find_model(name)
    return model.options if model else tuple({name: None for entry in MODELS.values() for name in entry.options})
