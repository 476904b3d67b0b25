"""The model zoo: architectures built by name: `make_model("resnet50", num_classes=10, stem="cifar")`.

`registry.py` lists the names. torch, torchvision and transformers are imported only when they are needed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pipeline.core.plugins import is_plugin
from pipeline.core.registry import did_you_mean, load
from pipeline.errors import UserError
from pipeline.zoo.registry import MODELS, TORCHVISION, find_model

if TYPE_CHECKING:
    from pipeline.models.layered import LayeredModel, Tensors

__all__ = ["MODELS", "make_model"]


def make_model(name: str, *, example: Tensors | None = None, init_seed: int = 0, **options: Any) -> LayeredModel:
    """Build a registered model, or a user's model given as FILE.py:NAME.

    Args:
        example: the inputs of one sample, for a user's model, whose input shapes are otherwise unknown.
        init_seed: the seed of the run; passing it saves a second call of a user's function.
        options: keyword arguments of the model's factory function.

    Raises:
        UserError: the name is unknown; `UncutModel` if the name gives an ordinary module, as torchvision:NAME does.
    """
    if name.startswith(TORCHVISION):
        from pipeline.zoo.user_model import UncutModel, load_torchvision

        raise UncutModel(
            f"--model {name} must be split first; use heturun.cut", load_torchvision(name, options, init_seed)
        )
    if is_plugin(name):
        from pipeline.zoo.user_model import load_user_model

        return load_user_model(name, example=example, options=options, seed=init_seed)
    entry = find_model(name)
    if entry is None:
        raise UserError(f"unknown model {name!r}; choose from {sorted(MODELS)}{did_you_mean(name, MODELS)}")
    model: LayeredModel = load(entry)(name, **options)
    return model
