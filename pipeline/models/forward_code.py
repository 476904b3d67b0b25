"""Detect behaviour of a block's forward that the stage must prepare for, from the names in its bytecode.

The answers err on the safe side: a wrong "yes" costs some memory or overlap, never correctness.
"""

import dis
import inspect
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from types import CodeType
from typing import Any

from torch import nn

# These libraries' forwards neither unfreeze nor change parameters, nor recompute without an attribute that says so.
LIBRARIES = frozenset({"torch", "transformers", "peft", "timm", "bitsandbytes", "pipeline"})
UNFREEZING = frozenset({"requires_grad=", "requires_grad_"})


def may_unfreeze(block: nn.Module) -> bool:
    """Whether the block's own code may set `requires_grad` while it trains."""
    return not _names(block).isdisjoint(UNFREEZING)


def may_unfreeze_others(containers: Iterable[nn.Module]) -> bool:
    """Whether the own code of these modules may set `requires_grad` of the parameters below them."""
    kinds: set[type] = {type(module) for module in containers}
    names = {name for kind in kinds for name in _names_of_class(kind)}
    return bool(names & UNFREEZING and names & {"parameters", "named_parameters"})


def may_recompute(block: nn.Module) -> bool:
    """Whether the block may use `torch.utils.checkpoint`, which runs its forward again during the backward."""
    switches = ("gradient_checkpointing", "grad_checkpointing")
    if any(vars(part).get(name) for part in block.modules() for name in switches):
        return True
    wrapped = any("Checkpoint" in type(part).__name__ for part in block.modules())
    return wrapped or any("checkpoint" in name.lower() for name in _names(block))


def may_write_weights(block: nn.Module) -> bool:
    """Whether the block's own code may change a parameter, as a moving average of a codebook does."""
    return any(name in ("data", "no_grad") or (name[-1] == "_" and name[0] != "_") for name in _names(block))


def may_differentiate(block: nn.Module) -> bool:
    """Whether the block's own code may compute gradients in its forward."""
    return not _names(block).isdisjoint({"grad", "grad_and_value", "vjp", "jacrev", "hessian"})


def may_watch_gradients(block: nn.Module) -> bool:
    """Whether the block's own code may keep the gradients of its activations, or hook them."""
    return not _names(block).isdisjoint({"retain_grad", "register_hook"})


def may_be_sparse(block: nn.Module) -> bool:
    """Whether the block may call a function with `sparse=True`, such as `F.embedding`."""
    return not _names(block).isdisjoint({"sparse", "sparse_grad"})


def _names(block: nn.Module) -> set[str]:
    names: set[str] = set()
    for part in block.modules():
        kind: type = type(part)
        names |= _names_of_class(kind)
        for hook in (*part._forward_pre_hooks.values(), *part._forward_hooks.values()):
            names.update(names_of_function(hook))
    return names


@lru_cache(maxsize=1024)
def _names_of_class(kind: type) -> frozenset[str]:
    """Return the names used in `forward` and `train`, and in the methods that these refer to."""
    names = set[str]()
    pending = ["forward", "train"]
    while pending:
        method = pending.pop()
        for base in kind.__mro__:
            new = set(names_of_function(vars(base).get(method))) - names
            names |= new
            pending += [name for name in new if name != "__init__"]
    return frozenset(names)


def names_of_function(function: Callable[..., Any] | None, *, follow: bool = True) -> Iterator[str]:
    """Yield the names used in a function and in the global functions that it calls, including their `__name__`."""
    function = inspect.unwrap(function) if inspect.isroutine(function) else None
    code = getattr(function, "__code__", None)
    if code is None or str(function.__module__).partition(".")[0] in LIBRARIES:
        return
    for name in _names_in(code):
        yield name
        called = getattr(function, "__globals__", {}).get(name)
        if follow and inspect.isfunction(called):
            yield called.__name__
            yield from names_of_function(called, follow=False)


def _names_in(code: CodeType) -> Iterator[str]:
    """Yield the attributes, globals and keywords in `code` and its nested functions; "name=" for an attribute store."""
    yield from code.co_names
    yield from (
        f"{instruction.argval}=" for instruction in dis.get_instructions(code) if instruction.opname == "STORE_ATTR"
    )
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
        elif isinstance(constant, tuple):
            yield from (element for element in constant if isinstance(element, str))
