"""A stage's forward and backward passes, run operator by operator.

forward(5, inputs)   -> outputs       keeps the autograd graph, and holds the weight version that it used
backward(5, grads)   -> input grads   through that version; gradients accumulate in `weights.gradients`
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from pipeline.core.host_data import is_host_data
from pipeline.core.stateless_rng import draw
from pipeline.models.boundary import from_inputs, is_differentiable, pack, to_outputs, unpack, writable
from pipeline.models.criterion import TensorSums
from pipeline.models.forward_code import may_recompute
from pipeline.models.replay.intercept import UnitSeeds
from pipeline.models.replay.outputs import active_recorder
from pipeline.stage.blocks import StageOptions
from pipeline.stage.chunk import Chunk, InFlight
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.recompute import ForwardState
from pipeline.stage.rng import GENERATOR_LOCK, PassSeeds, SeededCaller, Seeds, generators_of
from pipeline.stage.split_backward import backward_inputs
from pipeline.stage.stored_state import StoredState
from pipeline.stage.tied_weights import TiedWeights
from pipeline.stage.weights import Weights
from pipeline.transport.protocol import Tensors

HOST = 1 << 30  # stands for the generators of NumPy and `random` among the numbers of a forward's parts


class EagerPasses:
    """Runs the passes of a worker's chunks, and keeps their micro-batches in flight.

    Attributes:
        paused_s: the total time in which forwards have not computed, but waited for weights or captured graphs.
        captures: the number of forwards that have captured graphs.
    """

    def __init__(
        self,
        chunks: Sequence[Chunk],
        weights: Weights,
        tied: TiedWeights,
        state: StoredState,
        *,
        device: torch.device,
        options: StageOptions,
        scaler: LossScaler,
    ) -> None:
        self.paused_s = 0.0
        self.captures = 0
        self._chunks = chunks
        self._weights = weights
        self._tied = tied
        self._state = state
        self._device = device
        self._options = options
        self._scaler = scaler
        self._seeded = SeededCaller(generators_of(device))
        for chunk in chunks:
            if chunk.segment is not None and chunk.segment.shares_host_draws:
                self._seeded.expect_draws(chunk.blocks[0].index)
        self._evaluations = [0] * len(chunks)  # micro-batches that each chunk has evaluated
        self._sums: TensorSums = {}  # metric sums, which stay on the device until they are read
        self._recomputes = any(may_recompute(module) for chunk in chunks for _, module in chunk.modules)

    @property
    def in_flight(self) -> list[int]:
        """The micro-batches between forward and backward, listed once per chunk."""
        return [microbatch for chunk in self._chunks for microbatch in chunk.in_flight]

    def expect_changes(self) -> None:
        """Note that other code, such as a callback, may change the model before the next pass."""

    def updated(self, step: int) -> None:
        """Note that the optimiser has made the run's `step`th step."""

    def close(self) -> None:
        """Free what only further passes would need."""

    # --- forward

    def forward(
        self, microbatch: int, inputs: Tensors, targets: Tensors, counts: Any, chunk: int, name: int
    ) -> Tensors:
        """Run `Stage.forward`."""
        local = self._chunks[chunk]
        inputs = as_leaves(self._on_device(inputs, local), local)
        entry = local.in_flight[microbatch] = self._begin(inputs, targets, counts, name)
        seeds = self._seeds_of(entry)
        with self._weights.installed(entry.version):
            if local.state is None:
                outputs, sums = self._compute(local, entry, inputs, seeds)
                entry.outputs = outputs
            else:  # the backward repeats this forward
                with self._state.lock:
                    entry.rewind = local.state.save()
                with torch.set_grad_enabled(local.segment is not None):  # a tape says which tensors have a graph
                    copies = tuple(tensor.clone() for tensor in inputs)  # an in-place operation must not apply twice
                    outputs, sums = self._compute(local, entry, copies, seeds)
        self._add_sums(sums)
        return tuple(output.detach() for output in outputs)

    def _begin(self, inputs: Tensors, targets: Tensors, counts: Any, name: int) -> InFlight:
        """Return a new micro-batch's record, which holds the weights that both of its passes use."""
        self._state.finite_statistics.before_forward()
        loans = [loan.value for loan in self._tied.borrowed]
        return InFlight(name, inputs, (), self._weights.hold(), loans, targets, counts)

    def _compute(self, local: Chunk, entry: InFlight, inputs: Tensors, seeds: Seeds) -> tuple[Tensors, TensorSums]:
        """Return the outputs of the chunk's blocks, or its loss, and the sums for the metrics."""
        with self._state.lock, self._autocast(), local.recomputing(entry, self._device):
            sums: TensorSums = {}
            if local.segment is not None:
                # A capture has other seeds, and must see that the forward draws on the host.
                has_host_seed = isinstance(seeds, PassSeeds) and local.segment.shares_host_draws
                entry.seeds = UnitSeeds(seeds.enter, self._seeds_of(entry).seed_of(HOST) if has_host_seed else None)
                if local.criterion is not None:
                    sums = local.segment.token_sums(inputs)
            outputs = self._run_blocks(local, inputs, seeds, entry.seeds)
            self._weights.reclaim()
            if local.criterion is None:
                return outputs, sums
            after = local.blocks[-1].index + 1
            loss, loss_sums = seeds.call(after, local.loss or local.criterion, outputs, entry.targets, entry.counts)
        return (loss,), sums | loss_sums

    def _run_blocks(
        self, local: Chunk, tensors: Tensors, seeds: Seeds | None, unit_seeds: UnitSeeds | None = None
    ) -> Tensors:
        if local.segment is not None:
            self.paused_s += self._weights.reach()  # not block by block: the forward holds the generators' lock
            inputs = tensors if local.first else tuple(map(writable, tensors))
            if seeds is None:
                return local.segment(inputs, unit_seeds)
            return seeds.call(local.blocks[0].index, local.segment, inputs, unit_seeds, number=0)
        value = from_inputs(tensors) if local.first else unpack(tuple(map(writable, tensors)))
        for index, call in local.steps:
            if self._weights.late:
                self.paused_s += self._weights.reach(self._slots_of[index])
            if seeds is None:
                value = call(value)
            else:
                value = seeds.call(index, local.call_layer, index, call, value)
        return pack(value, str(local.blocks[-1].index)) if local.criterion is None else to_outputs(value)

    @cached_property
    def _slots_of(self) -> dict[int, list[int]]:
        """Block index -> the slots of the parameters that it uses."""
        homes = [{id(module) for module, _ in slot.homes} for slot in self._weights.slots]
        blocks = {block.index: block.module for chunk in self._chunks for block in chunk.blocks}
        parts = {index: set(map(id, module.modules())) for index, module in blocks.items()}
        return {index: [slot for slot, home in enumerate(homes) if home & inside] for index, inside in parts.items()}

    def _seeds_of(self, entry: InFlight) -> PassSeeds:
        options = self._options
        return PassSeeds(self._seeded, partial(draw, options.seed, options.pipeline, entry.name))

    def _autocast(self) -> AbstractContextManager[Any]:
        if self._options.amp is None:
            return nullcontext()
        return torch.autocast(self._device.type, dtype=self._options.amp)

    def _on_device(self, tensors: Tensors, local: Chunk) -> Tensors:
        is_channels_last = local.first and self._options.channels_last
        moved = []
        for tensor in tensors:
            if is_host_data(tensor):
                moved.append(tensor)
            elif is_channels_last and tensor.dim() == 4:
                moved.append(tensor.to(self._device, memory_format=torch.channels_last, non_blocking=True))
            else:
                moved.append(tensor.to(self._device, non_blocking=True))
        return tuple(moved)

    # --- backward

    def backward(self, microbatch: int, gradients: Tensors, chunk: int) -> Tensors:
        """Run `Stage.backward`."""
        local = self._chunks[chunk]
        entry = local.in_flight.pop(microbatch)
        with self._accumulating(entry, chunk):
            outputs, output_gradients = self._roots(local, entry, gradients)
            if outputs:  # otherwise everything upstream is frozen
                with self._repeating_units(local, entry):
                    torch.autograd.backward(outputs, output_gradients)
        self._weights.release(entry.version)
        return _input_gradients(local, entry)

    def backward_inputs(self, microbatch: int, gradients: Tensors, chunk: int) -> Tensors:
        """Like `backward`, but leave the weights' gradients to `backward_weights`, as far as they can wait."""
        local = self._chunks[chunk]
        entry = local.in_flight[microbatch]
        with self._accumulating(entry, chunk):
            outputs, output_gradients = self._roots(local, entry, gradients)
            if outputs:
                with self._repeating_units(local, entry):
                    entry.postponed = backward_inputs(
                        outputs, output_gradients, [x for x in entry.inputs if x.requires_grad]
                    )
        entry.outputs = ()
        return _input_gradients(local, entry)

    def backward_weights(self, microbatch: int, chunk: int) -> None:
        """Complete the backward that `backward_inputs` began."""
        entry = self._chunks[chunk].in_flight.pop(microbatch)
        if entry.postponed is not None:
            with self._accumulating(entry, chunk):
                entry.postponed.accumulate()
        self._weights.release(entry.version)

    def abandon(self, microbatch: int, chunk: int) -> None:
        """Discard a micro-batch in flight, in place of its backward or of the rest of its backward."""
        entry = self._chunks[chunk].in_flight.pop(microbatch)
        self._weights.release(entry.version)

    @contextmanager
    def _accumulating(self, entry: InFlight, chunk: int) -> Iterator[None]:
        """Let a backward add to the gradients so far, through the weights that the micro-batch's forward used."""
        with self._tied.accumulating(chunk):
            with self._tied.installed(entry.loans), self._weights.installed(entry.version):
                self._weights.lend_gradients()
                yield
            self._weights.collect_gradients()

    def _repeating_units(self, local: Chunk, entry: InFlight) -> AbstractContextManager[Any]:
        """Context of a backward, in which torch.utils.checkpoint may rewind the generators and run units again."""
        stack = ExitStack()
        repeats = entry.seeds is not None and entry.seeds.in_checkpoints
        if entry.recomputation is not None:
            stack.callback(entry.recomputation.close)
            stack.enter_context(self._state.lock)
        if repeats or self._recomputes or entry.recomputation is not None:
            stack.enter_context(GENERATOR_LOCK)
        if local.segment is not None and entry.seeds is not None and repeats:
            stack.enter_context(local.segment.in_backward(entry.seeds))
        return stack

    def _roots(self, local: Chunk, entry: InFlight, gradients: Tensors) -> tuple[list[Tensor], list[Tensor | None]]:
        """Return the outputs from which a backward starts, recomputed if necessary, and their gradients."""
        if local.state is not None:
            self._recompute(local, local.state, entry)
        if local.criterion is not None:
            scale = self._scaler.scale
            if not entry.outputs[0].requires_grad:
                return [], []
            return [entry.outputs[0] if scale == 1.0 else entry.outputs[0] * scale], [None]
        floating = [tensor for tensor in entry.outputs if is_differentiable(tensor)]
        pairs = [
            (out, grad) for out, grad in zip(floating, gradients, strict=True) if out.requires_grad and grad.numel()
        ]
        return [out for out, _ in pairs], [grad for _, grad in pairs]

    def _recompute(self, local: Chunk, state: ForwardState, entry: InFlight) -> None:
        """Repeat the forward with the same weights, state and random numbers, without counting anything twice."""
        assert entry.rewind is not None
        with self._state.lock:
            restore = state.save()
            entry.rewind()
            entry.outputs, _ = self._compute(local, entry, entry.inputs, self._seeds_of(entry))
            entry.rewind = None
            restore()

    # --- evaluation and metrics

    @torch.no_grad()
    def evaluate(self, inputs: Tensors, targets: Tensors, chunk: int) -> Tensors:
        """Run `Stage.evaluate`."""
        local = self._chunks[chunk]
        unit_seeds = None
        if local.segment is not None and local.segment.shares_host_draws:
            self._evaluations[chunk] += 1
            seed = draw(self._options.seed, self._options.pipeline, self._evaluations[chunk], HOST)
            unit_seeds = UnitSeeds(host_seed=seed)
        with self._autocast(), nullcontext() if unit_seeds is None else GENERATOR_LOCK:
            outputs = self._run_blocks(local, self._on_device(inputs, local), None, unit_seeds)
            self._weights.reclaim()
            if local.criterion is None:
                return outputs
            _, sums = local.criterion(outputs, targets, local.criterion.count(targets))
        self._add_sums(sums)
        if (recorder := active_recorder()) is not None:
            recorder.end_microbatch(outputs, targets)
        return ()

    def _add_sums(self, sums: TensorSums) -> None:
        for key, value in sums.items():
            self._sums[key] = self._sums[key] + value if key in self._sums else value

    def take_sums(self) -> TensorSums:
        """Return and reset the criterion's sums, which stay on the device; {} without a criterion."""
        sums = self._sums
        self._sums = {}
        return sums

    def restore_sums(self, sums: TensorSums) -> None:
        """Continue from sums that were taken before an evaluation."""
        self._sums = sums


def as_leaves(inputs: Tensors, local: Chunk) -> Tensors:
    """Return a chunk's inputs, of which the floating-point ones require gradients on all stages but the first."""
    if local.first:
        return inputs
    return tuple(tensor.detach().requires_grad_() if is_differentiable(tensor) else tensor for tensor in inputs)


def _input_gradients(local: Chunk, entry: InFlight) -> Tensors:
    return () if local.first else tuple(_gradient_of(tensor) for tensor in entry.inputs if tensor.requires_grad)


def _gradient_of(tensor: Tensor) -> Tensor:
    return tensor.new_empty(0) if tensor.grad is None else tensor.grad.to_dense()
