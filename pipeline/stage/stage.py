"""A stage: one worker's blocks and weights, and the parts that act on them. It does no communication.

    forward(5, inputs)   -> outputs       `passes`, which hold the weight version that they used
    backward(5, grads)   -> input grads   `passes`; gradients accumulate in `weights.gradients`
    update(lr)                            `updater`: `optimizer.step()` on the newest version
    state                                 what checkpoints and joining replicas read and replace

The passes run eagerly (`eager_passes.py`), or as CUDA graphs (`graphs/`).

If a worker holds several stages of the model, each is a `Chunk`; they share the weights, optimiser and updates.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any

import torch
from torch import nn

from pipeline.models.boundary import caller
from pipeline.models.criterion import compiled_loss
from pipeline.models.forward_code import may_be_sparse, may_recompute, may_unfreeze
from pipeline.models.origins import Origins
from pipeline.models.python_state import Reachable
from pipeline.models.quantised import is_packed
from pipeline.models.replay.blocks import fused, instance_of, layers_of
from pipeline.schedules.program import MAX_KEPT_BY_LAYER
from pipeline.stage.auto_compile import AutoCompiler
from pipeline.stage.blocks import BlockModule, StageOptions, prepare
from pipeline.stage.chunk import Chunk
from pipeline.stage.compiled import CompiledBlock
from pipeline.stage.eager_passes import EagerPasses
from pipeline.stage.graphs.passes import GraphedPasses
from pipeline.stage.optim.base import OptimizerFactory
from pipeline.stage.optim.bound import OptimizerBinder
from pipeline.stage.recompute import ForwardState, recomputed_blocks, recomputed_units
from pipeline.stage.stored_state import StoredState
from pipeline.stage.tied_weights import Tie, TiedWeights, borrow
from pipeline.stage.updater import Updater
from pipeline.stage.weights import Weights, parameter_refs
from pipeline.transport.protocol import Tensors

__all__ = ["BlockModule", "Chunk", "OptimizerFactory", "Stage", "StageOptions"]


class Stage:
    """One worker's part of a model, with its weights and optimiser: one or more runs of consecutive blocks.

    Args:
        chunks: one per stage of the model that is held here, in order.
        optimizer: builds a torch optimiser from one or two parameter groups, or binds the user's to the weights.
        borrowed: full name here -> the owner's full name, for parameters that another worker owns.
        owners: secondary name -> the name under which the parameter is part of `state.model_state()`.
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
        borrowed = borrowed or {}
        owners = owners or {}
        options = options or StageOptions()
        self.options = options
        self.device = device
        self.chunks = chunks
        self.modules = [module for chunk in chunks for module in chunk.modules]
        self._all_ties = (*ties, *other_ties)
        instance = instance_of(module for _, module in self.modules)
        self.origins = Origins({} if instance is None else instance.loaded)
        self._undo = ExitStack()
        if instance is not None and instance.recipe.in_place:
            instance.recipe.cleanup.callback(self.close)
        self.auto_compiler: AutoCompiler | None = None
        compile_block: Callable[[Any], Any] | None = None
        if options.compile:
            compile_block = partial(CompiledBlock, backend=options.compile_backend, exhausted=set())
        elif options.auto_compile:
            self.auto_compiler = AutoCompiler(backend=options.compile_backend, who=options.name)
            compile_block = self.auto_compiler.wrap
        for chunk in chunks:
            self._prepare(chunk, compile_block)
        self.train(True)  # from_pretrained gives eval mode; and a module's own `train` may freeze parameters

        loans = borrow(self.modules, borrowed, private=instance is None)
        may_unfreeze_any = getattr(instance, "may_unfreeze", False) or getattr(optimizer, "may_unfreeze", False)
        unfreezable = self._unfreezable(owners, anywhere=may_unfreeze_any)
        weights = Weights(self.modules, exclude=frozenset(borrowed), owners=owners, unfreezable=unfreezable)
        self._undo.callback(weights.close)
        self.weights = weights
        self.tied = TiedWeights(weights, [chunk.modules for chunk in chunks], ties, loans)
        self.state = StoredState(
            self.modules,
            weights,
            self.tied,
            device=device,
            aliases=frozenset([*borrowed, *owners]),
            may_overflow=options.amp is torch.float16,
        )
        self.updater = Updater(chunks, weights, optimizer, self.tied, self.state, device=device, options=options)
        kind = EagerPasses if options.graphs is None else GraphedPasses
        self.passes = kind(
            chunks, weights, self.tied, self.state, device=device, options=options, scaler=self.updater.scaler
        )
        self._undo.callback(self.passes.close)

    def forward(
        self,
        microbatch: int,
        inputs: Tensors,
        targets: Tensors = (),
        counts: Any = None,
        *,
        chunk: int = 0,
        name: int | None = None,
    ) -> Tensors:
        """Run a forward; return the detached outputs for the next stage, or `(loss,)` on the last stage.

        Floating-point inputs require gradients on all stages but the first.

        Args:
            name: the number that seeds the forward; by default that of the micro-batch.
        """
        self.updater.renew_prediction()
        outputs = self.passes.forward(microbatch, inputs, targets, counts, chunk, microbatch if name is None else name)
        self.updater.held_memory.sample()
        return outputs

    def backward(self, microbatch: int, gradients: Tensors = (), *, chunk: int = 0) -> Tensors:
        """Run a backward from the gradients of the floating-point outputs (none on the last stage).

        Returns the gradients of the floating-point inputs. An empty tensor stands for "no gradient", in both
        directions.
        """
        input_gradients = self.passes.backward(microbatch, gradients, chunk)
        self.updater.backwards += 1
        return input_gradients

    def update(self, learning_rate: float) -> None:
        """Step the optimiser on the newest weights, and clear the gradients."""
        self.updater.step(learning_rate)
        self.passes.updated(self.updater.updates + self.updater.skipped_updates)

    def evaluate(self, inputs: Tensors, targets: Tensors = (), *, chunk: int = 0) -> Tensors:
        """Run a forward with the newest weights and without gradients; the last stage adds to its metric sums."""
        return self.passes.evaluate(inputs, targets, chunk)

    def train(self, training: bool) -> None:
        for _, module in self.modules:
            module.train(training)

    def close(self) -> None:
        """Restore the modules to ordinary PyTorch modules that hold the newest weights."""
        self._undo.close()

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
        late = self.tied.local | {slot_of[name] for name in names if name in slot_of}
        return frozenset(slots[slot].name for slot in late)

    def _parameters_of(self, chosen: Callable[[nn.Module], bool]) -> set[str]:
        """Return the full names of the parameters of the chosen blocks."""
        return {name for name, _, _ in parameter_refs(block for block in self.modules if chosen(block[1]))}

    def _unfreezable(self, owners: Mapping[str, str], *, anywhere: bool) -> set[str]:
        """Return the names of the parameters that may be unfrozen later: by their own layer's code, or `anywhere`."""
        fixed = {tie.owner_name for tie in self._all_ties if tie.frozen}  # frozen ties' copies are never refreshed
        layers = [layer for block in self.modules for layer in layers_of(*block) if may_unfreeze(layer[1])]
        thawing = (ref for ref in parameter_refs(self.modules if anywhere else layers) if not is_packed(*ref[1]))
        return {name for name, _, _ in thawing if owners.get(name, name) not in fixed}

    def _prepare(self, chunk: Chunk, compile_block: Callable[[Any], Any] | None) -> None:
        """Apply the options to the chunk's blocks, and build their callables."""
        options = self.options
        for block in chunk.blocks:
            prepare(block.module, options, self._undo)
        wrap = compile_block or (lambda module: module)
        if compile_block is not None and chunk.criterion is not None:
            chunk.loss = compiled_loss(chunk.criterion, compile_block)
        chunk.segment = fused([block.module for block in chunk.blocks], wrap)
        chunk.steps = [
            (block.index, caller(block.module, sequential=block.sequential, function=wrap(block.module)))
            for block in chunk.blocks
            if chunk.segment is None
        ]
        if options.recompute:
            _prepare_recomputation(chunk)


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
