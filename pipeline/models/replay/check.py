"""Compare the loss and the gradients of a cut model with those of the whole one, on the example."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.boundary import Tensors, is_differentiable, writable
from pipeline.models.global_rng import seeded
from pipeline.models.replay.batch import loss_and_metrics
from pipeline.models.replay.blocks import Recipe
from pipeline.models.replay.units import copy_modules

TOLERANCE, HALF_TOLERANCE = 1e-4, 5e-2  # relative to a tensor's largest magnitude
NOISE = 1e-3  # of the largest gradient of all: smaller ones, such as those that should be 0, are compared to this

Gradients = dict[str, Tensor]


def check_cut(recipe: Recipe) -> None:
    """Run the model whole, and with every block as a stage, in both modes and with the same dropout masks.

    Both run on copies, so weights, buffers and the random generators stay as they are.

    Raises:
        UserError: the results differ.
    """
    model = recipe.template
    half = any(parameter.element_size() < 4 for parameter in model.parameters())
    tolerance = HALF_TOLERANCE if half else TOLERANCE
    for training in (True, False):
        with torch.set_grad_enabled(training):
            loss, gradients = _whole(recipe, training)
            cut_loss, cut_gradients = _in_blocks(recipe, training)
        if not torch.allclose(cut_loss, loss, rtol=tolerance, atol=0.0, equal_nan=True):
            mode = "training" if training else "evaluation"
            raise _mismatch(model, f"its {mode} loss is {float(cut_loss):.6g} instead of {float(loss):.6g}")
        largest = max((_magnitude(each) for each in gradients.values()), default=0.0)
        for name in sorted(gradients.keys() | cut_gradients.keys()):
            expected, found = gradients.get(name, torch.zeros(())), cut_gradients.get(name, torch.zeros(()))
            limit = tolerance * max(_magnitude(expected), NOISE * largest)
            if not torch.isclose(found.float(), expected.float(), rtol=0.0, atol=limit, equal_nan=True).all():
                raise _mismatch(model, f"the gradient of {name} differs")


def _whole(recipe: Recipe, training: bool) -> tuple[Tensor, Gradients]:
    model = copy_modules(recipe.template, recipe.weight).train(training)
    with seeded(0):
        loss, _ = loss_and_metrics(recipe.loss(model, recipe.batches.unflatten(_example(recipe))))
        if loss.requires_grad:
            loss.backward()  # type: ignore[no-untyped-call]
    return loss.detach(), _gradients([model])


def _in_blocks(recipe: Recipe, training: bool) -> tuple[Tensor, Gradients]:
    with recipe.instance():
        blocks = [recipe.build(index).train(training) for index in range(len(recipe.plan.starts))]
    boundaries: list[tuple[Tensors, Tensors]] = []
    with seeded(0):
        tensors = blocks[0](*_example(recipe))
        for block in blocks[1:]:
            received = tuple(each.detach().clone().requires_grad_(is_differentiable(each)) for each in tensors)
            boundaries.append((tensors, received))
            tensors = block(*map(writable, received))
        if tensors[0].requires_grad:
            tensors[0].backward()
        for sent, received in reversed(boundaries):
            pairs = [(a, b.grad) for a, b in zip(sent, received, strict=True) if a.requires_grad and b.grad is not None]
            if pairs:
                torch.autograd.backward(*zip(*pairs, strict=True))
    names = {id(parameter): name for name, parameter in recipe.template.named_parameters()}
    first_name = {name: names[id(each)] for name, each in recipe.template.named_parameters(remove_duplicate=False)}
    return tensors[0].detach(), {first_name[name]: gradient for name, gradient in _gradients(blocks).items()}


def _example(recipe: Recipe) -> Tensors:
    return tuple(tensor.clone() for tensor in recipe.batches.example)


def _gradients(modules: Sequence[nn.Module]) -> Gradients:
    named = (each for module in modules for each in module.named_parameters())
    return {name: parameter.grad.to_dense() for name, parameter in named if parameter.grad is not None}


def _magnitude(tensor: Tensor) -> float:
    return float(tensor.float().nan_to_num(0.0, 0.0, 0.0).abs().max()) if tensor.numel() else 0.0


def _mismatch(model: nn.Module, what: str) -> UserError:
    return UserError(
        f"{type(model).__name__} cannot be cut: in stages {what}; let its layers pass values only as arguments and "
        "results, and draw random numbers with torch, or give the model as a list of blocks"
    )
