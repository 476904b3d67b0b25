"""Muon for hidden weight matrices (Jordan et al., 2024), and AdamW for all other parameters, as one optimiser.

m <- b m + (1 - b) g;  o = NewtonSchulz((1 - b) g + b m)        about the nearest orthogonal matrix
w <- (1 - eta lambda) w - eta 0.2 sqrt(max(rows, columns)) o

The factor on o gives the update the size of AdamW's (Liu et al., 2025), so both share one learning rate and decay.
"""

from collections.abc import Collection
from typing import Any, override

import torch
from torch import Tensor
from torch.optim import Optimizer

from pipeline.stage.optim.base import state_dtype, step_without_hooks

MATRIX_MOMENTA = ("momentum_buffer",)
OTHER_MOMENTA = ("exp_avg", "exp_avg_sq")


class MuonWithAdamW(Optimizer):
    """Steps `torch.optim.Muon` and `torch.optim.AdamW` on its own groups and state.

    Args:
        hidden: the names of Muon's parameters, as in the groups' "param_names"; None for all 2-D parameters.
    """

    def __init__(
        self,
        params: Any,
        *,
        lr: float,
        weight_decay: float,
        momentum: float,
        betas: tuple[float, float],
        eps: float,
        fused: bool,
        hidden: Collection[str] | None = None,
    ) -> None:
        super().__init__(
            params, {"lr": lr, "weight_decay": weight_decay, "momentum": momentum, "betas": betas, "fused": fused}
        )
        self._hidden = hidden
        self._muon: torch.optim.Optimizer = torch.optim.Muon([{"params": []}], adjust_lr_fn="match_rms_adamw")
        self._adamw = torch.optim.AdamW([{"params": []}], eps=eps, fused=fused)

    @torch.no_grad()
    @override
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Make one update."""
        for group in self.param_groups:
            matrices, others = self._split(group)
            self._allocate_state(matrices, others, fused=group["fused"])
            options = {key: group[key] for key in ("lr", "weight_decay", "momentum", "betas")}
            for inner, parameters in ((self._muon, matrices), (self._adamw, others)):
                inner.state = self.state
                inner.param_groups = [{**inner.defaults, **options, "params": parameters}]
                step_without_hooks(inner)

    def _split(self, group: dict[str, Any]) -> tuple[list[Tensor], list[Tensor]]:
        """Return a group's parameters for Muon, and those for AdamW."""
        matrices: list[Tensor] = []
        others: list[Tensor] = []
        for index, parameter in enumerate(group["params"]):
            is_hidden = parameter.dim() == 2 and (self._hidden is None or group["param_names"][index] in self._hidden)
            if is_hidden:
                matrices.append(parameter)
            else:
                others.append(parameter)
        return matrices, others

    def _allocate_state(self, matrices: list[Tensor], others: list[Tensor], *, fused: bool) -> None:
        """Give unused parameters their state too, so that replicas that average it agree on its layout."""
        for parameters, keys in ((matrices, MATRIX_MOMENTA), (others, OTHER_MOMENTA)):
            for parameter in parameters:
                state = self.state[parameter]
                if keys[0] in state:
                    continue
                state.clear()
                state.update({key: torch.zeros_like(parameter, dtype=state_dtype(parameter)) for key in keys})
                if keys is OTHER_MOMENTA:
                    state["step"] = torch.zeros((), dtype=torch.float32, device=parameter.device if fused else "cpu")
