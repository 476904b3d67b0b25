"""Split a backward in two on its autograd graph: the inputs' gradients now, and the weights' gradients later.

    output ─► addmm ─► relu ─► addmm ─► input        the input path, which `backward_inputs` runs
               │ │              │ │
               t bias           t bias               the weight side, which `WeightGradients.accumulate` runs
               │                │
             weight           weight

A node of the input path with an edge to the weight side is a *fork*. The first pass records the gradients that enter
each fork. The second pass calls the fork with those gradients again, now for its weight-side edges only, and continues
from these edges. Nothing is computed twice, and every hook fires once. Forks that share a part of the weight side, such
as two uses of one weight, form a *group* and run together.

A group that cannot wait (`_can_wait`) runs in the first pass, so the result is always that of a plain backward.

No group can wait in a stage that uses reentrant checkpointing or compiled code. The gradients are those of 1F1B, up to
the order in which the uses of a shared weight are added.

Since only the graph is used, zero-bubble schedules need no change to the model's modules.
"""

import re
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge

from pipeline.errors import UserError
from pipeline.models.tensor_access import autograd_graph
from pipeline.torch_internals import engine_run_backward

Node = Any  # a node of the autograd graph; torch's Node class lacks the attributes of the concrete node types
Graph = Mapping[Node, Sequence[Node]]  # node -> the nodes that it passes gradients to
Gradients = Sequence[Tensor | None]

MAX_FORKS = 8  # limit per group: its forks' weight gradients exist at once, as for each step of an unrolled RNN
_LEAF = "AccumulateGrad"
_BUILT_IN = re.compile(r"\w+Backward\d+")  # torch's own derivatives, which compute only the gradients that are needed
_NEEDS_PLAIN_BACKWARD = re.compile("Checkpoint|CompiledFunction")  # nodes that refuse `inputs=` or `retain_graph=True`


@dataclass(eq=False)
class _Group:
    """Forks, and the part of the weight side that they share.

    Attributes:
        forks: fork -> its edges to the weight side, keyed by their position in the fork's result.
        has_output: whether an output of the stage is on the weight side, not depending on any input.
        calls: (fork, the gradients that entered it, their version counters), in the order of the first pass.
    """

    forks: dict[Node, dict[int, GradientEdge]] = field(default_factory=dict)
    nodes: list[Node] = field(default_factory=list)
    has_output: bool = False
    calls: list[tuple[Node, Gradients, list[int]]] = field(default_factory=list)

    def accumulate(self) -> None:
        """Call the forks again, and pass their results on to the weights."""
        edges = []
        gradients = []
        for fork, entering, versions in self.calls:
            if _versions(entering) != versions:
                raise UserError(
                    f"a hook or an autograd Function changed the gradient of {fork.name()} in place, which the weight "
                    "gradients of a zero-bubble schedule still need; change a copy, or use --pipeline 1f1b"
                )
            results = fork(*entering)
            results = results if isinstance(results, tuple) else (results,)
            for position, edge in self.forks[fork].items():
                if results[position] is not None:
                    edges.append(edge)
                    gradients.append(results[position])
        if edges:  # unlike `torch.autograd.backward`, the engine sums a broadcast gradient to its edge's shape
            engine_run_backward(
                tuple(edges), tuple(gradients), False, False, (), allow_unreachable=True, accumulate_grad=True
            )


class WeightGradients:
    """The second half of a split backward. It keeps the graph and the forks' gradients alive until it has run."""

    def __init__(self) -> None:
        self._groups: deque[_Group] = deque()

    def _record(self, group: _Group, fork: Node, entering: Gradients) -> None:
        if not group.calls:
            self._groups.append(group)
        group.calls.append((fork, entering, _versions(entering)))

    def accumulate(self) -> None:
        """Add the postponed gradients to the weights' `grad`, the last layer's first.

        A node computes the results that the running backward needs, and all results if no backward runs. So the forks
        are called from within an otherwise empty backward, which asks for the weight side's edges.

        Raises:
            UserError: a recorded gradient was changed in place.
        """
        if not self._groups:
            return
        forks = [edges for group in self._groups for edges in group.forks.values()]
        needed = [edge for edges in forks for edge in edges.values()]
        leaf = torch.zeros((), device="cpu", requires_grad=True)
        root: Any = leaf.clone()
        root.grad_fn.register_prehook(self._run_groups)
        torch.autograd.grad(root, [get_gradient_edge(leaf), *needed], allow_unused=True)

    def _run_groups(self, _: Gradients) -> None:
        while self._groups:  # dropping a group frees the activations from its layer on
            self._groups.popleft().accumulate()


def backward_inputs(outputs: Sequence[Tensor], gradients: Gradients, inputs: Sequence[Tensor]) -> WeightGradients:
    """Run the part of `torch.autograd.backward(outputs, gradients)` that sets the `grad` of the leaves `inputs`.

    Returns:
        The rest of that backward.
    """
    roots = [get_gradient_edge(output).node for output in outputs]
    graph = autograd_graph(roots)
    rest = WeightGradients()
    is_plain = any(_NEEDS_PLAIN_BACKWARD.search(kind.__name__) for kind in set(map(type, graph)))
    groups = [] if is_plain else _groups(graph, _input_path(graph, inputs), roots)
    waiting = {group for group in groups if _can_wait(group)}
    if not waiting:
        torch.autograd.backward(outputs, gradients)
        return rest
    now = [node.variable for group in groups if group not in waiting for node in group.nodes if _is_leaf(node)]
    hooks = [fork.register_prehook(partial(rest._record, group, fork)) for group in waiting for fork in group.forks]
    try:
        torch.autograd.backward(outputs, gradients, retain_graph=True, inputs=[*inputs, *now])
    finally:
        for hook in hooks:
            hook.remove()
    return rest


def _input_path(graph: Graph, inputs: Iterable[Tensor]) -> set[Node]:
    """Return the nodes from which gradients flow to one of `inputs`."""
    parents: dict[Node, list[Node]] = {node: [] for node in graph}
    for node, children in graph.items():
        for child in children:
            parents[child].append(node)
    path = set[Node]()
    pending = [node for tensor in inputs if (node := get_gradient_edge(tensor).node) in graph]
    while pending:
        node = pending.pop()
        if node not in path:
            path.add(node)
            pending += parents[node]
    return path


def _groups(graph: Graph, path: Collection[Node], roots: Collection[Node]) -> list[_Group]:
    """Return the connected parts of the graph that remain without the edges along the input path."""
    neighbours: dict[Node, list[Node]] = {root: [] for root in roots if root not in path}
    for node, children in graph.items():
        for child in children:
            if child not in path:
                neighbours.setdefault(node, []).append(child)
                neighbours.setdefault(child, []).append(node)
    groups = []
    while neighbours:
        group = _Group()
        pending = [next(reversed(neighbours))]
        while pending:
            node = pending.pop()
            if node not in neighbours:
                continue
            pending += neighbours.pop(node)
            if node in path:
                group.forks[node] = _weight_edges(node, path)
            else:
                group.nodes.append(node)
                group.has_output |= node in roots
        groups.append(group)
    return groups


def _weight_edges(fork: Node, path: Collection[Node]) -> dict[int, GradientEdge]:
    return {
        position: GradientEdge(child, number)
        for position, (child, number) in enumerate(fork.next_functions)
        if child is not None and child not in path
    }


def _can_wait(group: _Group) -> bool:
    """Whether a group can run in the second pass, with the same result and without repeating any work.

    A custom Function computes all its gradients in every call. A hook on a fork's results expects all of them at once.
    Tensors that were saved through hooks, as by `torch.utils.checkpoint`, would be restored a second time.
    """
    if group.has_output or len(group.forks) > MAX_FORKS:
        return False
    inner = [*group.forks, *(node for node in group.nodes if not _is_leaf(node))]
    if not all(_is_built_in(node) and not _saves_through_hooks(node) for node in inner):
        return False
    return not any(map(_has_result_hook, group.forks))


def _is_leaf(node: Node) -> bool:
    return type(node).__name__ == _LEAF


def _is_built_in(node: Node) -> bool:
    # The name of a custom Function's node ends in "Backward", without a number.
    return _BUILT_IN.fullmatch(type(node).__name__) is not None


@cache
def _saved_attributes(kind: type) -> tuple[str, ...]:
    return tuple(name for name in dir(kind) if name.startswith("_raw_saved_"))


def _saves_through_hooks(node: Node) -> bool:
    kind: type = type(node)
    for name in _saved_attributes(kind):
        saved = getattr(node, name)
        tensors = saved if isinstance(saved, tuple) else (saved,)
        if any(getattr(tensor, "unpack_hook", None) for tensor in tensors):
            return True
    return False


def _has_result_hook(node: Node) -> bool:
    """Whether `node.register_hook` was called; only the handle of another hook leads to the node's hooks."""
    handle = node.register_hook(lambda results, entering: None)
    count = len(handle.hooks_dict_ref())
    handle.remove()
    return count > 1


def _versions(gradients: Gradients) -> list[int]:
    return [gradient._version for gradient in gradients if gradient is not None]
