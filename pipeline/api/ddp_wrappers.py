"""Finds the `DistributedDataParallel` objects of a program, and reads their state. Nothing here patches torch."""

import gc
import inspect
import weakref
from collections.abc import Callable
from itertools import compress

from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from pipeline.torch_internals import private

_is_trained: weakref.WeakKeyDictionary[DistributedDataParallel, list[bool]] = weakref.WeakKeyDictionary()


def instances_of[T](kind: type[T]) -> list[T]:
    """Return all objects of a class in this process, each of which refers to its class. This searches all objects."""
    classes = [kind]
    for each in classes:  # the list grows meanwhile
        classes.extend(each.__subclasses__())
    return [each for each in gc.get_referrers(*classes) if type(each) in classes]


def existing_wrappers() -> list[DistributedDataParallel]:
    """Return all wrappers in this process; a model does not refer to its wrapper."""
    return [each for each in instances_of(DistributedDataParallel) if hasattr(each, "reducer")]


def known_wrappers() -> list[DistributedDataParallel]:
    """Return the wrappers that `trained_parameters` has been called for, without a search."""
    return list(_is_trained)


def when_wrapping(callback: Callable[[DistributedDataParallel, nn.Module], None]) -> RemovableHandle:
    """Call `callback` with each later wrapper and its model. The wrapper has its group by then, but no reducer."""

    def on_registration(parent: nn.Module, name: str, child: nn.Module) -> None:
        if isinstance(parent, DistributedDataParallel) and name == "module" and not hasattr(parent, "reducer"):
            callback(parent, child)

    return register_module_module_registration_hook(on_registration)


def constructor_is_collective(wrapper: DistributedDataParallel) -> bool:
    """Return whether all ranks are making this wrapper. Call this from a callback of `when_wrapping`.

    DDP keeps `init_sync` in no attribute, so it is read from the constructor's frame.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "__init__" and frame.f_locals.get("self") is wrapper:
            return bool(frame.f_locals.get("init_sync"))
        frame = frame.f_back
    return False


def trained_parameters(wrapper: DistributedDataParallel) -> list[Tensor]:
    """Return the parameters that DDP averages: the parameters that needed gradients at the first call of this function.

    DDP chooses them when the wrapper is made, so call this then. A GAN freezes and unfreezes them later.
    """
    parameters = private(wrapper, "_module_parameters")  # excludes parameters that DDP is told to ignore
    if not any(_is_trained.get(wrapper, ())):
        _is_trained[wrapper] = [parameter.requires_grad for parameter in parameters]
    return list(compress(parameters, _is_trained[wrapper]))


def hook_name(wrapper: DistributedDataParallel) -> str | None:
    """Return the name of a wrapper's communication hook, or None.

    `_comm_hooks` lacks built-in hooks, and in a copy lists the original's hooks, so the logging data are read instead.
    That takes the reducer's lock, so a communication hook must not call this function.
    """
    name: str | None = private(wrapper, "_get_ddp_logging_data")().get("comm_hook")
    return name


def may_join(wrapper: DistributedDataParallel) -> bool:
    """Return whether a rank that has run out of data may follow the others' backward passes without a forward pass.

    torch never resets this state, so it stays true after the `join` block.
    """
    return bool(private(wrapper, "_join_config").enable)
