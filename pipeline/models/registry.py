"""The models by name: a new one is one new file with a function that gives a `LayeredModel`, and one line here.

Read by settings, which import no torch; `pipeline.models.make_model` makes them. Of a family of many, usual members
stand here, and the others are known by their numbers: `resnet56` is made like `resnet20`.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass

from pipeline.core.registry import FilteredNames, RegistryEntry


@dataclass(frozen=True, kw_only=True)
class Model(RegistryEntry):
    """`home` is called with the name, what is known of the data, and its `options`.

    Attributes:
        task: whose --model it is, "" = nobody's.
        depths: (a, b) of a family, whose names have other numbers, too: the first is a n + b for n = 1, 2, ...
        options: fields of the settings that it is told.
        is_stateful: a text, and remembers where it was, instead of samples that have nothing to do with each other.
    """

    task: str = ""
    depths: tuple[int, int] | None = None
    options: tuple[str, ...] = ()
    is_stateful: bool = False


_RESNET, _BERT = "pipeline.models.resnet:resnet", "pipeline.models.bert:configured"

MODELS: dict[str, Model] = {
    "resnet18": Model(home=_RESNET, help="11 million weights in 8 residual blocks", task="resnet"),
    "resnet34": Model(home=_RESNET, help="21 million weights in 16 residual blocks", task="resnet"),
    "resnet50": Model(home=_RESNET, help="26 million weights in 16 residual blocks with bottlenecks", task="resnet"),
    "resnet101": Model(home=_RESNET, help="45 million weights in 33 such blocks", task="resnet"),
    "resnet152": Model(home=_RESNET, help="60 million weights in 50 such blocks", task="resnet"),
    **dict.fromkeys(
        ("resnet20", "resnet110"),
        Model(
            home="pipeline.models.zoo.resnet:basic",
            help="for small images, as all below: three layers, 16 to 64 wide; any depth of 6n + 2",
            task="resnet",
            depths=(6, 2),
            options=("norm",),
        ),
    ),
    "resnet164-bottleneck": Model(
        home="pipeline.models.zoo.resnet:bottleneck",
        help="the same of bottlenecks, up to 256 wide; any depth of 9n + 2",
        task="resnet",
        depths=(9, 2),
        options=("norm",),
    ),
    "choco-resnet20": Model(
        home="pipeline.models.zoo.resnet:choco",
        help="ChocoSGD's `resnet20`, which from `choco-resnet44` on has bottlenecks, too",
        task="resnet",
        depths=(6, 2),
        options=("norm",),
    ),
    "wrn-28-10": Model(
        home="pipeline.models.zoo.wrn:wide_resnet",
        help="Wide ResNet, 10 times as wide; any depth of 6n + 4, any width",
        task="resnet",
        depths=(6, 4),
        options=("dropout",),
    ),
    **dict.fromkeys(
        [f"vgg{depth}{norm}" for depth in (11, 13, 16, 19) for norm in ("", "_bn")],
        Model(
            home="pipeline.models.zoo.alexnet_vgg:vgg",
            help="so many layers without shortcuts, the last one linear; `_bn`: with batch norms",
            task="resnet",
        ),
    ),
    **dict.fromkeys(
        [f"choco-vgg{depth}{norm}" for depth in (11, 13, 16, 19) for norm in ("", "_bn")],
        Model(
            home="pipeline.models.zoo.alexnet_vgg:choco_vgg",
            help="ChocoSGD's, with two more linear layers",
            task="resnet",
            options=("dropout",),
        ),
    ),
    "alexnet": Model(
        home="pipeline.models.zoo.alexnet_vgg:alexnet", help="five convolutions and a linear layer", task="resnet"
    ),
    **dict.fromkeys(
        ("densenet-bc-100-12", "densenet-bc-190-40"),
        Model(
            home="pipeline.models.zoo.densenet:densenet",
            help="each layer reads all before it and adds 12 or 40 channels; any depth of 6n + 4, any growth",
            task="resnet",
            depths=(6, 4),
            options=("dropout", "memory_efficient"),
        ),
    ),
    "preresnet110": Model(
        home="pipeline.models.zoo.preresnet:basic",
        help="`resnet110` with norms and ReLUs before the convolutions; any depth of 6n + 2",
        task="resnet",
        depths=(6, 2),
    ),
    "preresnet164-bottleneck": Model(
        home="pipeline.models.zoo.preresnet:bottleneck",
        help="`resnet164-bottleneck` likewise; any depth of 9n + 2",
        task="resnet",
        depths=(9, 2),
    ),
    **dict.fromkeys(
        ("resnext-29-8x64", "resnext-29-16x64"),
        Model(
            home="pipeline.models.zoo.resnext:resnext",
            help="bottlenecks of 8 or 16 groups of 64 channels; any depth of 9n + 2, any groups",
            task="resnet",
            depths=(9, 2),
        ),
    ),
    "mxnet-resnet50": Model(
        home="pipeline.models.mxnet.resnet:resnet",
        help="MXNet's `resnet`, pre-activated; 18 to 269 layers, for images up to 28 pixels 6n + 2",
        task="resnet",
        depths=(1, 0),
    ),
    "mxnet-resnet50-v1": Model(
        home="pipeline.models.mxnet.resnet_v1:resnet_v1",
        help="MXNet's `resnet-v1`, of the same depths",
        task="resnet",
        depths=(1, 0),
    ),
    "mxnet-resnext50": Model(
        home="pipeline.models.mxnet.resnet_v1:resnext",
        help="MXNet's `resnext`, of the same depths, in 32 groups",
        task="resnet",
        depths=(1, 0),
    ),
    **dict.fromkeys(
        ("mxnet-vgg11", "mxnet-vgg13", "mxnet-vgg16", "mxnet-vgg19"),
        Model(
            home="pipeline.models.mxnet.alexnet_vgg:vgg", help="MXNet's `vgg`: the paper's, for ImageNet", task="resnet"
        ),
    ),
    "mxnet-alexnet": Model(
        home="pipeline.models.mxnet.alexnet_vgg:alexnet", help="MXNet's `alexnet`, likewise", task="resnet"
    ),
    "mxnet-googlenet": Model(
        home="pipeline.models.mxnet.inception:googlenet", help="MXNet's `googlenet`, without norms", task="resnet"
    ),
    "mxnet-inception-v3": Model(
        home="pipeline.models.mxnet.inception:inception_v3",
        help="MXNet's `inception-v3`, for images of 299 pixels",
        task="resnet",
    ),
    "mxnet-mobilenet": Model(
        home="pipeline.models.mxnet.mobilenet:mobilenet", help="MXNet's `mobilenet`, the first one", task="resnet"
    ),
    "mxnet-mobilenetv2": Model(
        home="pipeline.models.mxnet.mobilenet:mobilenet_v2", help="MXNet's `mobilenetv2`, the second one", task="resnet"
    ),
    "mxnet-lenet": Model(
        home="pipeline.models.mxnet.alexnet_vgg:lenet", help="MXNet's `lenet`, for small images", task="resnet"
    ),
    "mxnet-mlp": Model(home="pipeline.models.mxnet.alexnet_vgg:mlp", help="MXNet's `mlp`, likewise", task="resnet"),
    "bert-base": Model(home=_BERT, help="110 million weights in 12 layers", task="bert"),
    "bert-large": Model(home=_BERT, help="335 million weights in 24 layers", task="bert"),
    "lstm-2-200": Model(
        home="pipeline.models.lstm:lstm",
        help="an LSTM of 2 layers, 200 wide, that reads text on; any depth, any width",
        task="bert",
        depths=(1, 0),
        options=("dropout",),
        is_stateful=True,
    ),
    "bert": Model(home=_BERT, help="of the shape in `config`: a name, a JSON file, or JSON"),
    "mlp": Model(home="pipeline.models.mlp:mlp", help="equal linear layers, for benches and tests"),
}
SMALL = 64  # pixels; a stem for images up to this side does not shrink them


def stem_for(dataset: str, side: int) -> str:
    """How a ResNet begins for images of so many pixels.

    >>> stem_for("cifar10", 32), stem_for("imagefolder", 224), stem_for("imagenet-lmdb", 32)
    ('cifar', 'imagenet', 'imagenet')
    """
    return "imagenet" if dataset in ("imagenet", "imagenet-lmdb") or side > SMALL else "cifar"


def find_model(name: str) -> Model | None:
    """The entry of this name, or of the family that it belongs to.

    >>> find_model("resnet56") is MODELS["resnet20"], find_model("resnet57")
    (True, None)
    """
    families = (known for known, model in MODELS.items() if model.depths and _is_relative(name, known, *model.depths))
    return MODELS.get(name) or MODELS.get(next(families, ""))


def _is_relative(name: str, known: str, step: int, rest: int) -> bool:
    """Whether two names differ in nothing but numbers, and the depth in this one is step * n + rest."""
    if re.sub(r"[1-9]\d*", "N", name) != re.sub(r"[1-9]\d*", "N", known):
        return False
    depth = numbers_of(name)[0]
    return depth >= step + rest and depth % step == rest


def numbers_of(name: str) -> tuple[int, ...]:
    """The numbers in a name.

    >>> numbers_of("wrn-28-10")
    (28, 10)
    """
    return tuple(map(int, re.findall(r"\d+", name)))


class ModelNames(FilteredNames[Model]):
    """Chosen models, where any member of a family is there if one is."""

    def __contains__(self, name: object) -> bool:
        model = find_model(str(name))
        return model is not None and self._fit(model)


def models_of(task: str) -> Collection[str]:
    """The names that `--model` knows in a task."""
    return ModelNames(MODELS, lambda model: model.task == task)


def options_of(name: str) -> tuple[str, ...]:
    """The options that a model is told; one in a file of the user's own may ask for any."""
    model = find_model(name)
    return model.options if model else tuple({name: None for each in MODELS.values() for name in each.options})
