"""Compare the loss and the gradients of a cut model with those of the whole one, on the example."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.boundary import Tensors, is_differentiable, writable
from pipeline.models.global_rng import seeded
from pipeline.models.replay.batch import loss_and_metrics
from pipeline.models.replay.blocks import Recipe
from pipeline.models.replay.units import alias, copy_modules

TOLERANCE, HALF_TOLERANCE = 1e-4, 5e-2  # relative to a tensor's largest magnitude
NOISE = 1e-3  # of the largest gradient of all: smaller ones, such as those that should be 0, are compared to this
FOLD = 16381  # values compared per gradient; a prime, so that a row, which may sum to 0, is spread over them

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
    model = copy_modules(recipe.template, alias).train(training)
    gradients = _collect_gradients([model], recipe.template)
    with seeded(0):
        loss, _ = loss_and_metrics(recipe.loss(model, recipe.batches.unflatten(_example(recipe))))
        if loss.requires_grad:
            loss.backward()  # type: ignore[no-untyped-call]
    return loss.detach(), gradients


def _in_blocks(recipe: Recipe, training: bool) -> tuple[Tensor, Gradients]:
    with recipe.instance():
        blocks = [recipe.build(index).train(training) for index in range(len(recipe.plan.starts))]
    gradients = _collect_gradients(blocks, recipe.template)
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
                torch.autograd.backward([output for output, _ in pairs], [gradient for _, gradient in pairs])
    return tensors[0].detach(), gradients


def _example(recipe: Recipe) -> Tensors:
    return tuple(tensor.clone() for tensor in recipe.batches.example)


def _collect_gradients(modules: Sequence[nn.Module], template: nn.Module) -> Gradients:
    """Return a dict that backward passes fill with the folded gradients; each full one is freed at once."""
    names = {id(parameter): name for name, parameter in template.named_parameters()}
    first_name = {name: names[id(each)] for name, each in template.named_parameters(remove_duplicate=False)}
    gradients: Gradients = {}

    def collect(name: str, parameter: Tensor) -> None:
        if parameter.grad is not None:
            gradients[name] = gradients.get(name, 0) + _folded(parameter.grad.to_dense())
        parameter.grad = None

    named = {each: name for module in modules for name, each in module.named_parameters() if each.requires_grad}
    for parameter, name in named.items():
        parameter.register_post_accumulate_grad_hook(partial(collect, first_name[name]))  # type: ignore[no-untyped-call]
    return gradients


def _folded(tensor: Tensor) -> Tensor:
    """Add up the elements whose indices are equal modulo `FOLD`."""
    flat = tensor.flatten()
    whole = len(flat) // FOLD * FOLD
    if not whole:
        return flat.float()
    folded = flat[:whole].view(-1, FOLD).sum(0, dtype=torch.float32)
    folded[: len(flat) - whole] += flat[whole:]
    return folded


def _magnitude(tensor: Tensor) -> float:
    return float(tensor.float().nan_to_num(0.0, 0.0, 0.0).abs().max()) if tensor.numel() else 0.0


def _mismatch(model: nn.Module, what: str) -> UserError:
    return UserError(
        f"{type(model).__name__} cannot be cut: in stages {what}; let its layers pass values only as arguments and "
        "results, and draw random numbers with torch, or give the model as a list of blocks"
    )
