"""Build optimisers by name (`OPTIMIZERS` in `core/config/optimizer.py` describes them).

    make_optimizer("sgd", learning_rate=0.1)(parameters)

All arguments are plain values, so that they can be sent to a parameter server.
"""

import inspect
from collections.abc import Collection
from functools import partial
from typing import Any, override

import torch

from pipeline.errors import UserError
from pipeline.stage.optim.adamw8bit import AdamW8bit
from pipeline.stage.optim.base import OptimizerFactory
from pipeline.stage.optim.lamb import Lamb
from pipeline.stage.optim.lars import Lars, lbsgd_rates
from pipeline.stage.optim.muon import MuonWithAdamW
from pipeline.stage.optim.mxnet import Adagrad, SignMomentum


class Sgd(torch.optim.SGD):
    """torch's SGD, with a fix: its fused step fails if one parameter gets its first gradient later than another."""

    @override
    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            if group["fused"] and group["momentum"]:
                moving = [parameter for parameter in group["params"] if parameter.grad is not None]
                new = [parameter for parameter in moving if self.state[parameter].get("momentum_buffer") is None]
                if len(new) < len(moving):
                    for parameter in new:  # without dampening, a zero buffer gives the correct first step
                        self.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
        with torch.no_grad():
            return _SGD_STEP(self, closure)


_SGD_STEP = inspect.unwrap(torch.optim.SGD.step)  # skips the compiler import, and the hooks, which `Sgd.step` runs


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
    hidden: Collection[str] | None = None,
) -> OptimizerFactory:
    """Return a function that builds the named optimiser from parameters or parameter groups.

    SGD: g += decay w; v = momentum v + g; w -= lr v. AdamW decouples the decay. `eps` defaults to SDPipe's 1e-7 for
    AdamW, and to the papers' 1e-6 for LAMB and 1e-8 for Adam. lbsgd is SGD whose warm-up is up to the caller, except
    that `warmup_strategy="lars"` gives each layer its own rate. `hidden` names the matrices that Muon updates.

    torch's fused steps make one pass over memory, which is 3 to 6 times faster on a CPU. Splitting a flat tensor does
    not change their results if the parts are multiples of 16 elements; in a tail the last bit may differ. LARS, LAMB,
    Muon and lbsgd with "lars" need whole parameters, not a flat tensor or a slice of one.

    Raises:
        UserError: the name is unknown.
    """
    sgd = partial(Sgd, lr=learning_rate, momentum=momentum, nesterov=nesterov, weight_decay=weight_decay, fused=fused)
    adam = partial(torch.optim.Adam, lr=learning_rate, betas=betas, weight_decay=weight_decay, fused=fused)
    adamw = partial(torch.optim.AdamW, lr=learning_rate, betas=betas, weight_decay=weight_decay, fused=fused)
    lars = partial(Lars, lr=learning_rate, momentum=momentum, weight_decay=weight_decay)
    lamb = partial(Lamb, lr=learning_rate, betas=betas, weight_decay=weight_decay)
    muon = partial(MuonWithAdamW, lr=learning_rate, momentum=momentum, betas=betas, weight_decay=weight_decay)
    adamw8bit = partial(AdamW8bit, lr=learning_rate, betas=betas, weight_decay=weight_decay)
    factories: dict[str, OptimizerFactory] = {
        "sgd": sgd,
        "adamw": partial(adamw, eps=1e-7 if eps is None else eps),
        "lars": lars,
        "lamb": partial(lamb, eps=1e-6 if eps is None else eps),
        "lbsgd": partial(lars, rates=lbsgd_rates) if warmup_strategy == "lars" else sgd,
        "adam": partial(adam, eps=1e-8 if eps is None else eps),
        "rmsprop": partial(torch.optim.RMSprop, lr=learning_rate, alpha=0.9, weight_decay=weight_decay),
        "adagrad": partial(Adagrad, lr=learning_rate, weight_decay=weight_decay),
        "signum": partial(SignMomentum, lr=learning_rate, momentum=momentum, weight_decay=weight_decay),
        "muon": partial(muon, eps=1e-7 if eps is None else eps, fused=fused, hidden=hidden),
        "adamw8bit": partial(adamw8bit, eps=1e-7 if eps is None else eps),
    }
    if name not in factories:
        raise UserError(f"unknown optimizer {name!r}; choose from {', '.join(factories)}")
    return factories[name]
