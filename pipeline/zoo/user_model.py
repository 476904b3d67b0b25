"""Convert the result of a user's model function (FILE.py:NAME) to a `LayeredModel`.

    def net(num_classes):                                def net(num_classes):
        return [                                             return nn.Sequential(
            partial(nn.Linear, 64, 32),                          nn.Linear(64, 32),
            nn.ReLU,                                             nn.ReLU(),
            partial(nn.Linear, 32, num_classes),                 nn.Linear(32, num_classes),
        ]                                                    )

On the left a worker builds its own blocks only. On the right it builds the whole model once and keeps its own blocks.
Either way no weight depends on the partition. A list of modules or a `LayeredModel` is accepted too.
Any other `nn.Module` is raised in an `UncutModel`, for the caller to cut.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from threading import RLock
from types import MethodType
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from pipeline.core import patches
from pipeline.core.plugins import bind_plugin, load_object
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError
from pipeline.models.global_rng import seeded
from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.models.module_copies import tensors_of
from pipeline.torch_internals import unset_fake_temporarily
from pipeline.zoo.registry import TORCHVISION

_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")


Load = Callable[[], Callable[[], Any]]  # runs the user's file, and returns the function


class UncutModel(UserError):
    """--model gives an ordinary module, which becomes blocks only when it is cut together with its loss."""

    def __init__(self, message: str, module: nn.Module) -> None:
        super().__init__(message)
        self.module = module


def load_torchvision(given: str, options: Mapping[str, Any], seed: int) -> nn.Module:
    """Build torchvision:NAME with random weights, for `num_classes` and `image_size`, and without auxiliary heads.

    Raises:
        UserError: torchvision has no such classification model, or none for this image size.
    """
    from torchvision import models

    name = given.removeprefix(TORCHVISION)
    names = models.list_models(models)
    if name not in names:
        raise UserError(f"--model {given}: torchvision has no such classifier{did_you_mean(name, names)}")
    side = options.get("image_size") or 224
    arguments = {"num_classes": options["num_classes"]} if options.get("num_classes") else {}
    arguments |= {"image_size": side} if name.startswith("vit_") else {}
    arguments |= {"aux_logits": False, "init_weights": True} if name in ("googlenet", "inception_v3") else {}
    try:
        with seeded(seed), torch.no_grad():
            model: nn.Module = models.get_model(name, **arguments)
            model.eval()(torch.zeros(1, 3, side, side))
    except (AssertionError, RuntimeError, ValueError) as error:
        raise UserError(
            f"--model {given} does not accept {side}x{side} images ({error}); use another --image-size, such as 224"
        ) from None
    return model.train()


def _load(given: str, options: Mapping[str, Any]) -> Callable[[], Any]:
    loaded = load_object(given, option="--model")
    return (
        (lambda: loaded)
        if isinstance(loaded, nn.Module)
        else bind_plugin(loaded, given, option="--model", offered=options)
    )


def load_user_model(given: str, *, example: Tensors | None, options: Mapping[str, Any], seed: int = 0) -> LayeredModel:
    """Load the model function FILE.py:NAME, and call it with those `options` that it has parameters for.

    Args:
        example: the inputs of one sample; by default an image of `image_size`.
        seed: the seed that the blocks will be built with; for another seed the function is called again.

    Raises:
        UserError: the function does not exist, or returns an unsupported value.
    """
    load = partial(_load, given, options)
    function = ModelFunction(load, partial(_blocks, given), seed=seed)
    made, user_blocks = function.call()
    blocks = tuple(replace(block, build=partial(function.build, index)) for index, block in enumerate(user_blocks))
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
    message = (
        f"--model {given} returns {shown}; return a list of functions that each build one block, an nn.Module, or a "
        "LayeredModel"
    )
    raise UncutModel(message, made) if isinstance(made, nn.Module) else UserError(message)


def _built(given: str, index: int, build: Callable[[], Any]) -> nn.Module:
    """Call a user's block builder; raise `UserError` unless it returns a module with known sizes."""
    module = build()
    if not isinstance(module, nn.Module):
        raise UserError(f"--model {given}: block {index} is {module!r:.60}; expected an nn.Module")
    if any(map(is_lazy, (*module.parameters(), *module.buffers()))):
        raise UserError(
            f"--model {given}: block {index} infers its size from its first input, but lazy modules are not supported; "
            "specify the size, as in nn.Linear(64, 10)"
        )
    return module


def _check_is_only_a_container(given: str, made: nn.Module) -> None:
    """Raise `UncutModel` if the outermost module does more than call its children, since stages would skip the rest."""
    plain = getattr(made.forward, "__func__", None) in (nn.Sequential.forward, nn.Module.forward)
    if not plain or type(made).__call__ is not nn.Module.__call__:
        what = "a custom forward method"
    elif any(getattr(made, hooks) for hooks in _HOOKS):
        what = "forward hooks"
    else:
        return
    raise UncutModel(
        f"--model {given} returns a {type(made).__name__} with {what}, so it cannot be split into its child modules; "
        "use heturun.cut",
        made,
    )


def _keep_eval_modes(made: nn.Module) -> None:
    """Keep the parts in eval mode that the outermost module's `train()` keeps there, since stages do not call it."""
    if type(made).train is nn.Module.train:
        return
    made.train()
    for part in made.modules():
        if not part.training:
            patches.KEPT_EVAL_MODE.set(part, train=MethodType(_stay_in_eval_mode, part))


def _stay_in_eval_mode(module: nn.Module, mode: bool = True) -> nn.Module:
    type(module).train(module, mode)
    module.training = False
    return module


def _check_memory_is_not_shared(given: str, parts: Sequence[nn.Module]) -> None:
    """Raise `UserError` for two Parameters over the same memory, which would silently become independent weights."""
    first: dict[int, tuple[str, nn.Parameter]] = {}
    for index, part in enumerate(parts):
        for name, parameter in part.named_parameters(prefix=str(index)):
            if not is_lazy(parameter) and parameter.requires_grad and parameter.data_ptr():
                other, same = first.setdefault(parameter.data_ptr(), (name, parameter))
                if same is not parameter:
                    raise UserError(
                        f"--model {given}: {other} and {name} are two Parameters that share memory; "
                        "tie them with `b.weight = a.weight`, or copy each with .clone()"
                    )


def _repeated(example: Tensors, batch: int) -> Tensors:
    return tuple(tensor.expand(batch, *tensor.shape).clone() for tensor in example)


class ModelFunction:
    """Caches the result of a user's model function until a worker takes its blocks; the other blocks are then freed.

    Args:
        load: runs the user's file and returns the function.
        blocks_of: converts the function's result to blocks.
        seed: the seed of the first call.
    """

    def __init__(self, load: Load, blocks_of: Callable[[Any], Sequence[Block]], *, seed: int) -> None:
        self._load = load
        self._blocks_of = blocks_of
        self._seed = seed
        self._function: Callable[[], Any] | None = None
        self._blocks: Sequence[Block] | None = None
        self._caches = False  # whether the user's builders cache their modules
        self._lock = RLock()  # workers may be threads

    def call(self) -> tuple[Any, Sequence[Block]]:
        """Call the function, and return its result and the blocks in it."""
        with _real_tensors():
            if self._function is None:
                with seeded(self._seed):
                    self._function = self._load()
            with seeded(self._seed):
                made = self._function()
        self._blocks = self._blocks_of(made)
        return made, self._blocks

    def build(self, index: int) -> nn.Module:
        """Build block `index` of the current result, with the seed of torch's default generator."""
        with self._lock:
            if self._caches:
                with _real_tensors():
                    return self._build(index)
            module = self._build(index)
            if torch.get_default_device().type == "meta" or not any(tensor.is_meta for tensor in tensors_of(module)):
                return module
            # The user's code has cached a module built on the meta device; running the file again clears the cache.
            self._function = None
            self._blocks = None
            self._caches = True
            return self.build(index)

    def _build(self, index: int) -> nn.Module:
        blocks = self._blocks
        if blocks is None:
            _, blocks = self.call()
            if self._caches:  # fill the cache with the same weights, whichever block this worker builds first
                with seeded(self._seed):
                    blocks[0].build()
        with seeded(torch.initial_seed()):
            return blocks[index].build()

    @contextmanager
    def instance(self, seed: int) -> Iterator[None]:
        """Context in which `build` returns blocks of one result for `seed`, which is shared with no other caller."""
        with self._lock:
            if seed != self._seed or self._caches:
                self._function = None
                self._blocks = None
                self._seed = seed
            try:
                yield
            finally:
                self._blocks = None
                if self._caches:
                    self._function = None


@contextmanager
def _real_tensors() -> Iterator[None]:
    """Suspend the meta device and fake tensors, under which blocks are inspected."""
    with unset_fake_temporarily(), torch.device("cpu"):
        yield
