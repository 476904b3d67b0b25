"""A stage's updates: clipping, loss scaling, the optimiser's step, and the prediction of the next weights."""

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.stage.blocks import StageOptions
from pipeline.stage.chunk import Chunk
from pipeline.stage.optim.base import OptimizerFactory
from pipeline.stage.optim.bound import BoundOptimizer, OptimizerBinder
from pipeline.stage.optim.float32_step import ParameterUpdate, step_in_float32, steps_in_float32
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.optim.state import reset, state_keys
from pipeline.stage.optim.trial_step import has_post_hook, may_keep_gradients, optimizer_obstacle
from pipeline.stage.rng import SeededCaller, generators_of
from pipeline.stage.stored_state import StoredState
from pipeline.stage.tied_weights import TiedWeights
from pipeline.stage.weight_prediction import LastStep, TrialStep, prediction_horizon
from pipeline.stage.weights import Version, Weights

SAMPLED_UPDATES = 4  # updates after which the pipeline is full, and the optimiser has its state
OPTIMIZER_PART = -1  # stands for a user's optimiser among the numbers of the blocks


class HeldMemory:
    """The most GPU memory that is allocated after a forward or an optimiser's step, in a process's first updates.

    torch's own peak also counts start-up, and the workspaces with which cuDNN tries its algorithms.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._updates_left = SAMPLED_UPDATES if device.type == "cuda" else 0
        self.most_bytes = 0

    def sample(self, *, ends_update: bool = False) -> None:
        if self._updates_left:
            self.most_bytes = max(self.most_bytes, torch.cuda.memory_allocated(self._device))
            self._updates_left -= ends_update


class Updater:
    """Turns the gradients that have accumulated in `weights` into the next version of the weights.

    Args:
        optimizer: builds a torch optimiser from one or two parameter groups, or binds the user's to the weights.

    Attributes:
        backwards: the backward passes since the last update, counted under weight prediction.
        grad_norm: the last update's global gradient norm, if clipping or float16 needs it; it may still be on a GPU.
        on_gradients: is called with an update's gradients before they are cleared.
    """

    def __init__(
        self,
        chunks: Sequence[Chunk],
        weights: Weights,
        optimizer: OptimizerFactory | OptimizerBinder,
        tied: TiedWeights,
        state: StoredState,
        *,
        device: torch.device,
        options: StageOptions,
    ) -> None:
        self._chunks = chunks
        self._weights = weights
        self._tied = tied
        self._state = state
        self._device = device
        self._options = options
        self.user_optimizer: BoundOptimizer | None = None
        if isinstance(optimizer, OptimizerBinder):
            self.user_optimizer = optimizer.bind(weights)
            self.optimizer = self.user_optimizer.optimizer
        else:
            self._build_optimizer(optimizer)
        self._unclipped = frozenset[int]() if self.user_optimizer is None else self.user_optimizer.unclipped
        self._seeded = SeededCaller(generators_of(device))
        self._last_step = LastStep(weights, lent=tied.lent)
        self._trial_step = self._make_trial_step()
        self._predict: Callable[[], None] | None = None  # makes the prediction that forwards now use, if any
        self._is_prediction_outdated = False  # whether the weights have changed since the last prediction
        self._clip_factor: float | Tensor = 1.0  # factor by which the last update's gradients were clipped
        scale = options.loss_scale if options.amp is torch.float16 else 1.0
        self.scaler = LossScaler(scale=scale, growth_interval=options.loss_scale_growth)
        self.held_memory = HeldMemory(device)
        self.backwards = 0
        self.updates = 0
        self.skipped_updates = 0
        self.grad_norm: float | Tensor | None = None
        self.on_gradients: Callable[[list[Tensor | None]], object] | None = None

    def _build_optimizer(self, factory: OptimizerFactory) -> None:
        self._groups = _decay_groups(self._weights, self._options.decay_norm_and_bias)
        leaves = self._weights.newest.leaves
        for group in self._groups:
            group["param_names"] = [self._weights.slots[i].name for i in group["slots"]]
        self.optimizer = factory([group | {"params": [leaves[i] for i in group["slots"]]} for group in self._groups])
        self._widened = {  # slot -> the number of its group
            slot: number
            for number, group in enumerate(self._groups)
            for slot in group["slots"]
            if steps_in_float32(self.optimizer, leaves[slot])
        }
        self._states: list[dict[str, Any]] = [{} for _ in leaves]  # one per slot, common to all versions
        self._leaves_of: dict[int, list[list[nn.Parameter]]] = {}
        self._register_version(self._weights.newest)

    def _make_trial_step(self) -> TrialStep:
        options = self._options
        return TrialStep(
            self._weights,
            self.optimizer,
            states=lambda: self.optimizer_states,
            groups_at=self._groups_at if self.user_optimizer is None else self.user_optimizer.groups_at,
            lent=self._tied.lent,
            max_norm=options.max_norm,
            may_overflow=options.amp is torch.float16,
        )

    def _groups_at(self, learning_rate: float) -> dict[int, dict[str, Any]]:
        """Return slot -> the options of that slot's group in the built-in optimiser's step at this learning rate."""
        by_slot: dict[int, dict[str, Any]] = {}
        for members, group in zip(self._groups, self.optimizer.param_groups, strict=True):
            by_slot |= dict.fromkeys(members["slots"], group | {"lr": learning_rate})
        return by_slot

    # --- the weights that forwards use

    def keep_weights(self) -> None:
        """Make forwards use the present weights from now on, even after an update."""
        self._weights.keep()

    @property
    def last_step_reason(self) -> str | None:
        """Why the stage now predicts by its last step, not by a trial step, or None. Optimiser hooks may change it."""
        if not self._options.predicts_weights:
            return None
        is_built_in = self.user_optimizer is None
        return self._options.trial_obstacle or optimizer_obstacle(self.optimizer, is_built_in=is_built_in)

    def predict_weights(self, learning_rate: Callable[[], float], *, delay: int = 1) -> None:
        """Make forwards use a prediction of the weights after `delay` more updates, until `drop_weights`.

        For a trial step, the batches in flight must be the rest of the pending update. Only then is `learning_rate`
        called. If the weights change before that update, the next forward predicts again.
        """
        if has_post_hook(self.optimizer):  # added since start-up; a prediction could overstep the hook's clamp
            return
        if self.last_step_reason is not None:
            self._predict = partial(self._last_step.predict, min(delay, prediction_horizon(self.optimizer) or 1))
        elif self._options.predicts_weights and self.backwards:
            in_flight = sum(len(chunk.in_flight) for chunk in self._chunks)
            self._predict = partial(self._try_step, learning_rate(), batches=self.backwards + in_flight)
        self._is_prediction_outdated = True
        self.renew_prediction()

    def _try_step(self, learning_rate: float, *, batches: int) -> None:
        """Predict an update of `batches` batches by a trial step with the gradients accumulated so far."""
        share_back = self.backwards / batches
        to_mean = 1 / (share_back * self._options.batch_share * self.scaler.scale)
        self._trial_step.predict(learning_rate, to_mean=to_mean, clip_factor=self._clip_factor)

    def renew_prediction(self) -> None:
        """Before a forward, predict again if the weights have changed since the last prediction."""
        if self._is_prediction_outdated:
            self._is_prediction_outdated = False
            if self._predict is not None:
                self._predict()

    def drop_weights(self) -> None:
        """Make forwards use the newest weights again; under prediction, this precedes every update."""
        self._weights.drop()
        self._predict = None
        self.backwards = 0
        is_second_order = self._options.predicts_weights and prediction_horizon(self.optimizer) > 0
        self._last_step.before_update(keeps_step=is_second_order)

    def forget_steps(self) -> None:
        """Predict nothing from earlier steps, which neither a resumed run nor a replica that has rejoined knows."""
        self._last_step.forget()

    # --- clipping and loss scaling

    def gradient_squares(self) -> Tensor:
        """Return the squared norm of each owned parameter's accumulated gradient, unscaled: (slots,) float64.

        Each norm depends on its parameter alone, so it has the same bits under any partition.
        """
        self._tied.complete_gradients()
        gradients = self._weights.all_gradients()
        present = [gradient for gradient in gradients if gradient is not None]
        if not present:
            return torch.zeros(len(gradients), dtype=torch.float64, device=self._device)
        norms = iter(torch._foreach_norm(present, 2, dtype=torch.float64))
        zero = torch.zeros((), dtype=torch.float64, device=self._device)  # indexing by a list would wait for a GPU
        squares = torch.stack([zero if gradient is None else next(norms) for gradient in gradients])
        squares = (squares / self.scaler.scale).square()
        for slot in self._unclipped:
            squares[slot] *= 0  # an overflow still shows
        return squares

    def apply_norm(self, squared: float) -> bool:
        """Apply the exact `--norm-rule` to this update's global squared norm: unscale, clip, adapt the loss scale."""
        applies = self.unscale_and_clip(squared)
        self.adapt_loss_scale(math.isfinite(squared), used=self.scaler.scale)
        return applies

    def adapt_loss_scale(self, finite: bool, *, used: float) -> None:
        """Under float16, tell the scaler whether an update with the scale `used` was finite on all stages."""
        if self._options.amp is torch.float16:
            self.scaler.update(finite, used=used)

    def unscale_and_clip(self, squared: float) -> bool:
        """Unscale and clip the gradients, given the global squared norm; return False to skip the update (overflow)."""
        finite = math.isfinite(squared)
        self.grad_norm = math.sqrt(squared)
        clip_factor = 1.0
        if finite and self._options.max_norm is not None:
            clip_factor = min(1.0, self._options.max_norm / (squared**0.5 + 1e-6))
        self._clip_factor = clip_factor
        factor = 1.0 / self.scaler.scale * clip_factor
        by_factor: dict[float, list[Tensor]] = {}
        for slot, gradient in enumerate(self._weights.gradients):
            if gradient is not None:
                by_factor.setdefault(1.0 / self.scaler.scale if slot in self._unclipped else factor, []).append(
                    gradient
                )
        for own_factor, gradients in by_factor.items():
            if own_factor != 1.0:
                torch._foreach_mul_(gradients, own_factor)
        if not finite and self._options.amp is torch.float16:
            self._forget_gradients()
            self.skipped_updates += 1
            self._state.commit_statistics()
            return False
        return True

    def clip_on_device(self, squared: Tensor) -> None:
        """Like `unscale_and_clip` without a loss scale, for a float64 scalar that the host does not read."""
        assert self._options.max_norm is not None
        norm = squared.sqrt()
        factor = torch.where(norm.isfinite(), self._options.max_norm / (norm + 1e-6), 1.0).clamp(max=1.0)
        self.grad_norm = norm
        self._clip_factor = factor
        rounded = factor.float()
        in_float32 = []
        for slot, gradient in enumerate(self._weights.gradients):
            if gradient is None or slot in self._unclipped:
                continue
            if gradient.dtype is torch.float32:
                in_float32.append(gradient)
            else:  # a factor without dimensions would first be rounded to the gradient's 16 bits
                gradient.mul_((rounded if gradient.itemsize < 4 else factor).view([1] * gradient.dim()))
        if in_float32:
            torch._foreach_mul_(in_float32, rounded)

    # --- the step

    def step(self, learning_rate: float) -> None:
        """Step the optimiser on the newest weights, and clear the gradients.

        A user's optimiser object keeps its own learning rates, whatever `learning_rate` is.
        """
        self._check_still_frozen()
        self._tied.complete_gradients()
        if may_keep_gradients(self.optimizer, is_built_in=self.user_optimizer is None):
            self._copy_reused_gradients()
        self.make_writable()
        with nullcontext() if self.last_step_reason is None else self._last_step.recording():
            if self.user_optimizer is None:
                self._step_built_in(learning_rate)
            else:  # a user's optimiser may draw random numbers, which must be the same on all replicas
                seed = draw(self.update_seed, self._chunks[0].blocks[0].index)
                self._seeded.call(OPTIMIZER_PART, seed, self.user_optimizer.step, learning_rate)
        self.held_memory.sample(ends_update=True)
        self._forget_gradients()
        self._state.commit_statistics()
        self.updates += 1

    def _copy_reused_gradients(self) -> None:
        """Replace the gradients whose memory a later update will use again by copies.

        These are the views of a bucket or of a CUDA graph's buffer, and tied gradients, which may lie in a message.
        """
        gradients = self._weights.all_gradients()
        tied_slots = self._tied.lent | self._tied.local
        for slot, gradient in enumerate(gradients):
            if gradient is not None and (gradient._base is not None or slot in tied_slots):
                gradients[slot] = gradient.clone()

    def abandon_update(self) -> None:
        """Discard the gradients so far, in place of an update."""
        self._weights.forget_gradients()
        with self._state.lock:
            self._state.finite_statistics.repair()

    def _forget_gradients(self) -> None:
        if self.on_gradients is not None:
            self.on_gradients(self._weights.gradients)
        self._weights.forget_gradients()

    @property
    def update_seed(self) -> int:
        """The seed of the next update, which replicas in lockstep and resumed runs share."""
        return draw(self._options.seed, self.updates)

    def _step_built_in(self, learning_rate: float) -> None:
        weights = self._weights
        leaves = weights.newest.leaves
        gradients = tuple(weights.gradients)
        for group in self.optimizer.param_groups:
            group["lr"] = learning_rate
        if weights.pending is None:
            self._step(leaves, gradients, self.update_seed, range(len(leaves)))
        else:  # the gradients are still arriving from servers: the next forward steps each block as it reaches it
            weights.change(partial(self._step, leaves, gradients, self.update_seed))

    def _step(
        self, leaves: Sequence[Tensor], gradients: Sequence[Tensor | None], seed: int, slots: Collection[int]
    ) -> None:
        """Step the parameters in `slots`; the optimiser skips the others, since their `grad` is None."""
        for slot in slots:
            leaves[slot].grad = None if slot in self._widened else gradients[slot]
        self.optimizer.step()
        widened = []
        for slot in slots:
            leaves[slot].grad = None
            gradient = gradients[slot]
            if slot in self._widened and gradient is not None:
                group = self.optimizer.param_groups[self._widened[slot]]
                widened.append(ParameterUpdate(group, self._weights.slots[slot].name, leaves[slot], gradient))
        if widened:
            step_in_float32(self.optimizer, widened, seed)

    def _check_still_frozen(self) -> None:
        """Reject a gradient for a parameter that was frozen at the start, and so is neither optimised nor synced."""
        with_gradient = [name for name, parameter in self._weights.frozen.items() if parameter.grad is not None]
        # A frozen copy's gradient stays here, since no link carries it.
        with_gradient += [loan.name for loan in self._tied.borrowed if loan.gradient is not None]
        if with_gradient:
            raise UserError(
                f"{with_gradient[0]} was frozen when training began, and cannot be unfrozen, but now has a gradient; "
                "create it with requires_grad=True, and detach it in the forward pass until you want to train it"
            )

    def _follow_newest(self) -> None:
        """Point the optimiser at the newest version's leaves; all versions share its state."""
        version = self._weights.newest
        groups = self._leaves_of.get(id(version)) or self._register_version(version)
        for group, leaves in zip(self.optimizer.param_groups, groups, strict=True):
            group["params"] = leaves

    def _register_version(self, version: Version) -> list[list[nn.Parameter]]:
        """Register a new version's leaves with the optimiser, under the shared per-parameter state."""
        for leaf, state in zip(version.leaves, self._states, strict=True):
            self.optimizer.state[leaf] = state
        groups = [[version.leaves[index] for index in group["slots"]] for group in self._groups]
        self._leaves_of[id(version)] = groups
        return groups

    # --- mixing with replicas

    def make_writable(self) -> None:
        """Make the newest weights safe to modify; micro-batches in flight keep their version."""
        self._is_prediction_outdated = True
        if self._weights.make_writable() and self.user_optimizer is None:
            self._follow_newest()

    @property
    def optimizer_states(self) -> list[dict[str, Any]]:
        """The live optimiser state of each parameter, after the last update."""
        self._weights.reach()
        return self._states if self.user_optimizer is None else self.user_optimizer.states()

    @property
    def optimizer_keys(self) -> frozenset[str] | None:
        """The keys of the optimiser's state per parameter; None if they are unknown, as for a user's optimiser."""
        return state_keys(self.optimizer) if self.user_optimizer is None else None

    def reset_momentum(self, slots: Sequence[int] | None = None) -> None:
        """Zero the optimiser's momenta and step counts of these slots, or of all slots."""
        states = list(zip(self._weights.newest.leaves, self.optimizer_states, strict=True))
        reset(states if slots is None else [states[slot] for slot in slots])

    def leaf_and_group(self, slot: int) -> tuple[nn.Parameter, dict[str, Any]]:
        """Return a parameter's newest leaf, and its group in a built-in optimiser."""
        groups = zip(self._groups, self.optimizer.param_groups, strict=True)
        return self._weights.newest.leaves[slot], next(group for slots, group in groups if slot in slots["slots"])


def _decay_groups(weights: Weights, decay_norm_and_bias: bool) -> list[dict[str, Any]]:
    """Return the slots of each parameter group; the second group has no weight decay."""
    if decay_norm_and_bias:
        return [{"slots": list(range(len(weights.slots)))}]
    flat = [index for index, slot in enumerate(weights.slots) if len(slot.shape) <= 1]
    rest = [index for index, slot in enumerate(weights.slots) if len(slot.shape) > 1]
    groups: list[dict[str, Any]] = [{"slots": rest}, {"slots": flat, "weight_decay": 0.0}]
    return [group for group in groups if group["slots"]] or groups[:1]
