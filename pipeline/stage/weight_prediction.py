"""Weight prediction under PipeDream and HetPipe.

A batch that will be applied after d more updates computes with an estimate of their result. A stage has one of two
rules:

    trial step    predicted = step(w, mean of the pending update's gradients so far)
    last step     predicted = w + d s + d (d + 1) / 2 (s - s')        or w + s, if `prediction_horizon` is 0

The trial step is like SAPipe's (Chen et al., NeurIPS 2022). It takes the pipeline's own gradients, and sends nothing.
The last-step rule adds a second-order term to that of Kosson et al. (MLSys 2021). s is the optimiser's last step and s'
the one before, both without what a synchroniser has added. The rule is used where no gradient is ready in time, or
where the step cannot be tried, as under a step hook. Steps are recorded only under that rule, so the first prediction
after a hook is added mid-run is w.
Nothing is predicted while the optimiser has its own hook after the step, since both rules could overstep a clamp.

Weights that two workers share are not predicted, so that they equal their copies.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from math import inf
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from pipeline.stage.optim.trial_step import TrialParameter, trial_step
from pipeline.stage.weights import Version, Weights

MIN_MOMENTUM = 0.8


def prediction_horizon(optimizer: Optimizer) -> int:
    """Return the most updates over which this optimiser's last two steps may be extrapolated; 0 if they may not.

    Momentum makes about 1 / (1 - momentum) steps resemble each other. On a quadratic loss, looking further ahead lowers
    the largest stable learning rate, and so does any such extrapolation with a momentum below about 0.7.
    """
    momentum = min((_momentum_of(group) for group in optimizer.param_groups if group["params"]), default=0.0)
    return round(1 / (1 - momentum)) if MIN_MOMENTUM <= momentum < 1 else 0


def _momentum_of(group: Mapping[str, Any]) -> float:
    """Return a parameter group's momentum or first beta, whichever is lower, under torch's usual keys."""
    first_beta, *_ = group.get("betas") or [None]
    given = [value for value in (group.get("momentum"), first_beta) if isinstance(value, int | float | Tensor)]
    return min(map(float, given), default=0.0)


class LastStep:
    """Records the optimiser's last two steps, and extrapolates them.

    Args:
        lent: the slots of tied parameters.
    """

    def __init__(self, weights: Weights, *, lent: Collection[int]) -> None:
        self._weights = weights
        self._lent = [weights.slots[slot] for slot in lent]
        self._step: dict[torch.dtype, Tensor] | None = None
        self._earlier_step: dict[torch.dtype, Tensor] | None = None

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Context of an optimiser's step."""
        step = {dtype: flat.neg() for dtype, flat in self._weights.newest.flats.items()}
        yield
        for dtype, flat in self._weights.newest.flats.items():
            step[dtype].add_(flat).nan_to_num_(0.0, 0.0, 0.0)  # an infinite weight, as in a learnt mask, has not moved
        for slot in self._lent:
            slot.view(step).zero_()
        self._step = step

    def forget(self) -> None:
        """Free both steps."""
        self._step = self._earlier_step = None

    def before_update(self, *, keeps_step: bool) -> None:
        """Make room for the next step. If its update is skipped, no step is recorded."""
        self._earlier_step = self._step if keeps_step else None
        self._step = None

    def predict(self, updates: int) -> None:
        """Make forwards use the weights that are expected after these updates; the present ones without a step."""
        if self._step is None:
            self._weights.keep()
            return
        newest = self._weights.newest
        for dtype, flat in self._weights.keep_blank().flats.items():
            step = self._step[dtype]
            if self._earlier_step is not None:  # the mean of the coming steps, each of which changes as the last did
                step = torch.lerp(step, self._earlier_step[dtype], -(updates + 1) / 2, out=flat)
            torch.add(newest.flats[dtype], step, alpha=updates, out=flat)


class TrialStep:
    """Tries the optimiser's step on a copy of the weights, with the gradients so far.

    Args:
        states: returns the optimiser's live state, by slot.
        groups_at: learning rate -> (slot -> the options of the slot's group in a step at that learning rate).
        lent: the slots of tied parameters.
        max_norm: the norm to which the trial's gradient is clipped, measured on this stage alone.
        may_overflow: whether a gradient that is not finite is to be expected, as under float16.
    """

    def __init__(
        self,
        weights: Weights,
        optimizer: Optimizer,
        *,
        states: Callable[[], list[dict[str, Any]]],
        groups_at: Callable[[float], Mapping[int, dict[str, Any]]],
        lent: Collection[int],
        max_norm: float | None,
        may_overflow: bool,
    ) -> None:
        self._weights = weights
        self._optimizer = optimizer
        self._states = states
        self._groups_at = groups_at
        self._lent = lent
        self._max_norm = max_norm
        self._may_overflow = may_overflow

    @torch.no_grad()
    def predict(self, learning_rate: float, *, to_mean: float, clip_factor: float | Tensor) -> None:
        """Make forwards use the predicted weights, or the newest weights if the trial is not finite.

        Args:
            to_mean: the factor that turns the gradients so far into an estimate of the update's unscaled gradient.
            clip_factor: the last update's clip factor. The norm of a few batches would overstate this update's norm.
        """
        weights = self._weights
        newest = weights.newest
        predicted = weights.keep_blank()
        for dtype, flat in predicted.flats.items():
            flat.copy_(newest.flats[dtype])
        states = self._states()
        parameters = []
        for slot, group in sorted(self._groups_at(learning_rate).items()):
            gradient = weights.gradients[slot]
            if gradient is not None and slot not in self._lent:
                name = weights.slots[slot].name
                parameters.append(TrialParameter(group, name, predicted.leaves[slot], gradient, states[slot]))
        if not parameters:
            return

        factor: float | Tensor = to_mean
        norm = None
        if self._max_norm is not None or self._may_overflow:
            norms = torch._foreach_norm([parameter.gradient for parameter in parameters], 2, dtype=torch.float64)
            norm = torch.linalg.vector_norm(torch.stack(norms)) * to_mean
            if self._max_norm is not None:
                factor = (self._max_norm / (norm + 1e-6)).clamp(max=clip_factor) * to_mean
        trial_step(self._optimizer, parameters, factor)

        is_finite = _stays_finite(newest, predicted)
        if norm is not None:  # an optimiser that takes signs turns an overflow into finite weights
            is_finite &= norm < inf
        for dtype, flat in predicted.flats.items():
            torch.where(is_finite, flat, newest.flats[dtype], out=flat)


def _stays_finite(before: Version, after: Version) -> Tensor:
    """Return, on the device, whether a step has added no NaN and no new infinity; a learnt mask may have infinities."""
    extremes = _extremes(after)
    return ((extremes.abs() < inf) | (extremes == _extremes(before))).all()


def _extremes(version: Version) -> Tensor:
    """Return the least and the greatest weight of each dtype, or NaN. Unlike `isfinite`, this copies no weights."""
    extremes: list[Tensor] = []
    for flat in version.flats.values():
        values = torch.view_as_real(flat) if flat.is_complex() else flat
        extremes += values.aminmax() if values.numel() else [values.sum()]
    return torch.stack(extremes)
