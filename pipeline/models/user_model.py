"""Convert the result of a user's model function (FILE.py:NAME) to a `LayeredModel`.

    def net(num_classes):                                def net(num_classes):
        return [                                             return nn.Sequential(
            partial(nn.Linear, 64, 32),                          nn.Linear(64, 32),
            nn.ReLU,                                             nn.ReLU(),
            partial(nn.Linear, 32, num_classes),                 nn.Linear(32, num_classes),
        ]                                                    )

On the left a worker builds its own blocks only. On the right it builds the whole model once and keeps its own blocks.
Either way no weight depends on the partition. A list of modules or a `LayeredModel` is accepted too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from pipeline.core.plugins import load_plugin
from pipeline.errors import UserError
from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.models.model_function import ModelFunction

_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")


def load_user_model(given: str, *, example: Tensors | None, options: Mapping[str, Any], seed: int = 0) -> LayeredModel:
    """Load the model function FILE.py:NAME, and call it with those `options` that it has parameters for.

    Args:
        example: the inputs of one sample; by default an image of `image_size`.
        seed: the seed that the blocks will be built with; for another seed the function is called again.

    Raises:
        UserError: the function does not exist, or returns an unsupported value.
    """
    load = partial(load_plugin, given, option="--model", offered=options)
    function = ModelFunction(load, partial(_blocks, given), seed=seed)
    made, found = function.call()
    blocks = tuple(replace(block, build=partial(function.build, index)) for index, block in enumerate(found))
    if isinstance(made, LayeredModel):
        return made if made.instance is not None else replace(made, blocks=blocks, instance=function.instance)
    if example is None:
        side = options.get("image_size") or 32
        example = (torch.randn(3, side, side, generator=torch.Generator().manual_seed(0)),)
    sample = partial(_repeated, example)
    return LayeredModel(given.rpartition(":")[2], blocks, 0, 0, sample, instance=function.instance)


def _blocks(given: str, made: Any) -> Sequence[Block]:
    """Return one block per part, with the parameter names that an nn.Sequential of all parts would have."""
    if isinstance(made, LayeredModel):
        return made.blocks
    parts = list(made) if isinstance(made, Iterable) and not isinstance(made, Mapping) else []
    if parts and all(isinstance(part, Block) for part in parts):
        return parts
    if parts and all(isinstance(part, nn.Module) for part in parts):
        _check_memory_is_not_shared(given, parts)
        if isinstance(made, nn.Module):
            _check_is_only_a_container(given, made)
            _keep_eval_modes(made)
        sequential = isinstance(made, nn.Sequential)
        names = list(made._modules) if sequential else map(str, range(len(parts)))
        return [
            Block(name, f"{name}.", partial(_built, given, i, partial(parts.__getitem__, i)), sequential)
            for i, name in enumerate(names)
        ]
    if parts and all(callable(part) and not isinstance(part, nn.Module) for part in parts):
        return [Block(str(i), f"{i}.", partial(_built, given, i, part)) for i, part in enumerate(parts)]
    shown = f"a {type(made).__name__}" if isinstance(made, nn.Module) else f"{made!r:.60}"
    raise UserError(
        f"--model {given} gives {shown}; give a list of functions that build a block each, an nn.Sequential, "
        "or a LayeredModel"
    )


def _built(given: str, index: int, build: Callable[[], Any]) -> nn.Module:
    """Call a user's block builder; raise `UserError` unless it returns a module with known sizes."""
    module = build()
    if not isinstance(module, nn.Module):
        raise UserError(f"--model {given}: block {index} is {module!r:.60}; give an nn.Module")
    if any(map(is_lazy, (*module.parameters(), *module.buffers()))):
        raise UserError(
            f"--model {given}: block {index} learns its size from its first input, which comes too late; "
            "give the size, as in nn.Linear(64, 10)"
        )
    return module


def _check_is_only_a_container(given: str, made: nn.Module) -> None:
    """Stages call the children one by one, so whatever else the outermost module does would be lost."""
    plain = getattr(made.forward, "__func__", None) in (nn.Sequential.forward, nn.Module.forward)
    if not plain or type(made).__call__ is not nn.Module.__call__:
        what = "a forward of its own"
    elif any(getattr(made, hooks) for hooks in _HOOKS):
        what = "hooks around its forward"
    else:
        return
    raise UserError(
        f"--model {given} gives a {type(made).__name__} with {what}, which cannot be split between its children; move "
        "that code into a child of a plain nn.Sequential, or return [model] to train it as one block"
    )


def _keep_eval_modes(made: nn.Module) -> None:
    """Keeps in eval mode what the outermost module's own `train()` leaves so, since stages do not call it."""
    if type(made).train is nn.Module.train:
        return
    made.train()
    for part in made.modules():
        if not part.training:
            vars(part)["train"] = MethodType(_stay_in_eval_mode, part)


def _stay_in_eval_mode(module: nn.Module, mode: bool = True) -> nn.Module:
    type(module).train(module, mode)
    module.training = False
    return module


def _check_memory_is_not_shared(given: str, parts: Sequence[nn.Module]) -> None:
    """Two Parameter objects over the same memory would silently become two independent weights."""
    first: dict[int, tuple[str, nn.Parameter]] = {}
    for index, part in enumerate(parts):
        for name, parameter in part.named_parameters(prefix=str(index)):
            if not is_lazy(parameter) and parameter.requires_grad and parameter.data_ptr():
                other, same = first.setdefault(parameter.data_ptr(), (name, parameter))
                if same is not parameter:
                    raise UserError(
                        f"--model {given}: {other} and {name} are two Parameters over the same memory; tie them with "
                        "`b.weight = a.weight`, or give each a copy with .clone()"
                    )


def _repeated(example: Tensors, batch: int) -> Tensors:
    return tuple(tensor.expand(batch, *tensor.shape).clone() for tensor in example)
