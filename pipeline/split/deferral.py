"""Let the model's part of a backward wait for the next call, so that it overlaps the earlier stages' forward.

The program gets outputs that are cut off from the model's graph. Its `backward` ends at them, and their gradients are
kept. Until the stages have caught up, the tensors of this stage are `Watched`: any use of a weight, a buffer, a
plain tensor or a gradient completes the backward first, as any use of a remote tensor does.

This turns gradient accumulation into 1F1B. One lock serves all threads. A backward runs at once wherever the order
could be observed, and the first backward reveals whether backwards change state.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Any, ClassVar, NoReturn, override

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge

from pipeline.core import patches
from pipeline.core.program_code import is_users_file
from pipeline.models.forward_code import may_recompute, may_watch_gradients
from pipeline.models.tensor_access import autograd_graph, tensors_in
from pipeline.split.operations import is_shared
from pipeline.split.refusal import refusal
from pipeline.split.remote import is_query, only_read
from pipeline.split.servers import Settle
from pipeline.torch_internals import DisableTorchFunctionSubclass, tree_flatten, tree_unflatten

COPIED_BYTES = 16 << 20  # an output up to this size is a copy, which the program may change after its backward
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")  # BatchNorm's buffers; its backward needs none

Root = tuple[GradientEdge, Tensor]  # where a backward continues, and the gradient there


def why_not_deferred(model: nn.Module, written: Collection[str]) -> str | None:
    """Return why a backward of this model must run at once, given the state that its forward changes."""
    changing = [name for name in written if not name.endswith(_STATISTICS)]
    if changing:
        return f"the model's forward pass changes {changing[0]}"
    if written and may_recompute(model):
        return "gradient checkpointing updates BatchNorm statistics in the backward pass"
    if may_watch_gradients(model) or any(map(has_users_hooks, model.modules())):
        return "the program has registered hooks on the model"
    return None


def has_users_hooks(module: nn.Module) -> bool:
    hooks = (*module._forward_pre_hooks.values(), *module._forward_hooks.values())
    is_users = any(not hasattr(hook, "__code__") or is_users_file(hook.__code__.co_filename) for hook in hooks)
    return is_users or bool(module._backward_hooks or module._backward_pre_hooks)


def refuse_node_hooks(function: Any) -> Any:
    """Refuse hooks on the graph's nodes of an `autograd.Function` that stands for a part of the model."""

    def refuse(node: Any, hook: Any) -> NoReturn:
        raise refusal(
            "a hook on the grad_fn of a model's result would see different gradients than in a single process; "
            "call register_hook on a final output or on an input"
        )

    patches.ACTIVATION_HOOKS.set(function._backward_cls, register_hook=refuse, register_prehook=refuse)
    return function


@refuse_node_hooks
class _Pause(torch.autograd.Function):
    @staticmethod
    @override
    def forward(ctx: Any, anchor: Tensor, outputs: list[Tensor], edges: Any, roots: list[Root]) -> tuple[Tensor, ...]:
        ctx.edges = edges
        ctx.roots = roots
        ctx.set_materialize_grads(False)
        return tuple(output.clone() if output.nbytes <= COPIED_BYTES else output.detach() for output in outputs)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[None, ...]:
        ctx.roots += [root for root in zip(ctx.edges, gradients, strict=True) if root[1] is not None]
        return None, None, None, None


def paused(output: Any, roots: list[Root]) -> Any:
    """Return a model's output with tensors at which a backward stops, after it has added to `roots`."""
    leaves, structure = tree_flatten(output)
    results = {id(leaf): leaf for leaf in leaves if isinstance(leaf, Tensor) and leaf.grad_fn is not None}
    if not results:
        return output
    edges = [get_gradient_edge(result) for result in results.values()]
    copies = _Pause.apply(torch.zeros((), requires_grad=True), list(results.values()), edges, roots)
    by_id = dict(zip(results, copies, strict=True))
    return tree_unflatten([by_id.get(id(leaf), leaf) for leaf in leaves], structure)


def is_pause(node: Any) -> bool:
    return isinstance(node, _Pause._backward_cls)


def pauses_several(node: Any) -> bool:
    return is_pause(node) and len(node.edges) > 1


def feeds_other_outputs(pause: Any, position: int) -> bool:
    """Whether the model has computed another of its paused outputs from the one at this position."""
    edge = pause.edges[position]
    return any((edge.node, edge.output_nr) in node.next_functions for node in nodes_below(pause.edges))


def nodes_below(outputs: Sequence[Any]) -> set[Any]:
    """Return the nodes of the graph that a backward from these tensors or edges would run."""
    return set(autograd_graph(output.grad_fn if isinstance(output, Tensor) else output.node for output in outputs))


class Watched(Tensor):
    """A tensor of this stage while a backward is incomplete; `settle` completes the backward and restores the class."""

    settle: ClassVar[Settle]

    @classmethod
    @override
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not is_query(function):
            Watched.settle(only_read(function, args, kwargs))
            if not any(isinstance(tensor, Watched) for tensor in tensors_in((args, kwargs))):
                return function(*args, **kwargs)
        with DisableTorchFunctionSubclass():
            return function(*args, **kwargs)

    @override
    def __deepcopy__(self, memo: Any) -> Any:
        Watched.settle()
        return self.__deepcopy__(memo)

    @override
    def __reduce_ex__(self, protocol: Any) -> Any:
        Watched.settle()
        return self.__reduce_ex__(protocol)


class WatchedParameter(Watched, nn.Parameter):
    """A watched parameter."""


_WATCHED_CLASS: dict[type, type] = {Tensor: Watched, nn.Parameter: WatchedParameter}


class Watch:
    """Makes tensors and their gradients `Watched` for a while."""

    def __init__(self) -> None:
        self._classes: list[tuple[Tensor, type]] = []

    def start(self, tensors: Iterable[Tensor]) -> bool:
        """Watch these tensors; return False instead if the program could use one of them undetected."""
        watched = {}
        for tensor in tensors:
            if type(tensor) in _WATCHED_CLASS:
                watched[id(tensor)] = tensor
            elif tensor.requires_grad:
                return False
            gradient = tensor.grad if tensor.is_leaf else None
            if type(gradient) is Tensor:
                if gradient.layout is not torch.strided or is_shared(gradient):
                    return False
                watched[id(gradient)] = gradient
        self._classes = [(tensor, type(tensor)) for tensor in watched.values()]
        for tensor, kind in self._classes:
            tensor.__class__ = _WATCHED_CLASS[kind]
        return True

    def stop(self) -> None:
        while self._classes:
            tensor, kind = self._classes.pop()
            tensor.__class__ = kind
