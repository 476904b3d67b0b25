"""Let a linear head return logits that are not computed yet, so that the model's own loss can take them in chunks.

    head(hidden)                          -> DeferredLogits, without memory
    .float()  [:, :-1]  .view(-1, V) ...  -> DeferredLogits; the same is done to `hidden`
    F.cross_entropy(logits, labels)       -> computed in chunks from `hidden` and the head's weight
    any other function                    -> the real logits are computed, and used from then on

So the result is the model's own, whatever it does with its logits; only the memory saving depends on what it does.
"""

import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, override

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.models.chunked_loss import token_losses
from pipeline.models.replay.intercept import checkpoint_region
from pipeline.models.replay.trial import users_line
from pipeline.models.tensor_access import FIRST_ARGUMENT_ONLY, METADATA, function_name, placeholder, tensors_in
from pipeline.torch_internals import DisableTorchFunctionSubclass, tree_map_only

_WITHOUT_VALUES = METADATA - {"__repr__"} | {"requires_grad", "is_leaf", "grad_fn", "untyped_storage"}
_CASTS = frozenset({"float", "to", "type_as", "contiguous"})
_RESHAPES = frozenset({"view", "reshape", "flatten"})
_PERMUTATIONS = frozenset({"transpose", "permute", "movedim", "swapaxes"})
_CROSS_ENTROPY = signature_of(F.cross_entropy)


@dataclass
class LogitUses:
    """How a forward has used the deferred logits.

    Attributes:
        losses: the sum of each loss that was computed in chunks; NaN for a mean of no labels.
        whole: for each time that the full logits were computed, the reason.
    """

    losses: list[Tensor] = field(default_factory=list)
    whole: list[str] = field(default_factory=list)
    deferred: list[weakref.ref[DeferredLogits]] = field(default_factory=list)


_USES: ContextVar[LogitUses] = ContextVar("logit_uses")


def why_not_bare(head: nn.Module) -> str | None:
    """Return what makes a module more than a plain `nn.Linear`, or None."""
    if type(head) is not nn.Linear:
        return f"is a {type(head).__module__}.{type(head).__name__}, not a plain nn.Linear"
    if "forward" in vars(head) or head._compiled_call_impl is not None:
        return "has a custom forward method"
    if head._forward_hooks or head._forward_pre_hooks or head._backward_hooks or head._backward_pre_hooks:
        return "has hooks"
    return None if type(head.weight) is nn.Parameter else f"has a weight of the class {type(head.weight).__name__}"


@contextmanager
def deferring_logits(head: nn.Module | None) -> Iterator[LogitUses]:
    """Make `head` return `DeferredLogits`, if it is a bare `nn.Linear`. Logits that outlive the body are computed."""
    uses = LogitUses()
    if head is None or why_not_bare(head) is not None:
        yield uses
        return
    patches.DEFERRED_LOGITS.note()
    vars(head)["forward"] = partial(_forward, head)
    token = _USES.set(uses)
    try:
        yield uses
    finally:
        _USES.reset(token)
        vars(head).pop("forward", None)
    for logits in (reference() for reference in uses.deferred):
        if logits is not None:  # the next update changes the weights that they would be computed from
            logits.call.compute("the logits are kept after the forward pass")


def _forward(head: Any, input: Tensor) -> Tensor:
    if torch.compiler.is_compiling() or (uses := _USES.get(None)) is None:
        return F.linear(input, head.weight, head.bias)
    if checkpoint_region() is not None or type(input) is not Tensor or input.is_nested or input.dim() < 2:
        uses.whole.append("the head runs in torch.utils.checkpoint, or its input is not a plain batch")
        return F.linear(input, head.weight, head.bias)
    kind = input.device.type
    casts = torch.is_autocast_enabled(kind) and input.dtype is not torch.float64

    def view(tensor: Tensor) -> Tensor:
        """Keep this forward's values, whichever memory the parameters have when the loss is computed."""
        return tensor.to(torch.get_autocast_dtype(kind) if casts else tensor.dtype).view(tensor.shape)

    hidden = view(input.clone(memory_format=torch.contiguous_format))
    weight = view(head.weight)
    bias = None if head.bias is None else view(head.bias)
    return _HeadCall(hidden, weight, bias, uses).defer(hidden, hidden.dim() - 1, hidden.dtype)


class _HeadCall:
    """One call of the head, and the reshapings and casts of its result so far."""

    def __init__(self, hidden: Tensor, weight: Tensor, bias: Tensor | None, uses: LogitUses) -> None:
        self.hidden = hidden
        self.weight = weight
        self.bias = bias
        self.uses = uses
        self.has_graph = torch.is_grad_enabled()
        self.steps: list[tuple[int, Callable[[Tensor], Tensor]]] = []  # (number of the input, function)
        self.values: list[Tensor] = []  # the real value of each result, by number, once they are computed

    def defer(self, hidden: Tensor, axis: int, dtype: torch.dtype) -> DeferredLogits:
        """Return the logits of `hidden`, whose features are along `axis`, as the result of the last step."""
        shape = [len(self.weight) if number == axis else size for number, size in enumerate(hidden.shape)]
        empty = _Placeholder.apply(shape, dtype, hidden, self.weight, self.bias)
        logits: DeferredLogits = empty.as_subclass(DeferredLogits)
        vars(logits).update(call=self, number=len(self.steps), hidden=hidden, axis=axis)
        self.uses.deferred.append(weakref.ref(logits))
        return logits

    def compute(self, reason: str) -> list[Tensor]:
        """Return the real values of all results, which share memory as they would without deferring."""
        if not self.values:
            self.uses.whole.append(reason)
            with torch.set_grad_enabled(self.has_graph), torch.autocast(self.hidden.device.type, enabled=False):
                self.values.append(F.linear(self.hidden, self.weight, self.bias))
                for number, step in self.steps:
                    self.values.append(step(self.values[number]))
        return self.values


class _Placeholder(torch.autograd.Function):
    """Gives deferred logits a graph, so that a gradient for them is not lost unnoticed."""

    @staticmethod
    @override
    def forward(ctx: Any, shape: list[int], dtype: torch.dtype, hidden: Tensor, *parameters: Any) -> Tensor:
        return placeholder(shape, dtype, hidden.device)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Any) -> Any:
        raise UserError(
            "a custom autograd Function reads the logits in this batch, but did not in the first batch; "
            "the chunked loss cannot backpropagate through it, so pass --chunked-loss off"
        )


class DeferredLogits(Tensor):
    """Result `number` of `call`: the logits of `hidden`, with the classes along `axis`."""

    call: _HeadCall
    number: int
    hidden: Tensor
    axis: int

    @classmethod
    @override
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function_name(function)
        first = next(iter(tensors_in((args, kwargs))), None)
        if name in _WITHOUT_VALUES or (name in FIRST_ARGUMENT_ONLY and not isinstance(first, cls)):
            with DisableTorchFunctionSubclass():
                return function(*args, **kwargs)
        logits = args[0] if args else None
        if isinstance(logits, cls) and not logits.call.values and logits.call.has_graph == torch.is_grad_enabled():
            is_loss = function is F.cross_entropy
            result = _loss(logits, *args[1:], **kwargs) if is_loss else _rearranged(logits, function, args[1:], kwargs)
            if result is not None:
                return result

        def value(deferred: DeferredLogits) -> Tensor:
            reason = (
                "" if deferred.call.values else f"`{name}` reads the logits at {users_line(traceback.extract_stack())}"
            )
            return deferred.call.compute(reason)[deferred.number]

        args, kwargs = tree_map_only(cls, value, (args, kwargs))
        return function(*args, **kwargs)


def _rearranged(logits: DeferredLogits, function: Any, args: Any, kwargs: Any) -> DeferredLogits | None:
    """Apply a function that leaves each token's logits as they are; return None for any other function."""
    name = function_name(function)
    call = logits.call
    hidden = logits.hidden
    axis = logits.axis
    dtype = logits.dtype
    if any(isinstance(argument, DeferredLogits) for argument in tensors_in((args, kwargs))):
        return None

    def step(tensor: Tensor) -> Tensor:
        return function(tensor, *args, **kwargs)  # type: ignore[no-any-return]

    if name in _CASTS:
        cast = step(hidden.new_empty([0] * hidden.dim(), dtype=dtype))
        if cast.device != hidden.device or cast.dtype not in (dtype, torch.promote_types(dtype, torch.float32)):
            return None
        dtype = cast.dtype
    elif name in _PERMUTATIONS:
        hidden = step(hidden)
        axis = step(torch.empty([1 + (n == axis) for n in range(hidden.dim())])).shape.index(2)
    elif name in _RESHAPES and axis == hidden.dim() - 1:
        like = step(torch.empty(logits.shape, dtype=dtype, device="meta"))
        if like.dim() < 2 or like.shape[-1] != logits.shape[-1] or like.dtype != dtype:
            return None
        hidden = hidden.reshape(*like.shape[:-1], hidden.shape[-1])
        axis = like.dim() - 1
    elif name == "__getitem__" and axis == hidden.dim() - 1 and _selects_tokens(args[0], axis):
        hidden = step(hidden)
        axis = hidden.dim() - 1
    else:
        return None
    call.steps.append((logits.number, step))
    return call.defer(hidden, axis, dtype)


def _selects_tokens(index: Any, leading: int) -> bool:
    """Whether an index keeps a tensor's last dimension whole and last; `leading` dimensions come before it."""
    items = index if isinstance(index, tuple) else (index,)
    if items and isinstance(items[-1], slice) and items[-1] == slice(None):
        return True
    if not all(isinstance(item, int | slice | Tensor) for item in items):
        return False
    is_mask = [isinstance(item, Tensor) and item.dtype in (torch.bool, torch.uint8) for item in items]
    return sum(item.dim() if mask else 1 for item, mask in zip(items, is_mask, strict=True)) <= leading


def _loss(logits: DeferredLogits, *args: Any, **kwargs: Any) -> Tensor | None:
    """Return `F.cross_entropy` of class indices, computed in chunks; None for its other forms."""
    bound = _CROSS_ENTROPY.bind(logits, *args, **kwargs)
    bound.apply_defaults()
    arguments = bound.arguments
    call = logits.call
    hidden = logits.hidden.movedim(logits.axis, -1)
    labels = arguments["target"]
    reduction = arguments["reduction"]
    is_plain = all(arguments[name] is None for name in ("weight", "size_average", "reduce"))
    is_indices = labels.dtype is torch.int64 and labels.shape == hidden.shape[:-1] and labels.numel() > 0
    if not (is_plain and is_indices and logits.axis == 1 and reduction in ("mean", "sum", "none")):
        return None
    options = {name: arguments[name] for name in ("ignore_index", "label_smoothing")}
    result = token_losses(hidden.flatten(0, -2), call.weight, call.bias, labels.flatten(), **options)
    result = result.view(labels.shape) if reduction == "none" else result.sum()
    if reduction == "mean":  # NaN without labels, as torch's is, with gradients of zero
        count = (labels != arguments["ignore_index"]).sum()
        result = torch.where(count > 0, result / count.clamp(min=1), torch.nan)
    call.uses.losses.append(result.detach().sum())
    return result if torch.is_autocast_enabled(hidden.device.type) else result.to(logits.dtype)
