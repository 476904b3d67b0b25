"""Compile one block's forward and backward, and compare them with eager passes.

    eager, float32 ──┬── noise ──── eager, mixed precision        all without dropout, on the same inputs
                     └── error ──── compiled, mixed precision

Fused kernels round differently, and a ReLU turns that into large differences of single gradients. So the yardstick is
the eager pass's own distance from float32. The trial leaves no gradient, runs no gradient hook, and restores buffers.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf, isfinite, sqrt
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.core.log import get_logger
from pipeline.models.boundary import Call
from pipeline.stage.rng import generators_of
from pipeline.torch_internals import DropoutBase, tree_leaves, tree_map_only

logger = get_logger(__name__)

NOISE_MARGIN = 3.0  # compiled code may be this many times further from float32 than eager code
VALUE_FLOOR = 0.005  # relative errors of outputs below this pass, as TF32 causes them
VALUE_EPSILONS = 8  # likewise under mixed precision, in that dtype's epsilons
GRADIENT_FLOOR = 0.1
OUTPUT_GRADIENT = 1 / 64  # scale of the outputs' random gradients; sums of them stay within float16

Results = dict[str, list[Tensor | None]]  # "outputs", "weight gradients", ... -> their tensors


class Mismatch(Exception):
    """Compiled code gives other results than eager code. The message says which, and by how much."""


class BlockTrial:
    """The trial of a block, or of the loss.

    Args:
        module: holds the parameters and buffers of both calls.
        trains_inputs: whether the floating-point inputs require gradients.
    """

    def __init__(
        self,
        name: str,
        module: nn.Module,
        eager: Call,
        compiled: Call,
        *,
        device: torch.device,
        amp: torch.dtype | None,
        trains_inputs: bool,
    ) -> None:
        self._name = name
        self._module = module
        self._eager = eager
        self._compiled = compiled
        self._device = device
        self._amp = amp
        self._trains_inputs = trains_inputs

    def run(self, value: Any, *, also_without_gradients: bool = False) -> Any:
        """Test the block on its predecessor's result, compile the code that training calls, and return its result.

        Raises:
            Mismatch: the results differ by more than rounding explains. Other errors come from the compiler.
        """
        with _without_dropout(self._module):
            is_finite = self._compare(value)
        output, results = self._passes(self._compiled, value, self._amp)
        for kind, tensors in results.items():
            if is_finite and not all(tensor is None or tensor.isfinite().all() for tensor in tensors):
                raise Mismatch(f"the compiled {kind} of {self._name} are not finite")
        if also_without_gradients:
            with torch.no_grad():
                self._passes(self._compiled, value, self._amp)
        return output

    def _compare(self, value: Any) -> bool:
        """Raise `Mismatch` unless compiled and eager passes agree. Return whether the eager results are finite."""
        generators = generators_of(self._device)
        before = [generator.get_state() for generator in generators]
        _, exact = self._passes(self._eager, value, None)
        if not all(map(torch.equal, before, (generator.get_state() for generator in generators))):
            return False  # the block draws random numbers outside dropout layers, and compiled code draws others
        noise = _errors(self._passes(self._eager, value, self._amp)[1], exact)
        errors = _errors(self._passes(self._compiled, value, self._amp)[1], exact)

        value_floor = VALUE_FLOOR if self._amp is None else VALUE_EPSILONS * torch.finfo(self._amp).eps
        for kind in exact:
            floor = GRADIENT_FLOOR if kind.endswith("gradients") else value_floor
            if errors[kind]:
                distances = f"{max(errors[kind]):.2%} compiled, {max(noise[kind]):.2%} eager"
                logger.debug(f"the {kind} of {self._name} differ from float32 by up to {distances}")
            for error, eager_error in zip(errors[kind], noise[kind], strict=True):
                if isfinite(eager_error) and not error <= max(NOISE_MARGIN * eager_error, floor):
                    raise Mismatch(f"the compiled {kind} of {self._name} differ from the eager ones by {error:.1%}")
        return all(isfinite(error) for errors in noise.values() for error in errors)

    def _passes(self, call: Call, value: Any, amp: torch.dtype | None) -> tuple[Any, Results]:
        """Run a forward and a backward; return the block's detached result, and all that is compared."""
        inputs: list[Tensor] = []

        def as_input(tensor: Tensor) -> Tensor:
            if not tensor.is_floating_point():
                return tensor
            dtype = torch.float32 if amp is None else tensor.dtype
            inputs.append(tensor.detach().to(dtype).requires_grad_(self._trains_inputs))
            # The block may write to its input, and compiled code is valid for one set of strides.
            return inputs[-1].new_empty_strided(tensor.shape, tensor.stride()).copy_(inputs[-1])

        with _keeping_buffers(self._module):
            with torch.autocast(self._device.type, dtype=amp, enabled=amp is not None):
                output = call(tree_map_only(Tensor, as_input, value))
            outputs = [leaf for leaf in tree_leaves(output) if isinstance(leaf, Tensor)]
            weights = [weight for weight in self._module.parameters() if weight.requires_grad]
            trained = [tensor for tensor in inputs if tensor.requires_grad]
            gradients = self._backward([leaf for leaf in outputs if leaf.requires_grad], [*trained, *weights])
            results: Results = {
                "outputs": [tensor.detach() for tensor in outputs],
                "buffers": [buffer.clone() for buffer in self._module.buffers() if buffer.is_floating_point()],
                "input gradients": gradients[: len(trained)],
                "weight gradients": gradients[len(trained) :],
            }
        return tree_map_only(Tensor, Tensor.detach, output), results

    def _backward(self, outputs: Sequence[Tensor], leaves: Sequence[Tensor]) -> list[Tensor | None]:
        """Return the leaves' gradients, from the same random gradients of the outputs in every pass."""
        if not outputs:
            return []
        generator = torch.Generator(self._device).manual_seed(0)
        upstream = []
        for output in outputs:
            gradient = torch.ones_like(output)
            if output.dim():
                gradient.copy_(
                    torch.randn(output.shape, generator=generator, device=self._device).mul_(OUTPUT_GRADIENT)
                )
            upstream.append(gradient)
        return list(torch.autograd.grad(outputs, leaves, upstream, allow_unused=True))


def _errors(actual: Results, exact: Results) -> dict[str, list[float]]:
    """Return each tensor's relative error.

    A tensor may be mostly rounding, as the gradient of a bias before a norm is, so its error counts relative to at
    least the typical tensor of its kind.
    """
    errors = {}
    for kind, references in exact.items():
        sizes = [_distance(reference, None) for reference in references]
        typical = max(fmean(sizes or [0.0]), torch.finfo(torch.float32).tiny)
        distances = map(_distance, actual[kind], references)
        errors[kind] = [distance / max(size, typical) for distance, size in zip(distances, sizes, strict=True)]
    return errors


def _distance(one: Tensor | None, other: Tensor | None) -> float:
    """Return the root mean square of the difference; None stands for zeros."""
    if one is None:
        return 0.0 if other is None else _distance(other, None)
    if other is not None and one.shape != other.shape:
        return inf
    difference = one.float() if other is None else one.float() - other
    return float(torch.linalg.vector_norm(difference)) / sqrt(max(1, one.numel()))


@contextmanager
def _without_dropout(module: nn.Module) -> Iterator[None]:
    """Set the rate of all dropout layers to 0. Evaluation mode would also change BatchNorm."""
    rates = {layer: layer.p for layer in module.modules() if isinstance(layer, DropoutBase)}
    for layer in rates:
        layer.p = 0.0
    try:
        yield
    finally:
        for layer, rate in rates.items():
            layer.p = rate


@contextmanager
def _keeping_buffers(module: nn.Module) -> Iterator[None]:
    saved = [(buffer, buffer.clone()) for buffer in module.buffers() if buffer.is_contiguous()]  # not expanded ones
    try:
        yield
    finally:
        for buffer, values in saved:
            buffer.copy_(values)
