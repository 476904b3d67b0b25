"""What the graph of a trial call says about its backward, without keeping more than one unit's activations.

torch's own nodes follow from the forward. So it is enough to count the tensors that gradients reach, and to run one
backward of each `autograd.Function`, whose code the program may have changed in a way that no search finds.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import saved_tensors_hooks

from pipeline.errors import PeerLost
from pipeline.models.python_state import is_ours
from pipeline.models.replay.check import fold
from pipeline.models.tensor_access import tensors_in
from pipeline.split.refusal import describe_failure, tentatively
from pipeline.torch_internals import DisableTorchFunction

Sums = list[list[float]]  # the `fold` of each of several tensors


class GraphTrial:
    """Examines one forward's graph as it grows.

    Args:
        is_kept: whether the graph keeps its activations itself.

    Attributes:
        leaves: how many tensors would get a gradient.
        backwards: by the name of a Function, the gradients that its backward has returned.
        failed_backwards: by the name of a Function, why its backward failed. It may need more than a trial has kept.
    """

    def __init__(self, *, is_kept: bool) -> None:
        self._is_kept = is_kept
        self._saved: list[list[Tensor]] = []
        self._nodes: set[Any] = set()
        self._tried: set[type] = set()
        self.leaves = 0
        self.backwards: dict[str, Sums] = {}
        self.failed_backwards: dict[str, str] = {}

    def run(self, compute: Callable[[], Any]) -> Any:
        """Return the result of a forward or of a unit in it, after examining its new nodes."""
        with ExitStack() as stack:
            if not self._is_kept:
                stack.enter_context(saved_tensors_hooks(self._pack, _unpack))
            result = compute()
        with DisableTorchFunction():
            self._examine([tensor.grad_fn for tensor in tensors_in(result)])
        while self._saved:
            self._saved.pop().clear()
        return result

    def _pack(self, tensor: Tensor) -> list[Tensor]:
        with DisableTorchFunction():
            self._saved.append([tensor.detach()])
        return self._saved[-1]

    def _examine(self, pending: list[Any]) -> None:
        while pending:
            node = pending.pop()
            if node is None or node in self._nodes:
                continue
            self._nodes.add(node)
            pending += [child for child, _ in node.next_functions]
            if isinstance(node, BackwardCFunction):
                self._try_backward(node)
            elif hasattr(node, "variable"):
                self.leaves += 1

    def _try_backward(self, node: Any) -> None:
        if type(node) in self._tried or is_ours(node._forward_cls.__module__):
            return
        if _has_other_hooks(node):
            return  # a checkpoint would repeat its forward
        self._tried.add(type(node))
        name = node._forward_cls.__name__
        generator = torch.Generator().manual_seed(0)
        try:
            with tentatively(), torch.no_grad():
                gradients = [
                    torch.randn(output.shape, generator=generator, device="cpu").to(output.device, output.dtype)
                    for output in node._input_metadata
                ]
                results = tensors_in(node.apply(*gradients))
        except PeerLost:
            raise
        except Exception as error:
            self.failed_backwards[name] = describe_failure(error)
            return
        sums = self.backwards.setdefault(name, [])
        sums += [fold(result).tolist() for result in results if result.is_floating_point()]


def _has_other_hooks(node: Any) -> bool:
    """Whether a node is known to have saved a tensor through hooks other than the trial's."""
    try:
        saved_tensors = node._raw_saved_tensors
    except RuntimeError:  # a backward within the forward has freed them
        return False
    return any(saved.unpack_hook not in (None, _unpack) for saved in saved_tensors)


def _unpack(packed: list[Tensor]) -> Tensor:
    return packed[0].clone()  # fused kernels overwrite what they have saved
