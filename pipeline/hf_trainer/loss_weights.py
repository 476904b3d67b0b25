"""The trained weights of a Trainer's loss, such as the classifier of sentence-transformers' `SoftmaxLoss`.

They are parameters of the model during the Trainer's calls, so the stage that runs the loss trains them, and `heturun/`
in a checkpoint holds them. As under the stock class, they are not clipped, and are missing from the model's state dict
and its files.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim import Optimizer

from pipeline.core import patches
from pipeline.models.python_state import Reachable

LOSS_WEIGHT = "heturun_loss_"  # prefix of these weights' names in a model; checkpoints store the names


def loss_weights_of(model: nn.Module) -> dict[str, nn.Parameter]:
    return {name: weight for name, weight in model.named_parameters(recurse=False) if name.startswith(LOSS_WEIGHT)}


def remove_loss_weights(model: nn.Module) -> None:
    """Remove the loss's weights and their hooks, which leaves the model as the script has made it."""
    for name in loss_weights_of(model):
        delattr(model, name)
    for hooks in (model._state_dict_hooks, model._load_state_dict_pre_hooks):
        for key, hook in list(hooks.items()):
            if getattr(hook, "hook", hook) in (_leave_out, _keep_values):  # torch wraps `_keep_values`
                del hooks[key]


def put_loss_weights(model: nn.Module, weights: Mapping[str, nn.Parameter]) -> None:
    """Give the model these loss weights, in place of any that it has."""
    remove_loss_weights(model)
    for name, weight in weights.items():
        model.register_parameter(name, weight)
    if weights:
        model.register_state_dict_post_hook(_leave_out)  # type: ignore[no-untyped-call]
        model.register_load_state_dict_pre_hook(_keep_values)  # type: ignore[no-untyped-call]


class LossWeights:
    """The loss weights that a model has when its job is made. They are detached between the Trainer's calls."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._weights = loss_weights_of(model)
        self._are_attached = True

    def attach(self) -> None:
        if self._weights and not self._are_attached:
            put_loss_weights(self._model, self._weights)
        self._are_attached = True

    def detach(self) -> None:
        if self._weights and self._are_attached:
            remove_loss_weights(self._model)
        self._are_attached = False

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Attach these weights in the body; then restore the model's previous ones, such as a later Trainer's."""
        if self._are_attached or not self._weights:
            yield
            return
        earlier = loss_weights_of(self._model)
        self.attach()
        try:
            yield
        finally:
            self._are_attached = False
            put_loss_weights(self._model, earlier)


def add_loss_weights(model: nn.Module, optimizer: Optimizer, code: Mapping[str, Any]) -> None:
    """Give the model the optimiser's parameters that it lacks, if the loss's `code` can reach them."""
    known = set(model.parameters())
    further = [weight for group in optimizer.param_groups for weight in group["params"] if weight not in known]
    if not further:
        return
    reached = Reachable(None, code, skip=[model]).tensors
    weights = {}
    for number, weight in enumerate(further):
        if id(weight) in reached and isinstance(weight, nn.Parameter):
            weights[f"{LOSS_WEIGHT}{number}"] = weight
    put_loss_weights(model, weights)


@contextmanager
def without_loss_weights(model: nn.Module) -> Iterator[None]:
    """Let the body find only the model's own parameters."""
    own = {name: weight for name, weight in model._parameters.items() if not name.startswith(LOSS_WEIGHT)}
    with patches.LOSS_WEIGHTS.applied(model, _parameters=own):
        yield


def _leave_out(model: nn.Module, state: dict[str, Any], prefix: str, _: Any) -> None:
    for name in loss_weights_of(model):
        state.pop(prefix + name, None)


def _keep_values(model: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    for name, weight in loss_weights_of(model).items():
        state.setdefault(prefix + name, weight)
