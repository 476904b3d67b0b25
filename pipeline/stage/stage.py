"""A stage: its micro-batches in flight, its weight versions and its optimiser. It does no communication.

    forward(5, inputs)   -> outputs       keeps the graph, and the weight version it used
    backward(5, grads)   -> input grads   through that version; gradients accumulate in `weights.gradients`
    update(lr)                            `optimizer.step()` on the newest version

If a worker holds several stages of the model, each is a `Chunk`; they share the weights, optimiser and updates.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from threading import RLock
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.core.host_data import is_host_data
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.models.boundary import caller, from_inputs, is_differentiable, pack, to_outputs, unpack, writable
from pipeline.models.forward_code import may_be_sparse, may_recompute, may_unfreeze
from pipeline.models.origins import Origins
from pipeline.models.python_state import Reachable
from pipeline.models.quantised import is_packed
from pipeline.models.replay.blocks import fused, instance_of, layers_of
from pipeline.models.replay.intercept import UnitSeeds
from pipeline.models.replay.outputs import active_recorder
from pipeline.models.tensor_access import hook_tables, without_hooks
from pipeline.models.tensor_subclasses import flattened
from pipeline.schedules.program import MAX_KEPT_BY_LAYER
from pipeline.stage.blocks import BlockModule, StageOptions, compiler, deferred_norms, prepare
from pipeline.stage.chunk import Chunk, InFlight
from pipeline.stage.finite_statistics import FiniteStatistics
from pipeline.stage.optim.base import OptimizerFactory, ParamGroups
from pipeline.stage.optim.bound import BoundOptimizer, OptimizerBinder
from pipeline.stage.optim.float32_step import ParameterUpdate, step_in_float32, steps_in_float32
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.optim.state import reset, state_keys
from pipeline.stage.optim.trial_step import has_post_hook, optimizer_obstacle
from pipeline.stage.recompute import ForwardState, recomputed_blocks, recomputed_units
from pipeline.stage.rng import GENERATOR_LOCK, SeededCaller, generators_of
from pipeline.stage.split_backward import backward_inputs
from pipeline.stage.state_dict import Home, averaged_homes, copied, find_homes, model_state, read_homes
from pipeline.stage.tied_weights import LocalTies, Tie, borrow, run_hooks_of
from pipeline.stage.weight_prediction import LastStep, TrialStep, prediction_horizon
from pipeline.stage.weights import Version, Weights, parameter_refs
from pipeline.transport.protocol import Tensors

__all__ = ["BlockModule", "Chunk", "OptimizerFactory", "ParamGroups", "Stage", "StageOptions"]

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


@dataclass
class _RunningSums:
    """Metric sums that stay on the device until they are read."""

    values: dict[str, Tensor] = field(default_factory=dict)

    def add(self, sums: dict[str, Tensor]) -> None:
        for key, value in sums.items():
            self.values[key] = self.values[key] + value if key in self.values else value

    def take(self) -> dict[str, Tensor]:
        result = self.values
        self.values = {}
        return result


class Stage:
    """One worker's part of a model, with its weights and optimiser: one or more runs of consecutive blocks.

    Args:
        chunks: one per stage of the model that is held here, in order.
        optimizer: builds a torch optimiser from one or two parameter groups, or binds the user's to the weights.
        borrowed: full name here -> the owner's full name, for parameters that another worker owns.
        owners: secondary name -> the name under which the parameter is part of `model_state()`.
        ties: the tied parameters that the pipeline's workers share.
        other_ties: the tied parameters that the workers of other pipelines share; all replicas must treat them alike.
    """

    def __init__(
        self,
        chunks: Sequence[Chunk],
        optimizer: OptimizerFactory | OptimizerBinder,
        *,
        device: torch.device,
        borrowed: dict[str, str] | None = None,
        owners: Mapping[str, str] | None = None,
        ties: Sequence[Tie] = (),
        other_ties: Sequence[Tie] = (),
        options: StageOptions | None = None,
    ) -> None:
        self.options = options or StageOptions()
        self.device = device
        self.chunks = chunks
        self.ties = tuple(ties)
        self._all_ties = (*ties, *other_ties)
        self.modules = [module for chunk in chunks for module in chunk.modules]
        instance = instance_of(module for _, module in self.modules)
        self._instance = instance
        outer = {} if instance is None else instance.outer_state()
        self._outer_homes = {name: Home(*home) for name, home in outer.items()}
        self.origins = Origins({} if instance is None else instance.loaded)
        self._undo = ExitStack()
        if instance is not None and instance.recipe.in_place:
            instance.recipe.cleanup.callback(self.close)
        for chunk in chunks:
            self._prepare(chunk)
        self.train(True)  # from_pretrained gives eval mode; and a module's own `train` may freeze parameters
        self.borrowed = borrow(self.modules, borrowed or {}, private=instance is None)
        self._aliases = frozenset([*(borrowed or {}), *(owners or {})])  # further names of tied parameters
        fixed = {tie.owner_name for tie in self._all_ties if tie.frozen}  # frozen ties' copies are never refreshed
        layers = [layer for block in self.modules for layer in layers_of(*block) if may_unfreeze(layer[1])]
        anywhere = getattr(instance, "may_unfreeze", False) or getattr(optimizer, "may_unfreeze", False)
        thawing = (ref for ref in parameter_refs(self.modules if anywhere else layers) if not is_packed(*ref[1]))
        unfreezable = {name for name, _, _ in thawing if (owners or {}).get(name, name) not in fixed}
        self.weights = Weights(
            self.modules, exclude=frozenset(borrowed or {}), owners=owners or {}, unfreezable=unfreezable
        )
        self._undo.callback(self.weights.close)
        lent = (tie.owner_name for tie in ties if not tie.frozen and tie.owner_name in self.weights.slot_of)
        self._borrowers = Counter(lent)  # name -> number of tied gradients expected per update
        self._tied_gradients = Counter[str]()  # name -> number of tied gradients received so far
        self._tied = [self.weights.parameters[self.weights.slot_of[name]] for name in self._borrowers]
        self._tied += [loan.leaf for loan in self.borrowed]
        self._local_ties = LocalTies(self.weights, [chunk.modules for chunk in chunks], lent=self._borrowers)
        self._tied += [self.weights.parameters[slot] for slot in self._local_ties.slots]
        self._recomputes = any(may_recompute(module) for _, module in self.modules)
        self.user_optimizer: BoundOptimizer | None = None
        if isinstance(optimizer, OptimizerBinder):
            self.user_optimizer = optimizer.bind(self.weights)
            self.optimizer = self.user_optimizer.optimizer
        else:
            self._build_optimizer(optimizer)
        lent_slots = {self.weights.slot_of[name] for name in self._borrowers}
        self._last_step = LastStep(self.weights, lent=lent_slots)
        self._trial_step = self._make_trial_step(lent_slots)
        self._backwards = 0  # backwards since the last update
        self._predict: Callable[[], None] | None = None  # makes the prediction that forwards now use, if any
        self._is_prediction_outdated = False  # whether the weights have changed since the last prediction
        self._clip_factor = 1.0  # factor by which the last update's gradients were clipped
        self.held_memory = HeldMemory(device)
        self._sums = _RunningSums()
        scale = self.options.loss_scale if self.options.amp is torch.float16 else 1.0
        self.scaler = LossScaler(scale=scale, growth_interval=self.options.loss_scale_growth)
        self._deferred = deferred_norms(self.modules)
        self._unclipped = frozenset[int]() if self.user_optimizer is None else self.user_optimizer.unclipped
        may_overflow = self.options.amp is torch.float16
        self._finite_statistics = FiniteStatistics(averaged_homes(self.modules) if may_overflow else ())
        self._statistics_lock = RLock()  # held while running statistics are written or copied
        # micro-batch -> number that seeds its forward
        self.name_of: Callable[[int], int] = lambda microbatch: microbatch
        self.updates = self.skipped_updates = 0
        self.grad_norm: float | None = None  # last update's global gradient norm, if clipping or float16 needs it
        # Called with an update's gradients before they are cleared.
        self.on_gradients: Callable[[list[Tensor | None]], object] | None = None
        self.waited_s = 0.0  # time that the current forward has waited for weights
        self._seeded = SeededCaller(generators_of(device))

    def close(self) -> None:
        """Restore the modules to ordinary PyTorch modules that hold the newest weights."""
        self._undo.close()

    def _build_optimizer(self, factory: OptimizerFactory) -> None:
        self._groups = _decay_groups(self.weights, self.options.decay_norm_and_bias)
        leaves = self.weights.newest.leaves
        for group in self._groups:
            group["param_names"] = [self.weights.slots[i].name for i in group["slots"]]
        self.optimizer = factory([group | {"params": [leaves[i] for i in group["slots"]]} for group in self._groups])
        self._widened = {  # slot -> the number of its group
            slot: number
            for number, group in enumerate(self._groups)
            for slot in group["slots"]
            if steps_in_float32(self.optimizer, leaves[slot])
        }
        self._states: list[dict[str, Any]] = [{} for _ in leaves]  # one per slot, common to all versions
        self._leaves_of: dict[int, list[list[nn.Parameter]]] = {}
        self._register_version(self.weights.newest)

    def _make_trial_step(self, lent: Collection[int]) -> TrialStep:
        options = self.options
        return TrialStep(
            self.weights,
            self.optimizer,
            states=lambda: self.optimizer_states,
            groups_at=self._groups_at if self.user_optimizer is None else self.user_optimizer.groups_at,
            lent=lent,
            max_norm=options.max_norm,
            may_overflow=options.amp is torch.float16,
        )

    def _groups_at(self, learning_rate: float) -> dict[int, dict[str, Any]]:
        """Return slot -> the options of that slot's group in the built-in optimiser's step at this learning rate."""
        by_slot: dict[int, dict[str, Any]] = {}
        for members, group in zip(self._groups, self.optimizer.param_groups, strict=True):
            by_slot |= dict.fromkeys(members["slots"], group | {"lr": learning_rate})
        return by_slot

    def _prepare(self, chunk: Chunk) -> None:
        """Apply the options to the chunk's blocks, and build their callables."""
        options = self.options
        for block in chunk.blocks:
            prepare(block.module, options, self._undo)
        wrap = compiler(options.compile_backend) if options.compile else (lambda module: module)
        chunk.segment = fused([block.module for block in chunk.blocks], wrap)
        chunk.steps = [
            (block.index, caller(block.module, sequential=block.sequential, function=wrap(block.module)))
            for block in chunk.blocks
            if chunk.segment is None
        ]
        if options.recompute:
            _prepare_recomputation(chunk)

    def _parameters_of(self, chosen: Callable[[nn.Module], bool]) -> set[str]:
        """Return the full names of the parameters of the chosen blocks."""
        return {name for name, _, _ in parameter_refs(block for block in self.modules if chosen(block[1]))}

    @cached_property
    def late_gradient_names(self) -> frozenset[str]:
        """The parameters whose gradient is not final when autograd's hook first fires, and so must not be sent early.

        Other stages add to a tied parameter's gradient, a recomputation may fire the hook twice, and a sparse gradient
        is made dense after the backward.
        """
        names = self._parameters_of(may_recompute) | self._parameters_of(may_be_sparse)
        names |= {tie.owner_name for tie in self._all_ties if not tie.frozen}
        slot_of = self.weights.slot_of
        slots = self.weights.slots
        late = self._local_ties.slots | {slot_of[name] for name in names if name in slot_of}
        return frozenset(slots[slot].name for slot in late)

    # --- training

    def forward(
        self, microbatch: int, inputs: Tensors, targets: Tensors = (), counts: Any = None, *, chunk: int = 0
    ) -> Tensors:
        """Run a forward; return the detached outputs for the next stage, or `(loss,)` on the last stage.

        Floating-point inputs require gradients on all stages but the first.
        """
        if self._is_prediction_outdated:
            self._renew_prediction()
        local = self.chunks[chunk]
        inputs = tuple(self._to_device(tensor, local) for tensor in inputs)
        if not local.first:
            inputs = tuple(_leaf(tensor) for tensor in inputs)
        entry = InFlight(inputs, (), self.weights.hold(), [loan.value for loan in self.borrowed], targets, counts)
        local.in_flight[microbatch] = entry
        self._finite_statistics.before_forward()
        with self.weights.installed(entry.version):
            if local.state is not None:
                with self._statistics_lock:
                    entry.rewind = local.state.save()
                with torch.set_grad_enabled(local.segment is not None):  # a tape says which tensors have a graph
                    copies = tuple(
                        tensor.clone() for tensor in inputs
                    )  # an in-place operation must not be applied twice
                    return tuple(output.detach() for output in self._compute(local, microbatch, entry, copies))
            entry.outputs = self._compute(local, microbatch, entry, inputs)
        self.held_memory.sample()
        return tuple(output.detach() for output in entry.outputs)

    def backward(self, microbatch: int, gradients: Tensors = (), *, chunk: int = 0) -> Tensors:
        """Run a backward from the gradients of the floating-point outputs (none on the last stage).

        Returns the gradients of the floating-point inputs. An empty tensor stands for "no gradient", in both
        directions.
        """
        local = self.chunks[chunk]
        entry = local.in_flight.pop(microbatch)
        with self._accumulating(entry, chunk):
            outputs, output_gradients = self._roots(local, microbatch, entry, gradients)
            if outputs:  # otherwise everything upstream is frozen
                with self._repeating_units(local, entry):
                    torch.autograd.backward(outputs, output_gradients)
        self.weights.release(entry.version)
        self._backwards += 1
        return _input_gradients(local, entry)

    def backward_inputs(self, microbatch: int, gradients: Tensors = (), *, chunk: int = 0) -> Tensors:
        """Like `backward`, but leave the weights' gradients to `backward_weights`, as far as they can wait."""
        local = self.chunks[chunk]
        entry = local.in_flight[microbatch]
        with self._accumulating(entry, chunk):
            outputs, output_gradients = self._roots(local, microbatch, entry, gradients)
            if outputs:
                with self._repeating_units(local, entry):
                    entry.postponed = backward_inputs(
                        outputs, output_gradients, [x for x in entry.inputs if x.requires_grad]
                    )
        entry.outputs = ()
        return _input_gradients(local, entry)

    def backward_weights(self, microbatch: int, *, chunk: int = 0) -> None:
        """Complete the backward that `backward_inputs` began."""
        entry = self.chunks[chunk].in_flight.pop(microbatch)
        if entry.postponed is not None:
            with self._accumulating(entry, chunk):
                entry.postponed.accumulate()
        self.weights.release(entry.version)

    def abandon(self, microbatch: int, *, chunk: int = 0) -> None:
        """Discard a micro-batch in flight, in place of its backward or of the rest of its backward."""
        entry = self.chunks[chunk].in_flight.pop(microbatch)
        self.weights.release(entry.version)

    @contextmanager
    def _accumulating(self, entry: InFlight, chunk: int) -> Iterator[None]:
        """Let a backward add to the gradients so far, through the weights that the micro-batch's forward used."""
        hooks = (table for tied in self._tied for table in hook_tables(tied))
        with self._local_ties.accumulating(chunk):
            with self._weights_of(entry), without_hooks(hooks):
                self.weights.lend_gradients()
                yield
            self.weights.collect_gradients()

    def _repeating_units(self, local: Chunk, entry: InFlight) -> AbstractContextManager[Any]:
        """Context of a backward, in which torch.utils.checkpoint may rewind the generators and run units again."""
        stack = ExitStack()
        repeats = entry.seeds is not None and entry.seeds.in_checkpoints
        if entry.recomputation is not None:
            stack.callback(entry.recomputation.close)
            stack.enter_context(self._statistics_lock)
        if repeats or self._recomputes or entry.recomputation is not None:
            stack.enter_context(GENERATOR_LOCK)
        if local.segment is not None and entry.seeds is not None and repeats:
            stack.enter_context(local.segment.in_backward(entry.seeds))
        return stack

    @contextmanager
    def _weights_of(self, entry: InFlight) -> Iterator[None]:
        """Install the weights that a micro-batch's forward used; on exit, collect the gradients of tied copies."""
        for loan, value in zip(self.borrowed, entry.loans, strict=True):
            loan.leaf.data = value
            loan.leaf.grad = loan.gradient
        with self.weights.installed(entry.version):
            yield
        for loan in self.borrowed:
            loan.gradient = loan.leaf.grad
            loan.leaf.grad = None
            loan.leaf.data = loan.value

    def _roots(
        self, local: Chunk, microbatch: int, entry: InFlight, gradients: Tensors
    ) -> tuple[list[Tensor], list[Tensor | None]]:
        """Return the outputs from which a backward starts, recomputed if necessary, and their gradients."""
        if local.state is not None:
            self._recompute(local, local.state, microbatch, entry)
        if local.criterion is not None:
            scale = self.scaler.scale
            if not entry.outputs[0].requires_grad:
                return [], []
            return [entry.outputs[0] if scale == 1.0 else entry.outputs[0] * scale], [None]
        floating = [tensor for tensor in entry.outputs if is_differentiable(tensor)]
        pairs = [
            (out, grad) for out, grad in zip(floating, gradients, strict=True) if out.requires_grad and grad.numel()
        ]
        return [out for out, _ in pairs], [grad for _, grad in pairs]

    def _recompute(self, local: Chunk, state: ForwardState, microbatch: int, entry: InFlight) -> None:
        """Repeat the forward with the same weights, state and random numbers, without counting anything twice."""
        assert entry.rewind is not None
        with self._statistics_lock:
            restore = state.save()
            entry.rewind()
            sums = self._sums
            self._sums = _RunningSums()
            entry.outputs = self._compute(local, microbatch, entry, entry.inputs)
            self._sums = sums
            entry.rewind = None
            restore()

    def _compute(self, local: Chunk, microbatch: int, entry: InFlight, inputs: Tensors) -> Tensors:
        name = self.name_of(microbatch)
        with self._statistics_lock, self._autocast(), local.recomputing(entry, self.device):
            if local.segment is not None:
                entry.seeds = UnitSeeds(lambda unit: self._seeded.reseed(self._seed_of(unit, name)))
                self._sums.add({} if local.criterion is None else local.segment.token_sums(inputs))
            outputs = self._run_blocks(local, inputs, name, entry.seeds)
            self.weights.reclaim()
            if local.criterion is None:
                return outputs
            after = local.blocks[-1].index + 1
            loss, sums = self._call(after, name, local.criterion, outputs, entry.targets, entry.counts)
        self._sums.add(sums)
        return (loss,)

    def _run_blocks(
        self, local: Chunk, tensors: Tensors, microbatch: int | None, seeds: UnitSeeds | None = None
    ) -> Tensors:
        if local.segment is not None:
            self.waited_s += self.weights.reach()  # not block by block: the forward holds the generators' lock
            inputs = tensors if local.first else tuple(map(writable, tensors))
            if microbatch is None:
                return local.segment(inputs)
            return self._seeded.call(local.blocks[0].index, self._seed_of(0, microbatch), local.segment, inputs, seeds)
        value = from_inputs(tensors) if local.first else unpack(tuple(map(writable, tensors)))
        for index, call in local.steps:
            if self.weights.late:
                self.waited_s += self.weights.reach(self._slots_of[index])
            if microbatch is None:
                value = call(value)
            else:
                value = self._call(index, microbatch, local.call_layer, index, call, value)
        return pack(value, str(local.blocks[-1].index)) if local.criterion is None else to_outputs(value)

    @cached_property
    def _slots_of(self) -> dict[int, list[int]]:
        """Block index -> the slots of the parameters that it uses."""
        homes = [{id(module) for module, _ in slot.homes} for slot in self.weights.slots]
        blocks = {block.index: block.module for chunk in self.chunks for block in chunk.blocks}
        parts = {index: set(map(id, module.modules())) for index, module in blocks.items()}
        return {index: [slot for slot, home in enumerate(homes) if home & inside] for index, inside in parts.items()}

    def _call(self, part: int, microbatch: int, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call block `part`, or the criterion after the last block, with its own seed for this micro-batch."""
        return self._seeded.call(part, self._seed_of(part, microbatch), function, *arguments)

    def _seed_of(self, part: int, microbatch: int) -> int:
        return draw(self.options.seed, self.options.pipeline, microbatch, part)

    def _autocast(self) -> AbstractContextManager[Any]:
        if self.options.amp is None:
            return nullcontext()
        return torch.autocast(self.device.type, dtype=self.options.amp)

    def _to_device(self, tensor: Tensor, local: Chunk) -> Tensor:
        if is_host_data(tensor):
            return tensor
        if local.first and self.options.channels_last and tensor.dim() == 4:
            return tensor.to(self.device, memory_format=torch.channels_last, non_blocking=True)
        return tensor.to(self.device, non_blocking=True)

    @property
    def in_flight(self) -> list[int]:
        """The micro-batches between forward and backward, listed once per chunk."""
        return [microbatch for chunk in self.chunks for microbatch in chunk.in_flight]

    # --- updates

    def keep_weights(self) -> None:
        """Make forwards use the present weights from now on, even after an update."""
        self.weights.keep()

    @property
    def last_step_reason(self) -> str | None:
        """Why the stage now predicts by its last step, not by a trial step, or None. Optimiser hooks may change it."""
        if not self.options.predicts_weights:
            return None
        is_built_in = self.user_optimizer is None
        return self.options.trial_obstacle or optimizer_obstacle(self.optimizer, is_built_in=is_built_in)

    def predict_weights(self, learning_rate: Callable[[], float], *, delay: int = 1) -> None:
        """Make forwards use a prediction of the weights after `delay` more updates, until `drop_weights`.

        For a trial step, the batches in flight must be the rest of the pending update. Only then is `learning_rate`
        called. If the weights change before that update, the next forward predicts again.
        """
        if has_post_hook(self.optimizer):  # added since start-up; a prediction could overstep the hook's clamp
            return
        if self.last_step_reason is not None:
            self._predict = partial(self._last_step.predict, min(delay, prediction_horizon(self.optimizer) or 1))
        elif self.options.predicts_weights and self._backwards:
            self._predict = partial(self._try_step, learning_rate(), batches=self._backwards + len(self.in_flight))
        self._renew_prediction()

    def _try_step(self, learning_rate: float, *, batches: int) -> None:
        """Predict an update of `batches` batches by a trial step with the gradients accumulated so far."""
        share_back = self._backwards / batches
        to_mean = 1 / (share_back * self.options.batch_share * self.scaler.scale)
        self._trial_step.predict(learning_rate, to_mean=to_mean, clip_factor=self._clip_factor)

    def _renew_prediction(self) -> None:
        self._is_prediction_outdated = False
        if self._predict is not None:
            self._predict()

    def drop_weights(self) -> None:
        """Make forwards use the newest weights again; under prediction, this precedes every update."""
        self.weights.drop()
        self._predict = None
        self._backwards = 0
        is_second_order = self.options.predicts_weights and prediction_horizon(self.optimizer) > 0
        self._last_step.before_update(keeps_step=is_second_order)

    def forget_steps(self) -> None:
        """Predict nothing from earlier steps, which neither a resumed run nor a replica that has rejoined knows."""
        self._last_step.forget()

    def gradient_squares(self) -> Tensor:
        """Return the squared norm of each owned parameter's accumulated gradient, unscaled: (slots,) float64.

        Each norm depends on its parameter alone, so it has the same bits under any partition.
        """
        self.complete_gradients()
        gradients = self.weights.all_gradients()
        squares = torch.zeros(len(gradients), dtype=torch.float64, device=self.device)
        present = [slot for slot, gradient in enumerate(gradients) if gradient is not None]
        if present:
            norms = torch._foreach_norm([g for g in gradients if g is not None], 2, dtype=torch.float64)
            squares[present] = (torch.stack(norms) / self.scaler.scale).square()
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
        if self.options.amp is torch.float16:
            self.scaler.update(finite, used=used)

    def unscale_and_clip(self, squared: float) -> bool:
        """Unscale and clip the gradients, given the global squared norm; return False to skip the update (overflow)."""
        finite = math.isfinite(squared)
        self.grad_norm = math.sqrt(squared)
        self._clip_factor = 1.0
        if finite and self.options.max_norm is not None:
            self._clip_factor = min(1.0, self.options.max_norm / (squared**0.5 + 1e-6))
        factor = 1.0 / self.scaler.scale * self._clip_factor
        by_factor: dict[float, list[Tensor]] = {}
        for slot, gradient in enumerate(self.weights.gradients):
            if gradient is not None:
                by_factor.setdefault(1.0 / self.scaler.scale if slot in self._unclipped else factor, []).append(
                    gradient
                )
        for own_factor, gradients in by_factor.items():
            if own_factor != 1.0:
                torch._foreach_mul_(gradients, own_factor)
        if not finite and self.options.amp is torch.float16:
            self._forget_gradients()
            self.skipped_updates += 1
            self._commit_statistics()
            return False
        return True

    def update(self, learning_rate: float) -> None:
        """Step the optimiser on the newest weights, and clear the gradients.

        A user's optimiser object keeps its own learning rates, whatever `learning_rate` is.
        """
        self._check_still_frozen()
        self.complete_gradients()
        self.make_writable()
        with nullcontext() if self.last_step_reason is None else self._last_step.recording():
            if self.user_optimizer is None:
                self._step_built_in(learning_rate)
            else:  # a user's optimiser may draw random numbers, which must be the same on all replicas
                seed = draw(self.update_seed, self.chunks[0].blocks[0].index)
                self._seeded.call(OPTIMIZER_PART, seed, self.user_optimizer.step, learning_rate)
        self.held_memory.sample(ends_update=True)
        self._forget_gradients()
        self._commit_statistics()
        self.updates += 1

    def abandon_update(self) -> None:
        """Discard the gradients so far, in place of an update."""
        self.weights.forget_gradients()
        with self._statistics_lock:
            self._finite_statistics.repair()

    def _forget_gradients(self) -> None:
        if self.on_gradients is not None:
            self.on_gradients(self.weights.gradients)
        self.weights.forget_gradients()

    @property
    def update_seed(self) -> int:
        """The seed of the next update, which replicas in lockstep and resumed runs share."""
        return draw(self.options.seed, self.updates)

    def _step_built_in(self, learning_rate: float) -> None:
        weights = self.weights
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
                widened.append(ParameterUpdate(group, self.weights.slots[slot].name, leaves[slot], gradient))
        if widened:
            step_in_float32(self.optimizer, widened, seed)

    def _check_still_frozen(self) -> None:
        """Reject a gradient for a parameter that was frozen at the start, and so is neither optimised nor synced."""
        with_gradient = [name for name, parameter in self.weights.frozen.items() if parameter.grad is not None]
        # A frozen copy's gradient stays here, since no link carries it.
        with_gradient += [loan.name for loan in self.borrowed if loan.gradient is not None]
        if with_gradient:
            raise UserError(
                f"{with_gradient[0]} was frozen when training began, and cannot be unfrozen, but now has a gradient; "
                "create it with requires_grad=True, and detach it in the forward pass until you want to train it"
            )

    def _commit_statistics(self) -> None:
        with self._statistics_lock:
            for norm in self._deferred:
                norm.commit()
            self._finite_statistics.repair()

    def _follow_newest(self) -> None:
        """Point the optimiser at the newest version's leaves; all versions share its state."""
        version = self.weights.newest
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
        if self.weights.make_writable() and self.user_optimizer is None:
            self._follow_newest()

    @property
    def optimizer_states(self) -> list[dict[str, Any]]:
        """The live optimiser state of each parameter, after the last update."""
        self.weights.reach()
        return self._states if self.user_optimizer is None else self.user_optimizer.states()

    @property
    def optimizer_keys(self) -> frozenset[str] | None:
        """The keys of the optimiser's state per parameter; None if they are unknown, as for a user's optimiser."""
        return state_keys(self.optimizer) if self.user_optimizer is None else None

    def reset_momentum(self, slots: Sequence[int] | None = None) -> None:
        """Zero the optimiser's momenta and step counts of these slots, or of all slots."""
        states = list(zip(self.weights.newest.leaves, self.optimizer_states, strict=True))
        reset(states if slots is None else [states[slot] for slot in slots])

    def leaf_and_group(self, slot: int) -> tuple[nn.Parameter, dict[str, Any]]:
        """Return a parameter's newest leaf, and its group in a built-in optimiser."""
        groups = zip(self._groups, self.optimizer.param_groups, strict=True)
        return self.weights.newest.leaves[slot], next(group for slots, group in groups if slot in slots["slots"])

    # --- evaluation and state

    @torch.no_grad()
    def evaluate(self, inputs: Tensors, targets: Tensors = (), *, chunk: int = 0) -> Tensors:
        """Run a forward with the newest weights and without gradients; the last stage adds to its metric sums."""
        local = self.chunks[chunk]
        with self._autocast():
            outputs = self._run_blocks(local, tuple(self._to_device(tensor, local) for tensor in inputs), None)
            self.weights.reclaim()
            if local.criterion is None:
                return outputs
            _, sums = local.criterion(outputs, targets, local.criterion.count(targets))
        self._sums.add(sums)
        if (recorder := active_recorder()) is not None:
            recorder.end_microbatch(outputs, targets)
        return ()

    def train(self, training: bool) -> None:
        for _, module in self.modules:
            module.train(training)

    def add_tied_gradient(self, name: str, gradient: Tensor) -> None:
        """Add the gradient of a tied parameter's copy (empty if it has none); after the last copy's, run the hooks."""
        weights = self.weights
        slot = self.weights.slot_of[name]
        if gradient.numel():
            weights.add_gradient(slot, gradient)
        self._tied_gradients[name] += 1
        if self._tied_gradients[name] == self._borrowers[name]:
            self._tied_gradients[name] = 0
            run_hooks_of(weights, slot)

    def complete_gradients(self) -> None:
        """After an update's last backward, complete the gradients of the parameters that this worker's stages share."""
        self._local_ties.complete()

    def value_of(self, name: str) -> Tensor:
        """Return the newest value of a parameter that this stage owns, by its full name."""
        return self.weights.value(name)

    def take_sums(self) -> dict[str, Tensor]:
        """Return and reset the criterion's sums, which stay on the device; {} without a criterion."""
        return self._sums.take()

    def restore_sums(self, sums: dict[str, Tensor]) -> None:
        """Continue from sums that were taken before an evaluation."""
        self._sums.values = sums

    def homes(self) -> dict[str, Home]:
        """Return where the buffers and the extra state are kept, by their names in `model_state`."""
        homes = (self._outer_homes | find_homes(self.modules)).items()
        return {f"model.{name}": home for name, home in homes if home.buffer is None or not home.buffer.is_meta}

    def follow_shapes(self, shapes: Mapping[str, torch.Size]) -> None:
        """Tell a cut model the shapes of other stages' buffers in a stored state, by their names in `model_state`."""
        if self._instance is not None:
            self._instance.follow_shapes({name.removeprefix("model."): shape for name, shape in shapes.items()})

    def restore(self, values: Mapping[str, Tensor | None]) -> None:
        """Replace the buffers and then the extra state that `values` has, whatever their shapes."""
        with self._statistics_lock:
            for name, home in sorted(self.homes().items(), key=lambda item: item[1].is_extra):
                if name in values:
                    home.write(values[name], self.device)

    def model_state(self, *, strict: bool = False) -> dict[str, Tensor]:
        """Return views of the state dict, keyed by 'model.' + the name in the whole model; see `read_homes`."""
        weights = self.weights
        leaves = self.weights.newest.leaves
        with self._statistics_lock:
            state = model_state(self.modules, self._aliases, strict=strict)
        # A backward may have an older version in the modules, and a tied parameter may have its name elsewhere.
        owners = {tie.owner_name for tie in self.ties}
        values = {name: leaves[slot] for name, slot in weights.slot_of.items()} | weights.current_frozen()
        state |= {
            f"model.{name}": value.detach()
            for name, value in values.items()
            if name in owners or f"model.{name}" in state
        }
        return flattened(state)

    def copy_state(self, live: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return CPU copies of these state tensors; called by another thread, which blocks updates meanwhile.

        Buffers and extra state are read again between two forwards, which wait only for that small part of the copy.
        """
        with self._statistics_lock:
            values = read_homes({name: home for name, home in self.homes().items() if name in live})
            copies = {name: copied(value) for name, value in values.items() if value is not None}
        return {name: copies[name] if name in copies else copied(tensor) for name, tensor in live.items()}

    def borrowed_state(self) -> dict[str, Tensor]:
        """Return the copies of tied parameters as targets for loading, keyed by 'model.' + the owner's name."""
        return flattened({f"model.{loan.owner_name}": loan.value for loan in self.borrowed})

    def frozen_copies(self) -> dict[str, Tensor]:
        """Return the state that other stages store but never send, and that a joining replica must be given."""
        frozen = {tie.owner_name for tie in self.ties if tie.frozen}
        outer = read_homes({f"model.{name}": home for name, home in self._outer_homes.items() if home.is_extra})
        copies = flattened({f"model.{e.owner_name}": e.value for e in self.borrowed if e.owner_name in frozen})
        return copies | {name: value for name, value in outer.items() if value is not None}


def _prepare_recomputation(chunk: Chunk) -> None:
    """Choose the layers to recompute, and whether whole forwards are recomputed as well."""
    segment = chunk.segment
    if segment is None:  # the last block's backward follows the loss at once
        chunk.layers = recomputed_blocks(chunk.blocks if chunk.criterion is None else chunk.blocks[:-1])
    else:
        chunk.layers = recomputed_units(segment)
        if chunk.layers:
            segment.compute_with(chunk.call_unit)
    if chunk.window > (MAX_KEPT_BY_LAYER if chunk.layers else 1):
        blocks = nn.ModuleList(block.module for block in chunk.blocks)
        chunk.state = ForwardState(segment.reachable(segment.units) if segment else Reachable(blocks, functions=False))


def _decay_groups(weights: Weights, decay_norm_and_bias: bool) -> list[dict[str, Any]]:
    """Return the slots of each parameter group; the second group has no weight decay."""
    if decay_norm_and_bias:
        return [{"slots": list(range(len(weights.slots)))}]
    flat = [index for index, slot in enumerate(weights.slots) if len(slot.shape) <= 1]
    rest = [index for index, slot in enumerate(weights.slots) if len(slot.shape) > 1]
    groups: list[dict[str, Any]] = [{"slots": rest}, {"slots": flat, "weight_decay": 0.0}]
    return [group for group in groups if group["slots"]] or groups[:1]


def _leaf(tensor: Tensor) -> Tensor:
    return tensor.detach().requires_grad_() if is_differentiable(tensor) else tensor


def _input_gradients(local: Chunk, entry: InFlight) -> Tensors:
    return () if local.first else tuple(_gradient_of(tensor) for tensor in entry.inputs if tensor.requires_grad)


def _gradient_of(tensor: Tensor) -> Tensor:
    return tensor.new_empty(0) if tensor.grad is None else tensor.grad.to_dense()
