"""Update rules by name: what an optimiser does with the mean gradient of an update.

    make_optimizer("sgd", learning_rate=0.1)(parameters)

All that describes a rule is plain values, so that another process can be told them.
"""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

import torch

from pipeline.errors import UserError
from pipeline.stage.optim.base import OptimizerFactory
from pipeline.stage.optim.lamb import Lamb
from pipeline.stage.optim.lars import Lars, lbsgd_rates
from pipeline.stage.optim.mxnet import Adagrad, SignMomentum


class Sgd(torch.optim.SGD):
    """torch's SGD, whose fused step fails when one parameter gets its first gradient later than another."""

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            if group["fused"] and group["momentum"]:
                moving = [parameter for parameter in group["params"] if parameter.grad is not None]
                new = [parameter for parameter in moving if self.state[parameter].get("momentum_buffer") is None]
                for parameter in new if len(new) < len(moving) else ():  # without dampening, 0 gives the first step
                    self.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
        with torch.no_grad():
            return _SGD_STEP(self, closure)


_SGD_STEP = inspect.unwrap(torch.optim.SGD.step)  # without its hooks, which `Sgd.step` has, and the compiler's import


def make_optimizer(
    name: str,
    *,
    learning_rate: float,
    weight_decay: float = 0.0,
    momentum: float = 0.9,
    nesterov: bool = False,
    betas: tuple[float, float] = (0.9, 0.999),
    eps: float | None = None,
    warmup_strategy: str = "linear",
    fused: bool = True,
) -> OptimizerFactory:
    """A function from parameters (or groups of them) to a torch optimiser; the name is one of the rules below.

    SGD: g += decay w; v = momentum v + g; w -= rate v. AdamW decouples the decay. `eps` is the reference's 1e-7 for
    AdamW and the papers' 1e-6 for LAMB and 1e-8 for Adam, unless given. lbsgd is SGD at rates that the caller raises,
    but where its `warmup_strategy` is "lars" every layer has a rate of its own.

    torch's fused rules take one pass over memory, on CPU 3 to 6 times faster. Where a flat tensor is cut does not
    change their bits if the parts are multiples of 16 elements; in a tail the last bit may differ. LARS, LAMB and lbsgd
    with "lars" measure whole parameters: they are not for a flat tensor, or a part of one.

    Raises:
        UserError: an unknown name.
    """
    sgd = partial(Sgd, lr=learning_rate, momentum=momentum, nesterov=nesterov, weight_decay=weight_decay, fused=fused)
    adam = partial(torch.optim.Adam, lr=learning_rate, betas=betas, weight_decay=weight_decay, fused=fused)
    adamw = partial(torch.optim.AdamW, lr=learning_rate, betas=betas, weight_decay=weight_decay, fused=fused)
    lars = partial(Lars, lr=learning_rate, momentum=momentum, weight_decay=weight_decay)
    lamb = partial(Lamb, lr=learning_rate, betas=betas, weight_decay=weight_decay)
    rules: dict[str, OptimizerFactory] = {
        "sgd": sgd,
        "adamw": partial(adamw, eps=1e-7 if eps is None else eps),
        "lars": lars,
        "lamb": partial(lamb, eps=1e-6 if eps is None else eps),
        "lbsgd": partial(lars, rates=lbsgd_rates) if warmup_strategy == "lars" else sgd,
        "adam": partial(adam, eps=1e-8 if eps is None else eps),
        "rmsprop": partial(torch.optim.RMSprop, lr=learning_rate, alpha=0.9, weight_decay=weight_decay),
        "adagrad": partial(Adagrad, lr=learning_rate, weight_decay=weight_decay),
        "signum": partial(SignMomentum, lr=learning_rate, momentum=momentum, weight_decay=weight_decay),
    }
    if name not in rules:
        raise UserError(f"unknown optimizer {name!r}; choose from {', '.join(rules)}")
    return rules[name]
