"""--recompute: run each layer's forward again in its backward, instead of keeping its activations.

A recomputation must see the arguments, buffers, attributes and random numbers that the forward saw, such as a cache of
keys or a codebook, and must not change them a second time. `torch.utils.checkpoint` alone does neither.

If a layer's own code may write its weights (`may_write_weights`), each micro-batch in flight keeps a copy of the frozen
weights. The memory estimate does not count those copies.
"""

import random
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from contextvars import copy_context
from functools import cache, partial
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.models.forward_code import may_differentiate, may_write_weights
from pipeline.models.global_rng import kept_generators
from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.replay.blocks import Segment
from pipeline.models.replay.intercept import Unit, checkpoint_region
from pipeline.stage.blocks import BlockModule
from pipeline.stage.rng import generators_of
from pipeline.torch_internals import are_functorch_transforms_active, tree_leaves, tree_map_only

_KEPT_TABLES = (  # a forward may add to these attributes of nn.Module
    *("_buffers", "_forward_hooks", "_forward_pre_hooks"),
    *("_forward_hooks_with_kwargs", "_forward_pre_hooks_with_kwargs"),
)


class ForwardState:
    """The attributes of some modules, and the values of their buffers.

    Args:
        layer: the only module whose tensors a forward writes to; None if unknown.
    """

    def __init__(self, reachable: Reachable, layer: nn.Module | None = None) -> None:
        modules = [module for _, module in reachable.modules.values()]
        internal = [name for name in vars(nn.Module()) if name not in _KEPT_TABLES]
        skipped = {id(vars(module).get(name)) for module in modules for name in internal}
        self._holders = {name: holder for name, holder in reachable.holders.items() if id(holder) not in skipped}
        self._modules = modules if layer is None else list(layer.modules())
        self._weights = list(layer.parameters()) if layer is not None and may_write_weights(layer) else []

    def save(self) -> Callable[[], None]:
        """Return a function that restores the present state."""
        python_state = PythonState(self._holders)
        tensors = self._tensors()
        live = [tensor.data for tensor in tensors]  # autograd does not see writes to `.data`
        copies = [tensor.clone() for tensor in live]

        def restore() -> None:
            python_state.restore()
            for tensor, memory, values in zip(tensors, live, copies, strict=True):
                tensor.data = memory.copy_(values) if memory.shape == values.shape else values

        return restore

    def _tensors(self) -> list[Tensor]:
        attributes = (
            value for module in self._modules for _, value in (*module._buffers.items(), *vars(module).items())
        )
        untrained = (
            value for value in (*attributes, *self._weights) if isinstance(value, Tensor) and not value.requires_grad
        )
        return list({id(tensor): tensor for tensor in untrained if _is_copyable(tensor)}.values())


def _is_copyable(tensor: Tensor) -> bool:
    return not tensor.is_meta and tensor.layout is torch.strided and not tensor.is_nested and 0 not in tensor.stride()


class Layer(NamedTuple):
    """A layer to recompute: the state that it may read, and a function that makes its recomputation's context."""

    state: ForwardState
    context: Callable[[], AbstractContextManager[Any]] = nullcontext


def recomputed_units(segment: Segment) -> dict[Unit, Layer]:
    """Return the units of a segment that are worth recomputing, and can be.

    A single module keeps little but its input, and a module with gradient checkpointing recomputes itself.
    """
    instance = segment.instance
    if instance.is_compiled or instance.recipe.conditions.keeps:
        return {}
    return {
        unit: Layer(ForwardState(segment.reachable([unit]), unit.module), partial(segment.repeating, unit))
        for unit in segment.units
        if not instance.recipe.head.is_in(unit)
        if len(unit.parts) > 1
        and not (vars(unit.module).get("gradient_checkpointing") or may_differentiate(unit.module))
    }


def recomputed_blocks(blocks: Sequence[BlockModule]) -> dict[int, Layer]:
    """Return the hand-written blocks that can be recomputed, by their index."""
    return {
        block.index: Layer(ForwardState(Reachable(block.module, functions=False), block.module))
        for block in blocks
        if not may_differentiate(block.module)
    }


class LayerRecomputation:
    """The layers that one micro-batch's forward has called, and that its backward repeats."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._copies: Any = WeakIdKeyDictionary()  # an argument -> (its version, its copy); layers share their masks
        self._calls: WeakSet[_Call] = WeakSet()

    def call(self, layer: Layer | None, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a layer, and keep only its arguments and state for the backward; with None, just call the function."""
        if layer is None or not torch.is_grad_enabled() or _is_in_checkpoint_or_transform():
            return function(*args, **kwargs)
        copies = tree_map_only(Tensor, self._copy, (args, kwargs))
        call = _Call(layer, function, (args, kwargs), copies, self._device)
        self._calls.add(call)
        anchor = torch.empty(0, device=self._device)  # tells `checkpoint` which device's autocast to restore
        return checkpoint(call, anchor, use_reentrant=False, preserve_rng_state=False)

    def _copy(self, tensor: Tensor) -> Tensor:
        """Return a copy that stays as it is, whatever the layer or the code after it writes to the original."""
        if isinstance(tensor, nn.Parameter) or not _is_copyable(tensor) or tensor.is_inference():
            return tensor
        if self._copies.get(tensor, (None,))[0] != tensor._version:
            self._copies[tensor] = tensor._version, tensor.detach().clone().requires_grad_(tensor.requires_grad)
        copy: Tensor = self._copies[tensor][1]
        return copy

    def end_forward(self) -> None:
        """Clear the cache of argument copies, so that each copy lives only as long as the calls that need it."""
        self._copies.clear()

    def close(self) -> None:
        """Free the calls that the finished backward did not reach; their arguments may refer to their own graph."""
        for call in list(self._calls):
            vars(call).clear()


class _Call:
    """A layer's call: the first runs on the given arguments, and every later call repeats it on their `copies`."""

    def __init__(
        self, layer: Layer, function: Callable[..., Any], arguments: Any, copies: Any, device: torch.device
    ) -> None:
        self._layer = layer
        self._function = function
        self._given = arguments
        self._copies = copies
        self._device = device
        objects = {str(n): leaf for n, leaf in enumerate(tree_leaves(arguments)) if not isinstance(leaf, nn.Module)}
        # Mutable objects among the arguments, such as a cache.
        self._objects = Reachable(None, objects, functions=False, libraries=True).holders
        generators = (*generators_of(device), random._inst, np.random.mtrand._rand)
        self._rewinds = [*self._save(), *map(_rewind_of, generators)]
        self._variables = copy_context()

    def _save(self) -> list[Callable[[], object]]:
        return [self._layer.state.save(), PythonState(self._objects).restore]

    def __call__(self, anchor: Tensor) -> Any:
        if self._given is not None:
            (args, kwargs) = self._given
            self._given = None
            return self._function(*args, **kwargs)
        with self._layer.context(), kept_generators(self._device), ExitStack() as stack:
            for restore in self._save():
                stack.callback(restore)
            for rewind in self._rewinds:
                rewind()
            args, kwargs = tree_map_only(Tensor, cache(_writable), self._copies)  # equal arguments stay one object
            return self._variables.run(self._function, *args, **kwargs)


def _writable(copy: Tensor) -> Tensor:
    return copy.clone() if _is_copyable(copy) and not isinstance(copy, nn.Parameter) else copy


def _is_in_checkpoint_or_transform() -> bool:
    return checkpoint_region() is not None or are_functorch_transforms_active()


def _rewind_of(generator: Any) -> Callable[[], object]:
    if isinstance(generator, random.Random):
        return partial(generator.setstate, generator.getstate())
    return partial(generator.set_state, generator.get_state())
