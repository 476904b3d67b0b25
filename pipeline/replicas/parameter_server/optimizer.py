"""The server-side optimiser of one shard, with corrections for stale gradients.

    plain              w <- update(w, g, lr)
    dc-asgd            g + lambda g g (w - w_bak)        w_bak: the weights that this pipeline last pulled
    dc-asgd-adaptive   lambda / sqrt(running mean of g^2)
    staleness-lr       lr / max(1, tau)                  tau: updates since that pull

Zheng et al., "Asynchronous Stochastic Gradient Descent with Delay Compensation", ICML 2017, equations 10 and 12; Zhang,
Gupta, Lian, Liu, "Staleness-aware Async-SGD for Distributed Deep Learning", IJCAI 2016.
"""

from collections.abc import Collection, Mapping, Sequence
from math import prod
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.core.peers import Peer
from pipeline.stage.optim.factory import make_optimizer
from pipeline.sync.comm_ops import Payload
from pipeline.sync.parameter_server.dist_async import SQUARES

COMPENSATION = 0.04
ADAPTIVE_COMPENSATION = 2.0
SQUARES_DECAY = 0.95
EPSILON = 1e-7
STEP = "step"


class ShardOptimizer:
    """Applies gradients to one slice of a stage's flat weights.

    Args:
        rules: "optimizer" (arguments of `make_optimizer`), "keys" (the optimiser's state keys), "async" (one of the
            rules above), "parts" ([start, *shape] of every parameter), "spares_norms" (no weight decay on 1-D
            parameters), and "whole" (the optimiser needs whole parameters, for their norms).
        state: one vector per key, or empty.
        start: the slice's offset in the flat weights.
    """

    def __init__(self, rules: Mapping[str, Any], x: Tensor, state: Payload, *, start: int) -> None:
        self._kind = rules.get("async", "plain")
        self._keys: Sequence[str] = rules["keys"]
        self._w = nn.Parameter(x.clone())
        self._optimizer = make_optimizer(**rules["optimizer"])(_groups(self._w.data, rules, start))
        # offset in this slice -> the parameter's start in the flat weights, which may be in an earlier slice
        self._starts = {max(0, begin - start): begin for begin, *shape in rules["parts"] if prod(shape)}
        self._updates = 0
        self._pulled: dict[Peer, tuple[Tensor, int]] = {}
        self._squares: Tensor | None = None
        if state:
            self._restore(dict(zip(self._keys, state, strict=True)))

    @property
    def _parameters(self) -> list[nn.Parameter]:
        return [parameter for group in self._optimizer.param_groups for parameter in group["params"]]

    def record_pull(self, peer: Peer, x: Tensor) -> None:
        """Record that this pipeline has pulled these weights."""
        self._pulled[peer] = (x, self._updates)

    @torch.no_grad()
    def update(self, peer: Peer, x: Tensor, gradient: Tensor, *, rate: float, unused: Collection[int] = ()) -> Tensor:
        """Return the weights `x` after an update, as a new tensor; parameters that start at `unused` are skipped."""
        last, pulled_at = self._pulled.get(peer, (x, self._updates))
        if self._kind.startswith("dc-asgd"):
            gradient = gradient + self._compensation(gradient) * gradient * gradient * (x - last)
        elif self._kind == "staleness-lr":
            rate /= max(1, self._updates - pulled_at)
        for group in self._optimizer.param_groups:
            group["lr"] = rate
            for parameter in group["params"]:
                at = parameter.storage_offset()
                skipped = self._starts[at] in unused
                parameter.grad = None if skipped else gradient[at : at + parameter.numel()].view_as(parameter)
        self._optimizer.step()
        self._updates += 1
        return self._w.detach().clone()

    def _compensation(self, gradient: Tensor) -> Tensor | float:
        if self._kind == "dc-asgd":
            return COMPENSATION
        squares = gradient.square()
        self._squares = squares if self._squares is None else self._squares.lerp_(squares, 1 - SQUARES_DECAY)
        return ADAPTIVE_COMPENSATION / (self._squares + EPSILON).sqrt()

    # --- optimiser state, with one value per weight

    def state_vectors(self) -> list[Tensor]:
        """Return the optimiser's state as one vector per key; empty before the first update."""
        if not self._updates and not self._optimizer.state:
            return []
        return [self._vector(key) for key in self._keys]

    def _vector(self, key: str) -> Tensor:
        if key == SQUARES and self._squares is not None:
            return self._squares.clone()
        flat = torch.zeros_like(self._w.detach())
        for parameter in self._parameters:
            value = self._optimizer.state[parameter].get(key)
            at = parameter.storage_offset()
            if value is not None:
                flat[at : at + parameter.numel()] = value.flatten()
        return flat

    def _restore(self, vectors: dict[str, Tensor]) -> None:
        squares = vectors.pop(SQUARES, None)
        self._squares = None if squares is None else squares.clone()
        for parameter in self._parameters:
            at = parameter.storage_offset()
            parameter_state = {
                key: flat[at : at + parameter.numel()].view_as(parameter).clone() for key, flat in vectors.items()
            }
            if STEP in parameter_state:
                parameter_state[STEP] = parameter_state[STEP].flatten()[0].to(torch.float32)
            self._optimizer.state[parameter] = parameter_state


def _groups(w: Tensor, rules: Mapping[str, Any], start: int) -> list[dict[str, Any]]:
    """Return the slice's parameters, as views of w, in groups with and without weight decay."""
    groups: list[dict[str, Any]] = [{"params": []}, {"params": [], "weight_decay": 0.0}]
    for begin, *shape in rules["parts"]:
        at = begin - start
        count = prod(shape)
        piece = w[max(0, at) : max(0, at + count)]
        if piece.numel():
            spares = rules["spares_norms"] and len(shape) <= 1
            groups[spares]["params"].append(nn.Parameter(piece.view(shape) if rules["whole"] else piece))
    return [group for group in groups if group["params"]]
