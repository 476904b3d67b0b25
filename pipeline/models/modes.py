"""Put a user's model in training mode, but keep the parts that the user has set to `eval()` in that mode."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from torch import nn

_PLAIN_TRAIN = ("torch.nn.modules.module", "transformers.modeling_utils")  # calling their `train` again changes nothing


def all_modules(model: nn.Module) -> list[nn.Module]:
    """Return `model.modules()` in another order, several times as fast; for code that runs at every step."""
    modules = [model]
    seen = {id(model), id(None)}
    for module in modules:
        for child in module._modules.values():
            if id(child) not in seen:
                seen.add(id(child))
                modules.append(child)  # type: ignore[arg-type]
    return modules


def are_in_training_mode(modules: Sequence[nn.Module]) -> bool:
    """Return whether calling `train()` on these modules would change nothing."""
    for module in modules:
        if not module.training or "train" in vars(module):
            return False
    classes = {type(module) for module in modules}
    return all(getattr(kind.train, "__module__", "") in _PLAIN_TRAIN for kind in classes)


def enter_training_mode(model: nn.Module) -> None:
    """Call `model.train()`. If the model is in that mode already, parts that were set to `eval()` stay so.

    `from_pretrained` returns its models in evaluation mode, so that mode counts as a choice only if all their
    parameters are frozen as well, and not because peft has frozen them.
    """
    in_eval_mode = list(_set_to_eval(model)) if model.training else []
    model.train()
    for part in in_eval_mode:
        part.training = False


def _set_to_eval(module: nn.Module, *, is_in_peft: bool = False) -> Iterator[nn.Module]:
    if module.training:
        is_peft = type(module).__module__.startswith("peft.")
        for child in module.children():
            yield from _set_to_eval(child, is_in_peft=is_peft)
    elif (_is_frozen(module) and not is_in_peft) or not any(map(_is_pretrained, module.modules())):
        yield from (part for part in module.modules() if not part.training)


def _is_frozen(module: nn.Module) -> bool:
    return {parameter.requires_grad for parameter in module.parameters()} == {False}


def _is_pretrained(module: nn.Module) -> bool:
    kind = type(module)
    loads_itself = hasattr(kind, "from_pretrained") and not issubclass(kind, nn.Embedding | nn.EmbeddingBag)
    return loads_itself or kind.__module__.startswith(("transformers.", "diffusers."))


def saved_modes(model: nn.Module) -> Callable[[], None]:
    """Return a function that restores every module to its present mode."""
    return _saved_modes(all_modules(model))


def _saved_modes(modules: Sequence[nn.Module]) -> Callable[[], None]:
    modes = [part.training for part in modules]

    def restore() -> None:
        for part, training in zip(modules, modes, strict=True):
            if part.training == training:
                continue
            if training and vars(part).get("_use_kernels"):  # transformers' `eval` has chosen kernels for inference
                part.train()  # its parts come later in the list, and get their own modes back
            part.training = training

    return restore


@contextmanager
def training_mode(model: nn.Module) -> Iterator[None]:
    """Run the body after `enter_training_mode`, and restore all modes afterwards."""
    modules = all_modules(model)
    restore = _saved_modes(modules)
    try:
        if not are_in_training_mode(modules):
            enter_training_mode(model)
        yield
    finally:
        restore()
