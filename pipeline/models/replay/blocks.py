"""The blocks of a cut model, and the segment that runs consecutive blocks in one forward."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.models.boundary import Tensors
from pipeline.models.replay.batch import BatchFormat, Loss
from pipeline.models.replay.meta import Stored
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.run import Run
from pipeline.models.replay.shell import Shell
from pipeline.models.replay.units import Memo, alias, copy_modules


class Recipe:
    """Everything needed to build and run the blocks of one model; all blocks and their copies share it.

    Attributes:
        template: a private copy of the module tree, whose parameters share their memory with the user's.

    Args:
        stored: the values of the parameters for which the template has only stand-ins.
    """

    def __init__(
        self,
        template: nn.Module,
        plan: Plan,
        batches: BatchFormat,
        loss: Loss,
        stored: Stored | None = None,
    ) -> None:
        self.template, self.plan, self.batches, self.loss = template, plan, batches, loss
        self._readers = {
            id(each): stored[name] for name, each in template.named_parameters() if stored and name in stored
        }
        self._paths: dict[int, list[str]] = {}
        for path, module in template.named_modules(remove_duplicate=False):
            self._paths.setdefault(id(module), []).append(path)
        self._inspected: Memo = {}
        self._instance: ContextVar[Memo | None] = ContextVar("instance", default=None)

    def __deepcopy__(self, memo: Any) -> Recipe:
        return self

    @contextmanager
    def instance(self, seed: int = 0) -> Iterator[None]:
        """Context in which built blocks share tied tensors with each other, and no tensor object with other blocks.

        Stored weights are read only in it; blocks that are built to be inspected keep the stand-ins.
        """
        token = self._instance.set({})
        try:
            yield
        finally:
            self._instance.reset(token)

    def build(self, index: int) -> ReplayBlock:
        """Build a block whose state has the names that it has in the model."""
        block, contents = ReplayBlock(self, index), self.plan.contents[index]
        memo = self._instance.get()
        memo, weight = (self._inspected, alias) if memo is None else (memo, self._initial_value)
        for path in contents.units:
            original = self.template.get_submodule(path)
            unit = copy_modules(original, weight, memo)
            for other in self._paths[id(original)]:
                parent, _, name = other.rpartition(".")
                if not self._is_inside_a_unit(parent):
                    _node(block, parent).add_module(name, unit)
        for name in contents.tensors:
            path, _, attribute = name.rpartition(".")
            holder, original = _node(block, path), getattr(self.template.get_submodule(path), attribute)
            if attribute not in holder._parameters and attribute not in holder._buffers:
                tensor = memo[id(original)] = memo[id(original)] if id(original) in memo else weight(original)
                if isinstance(tensor, nn.Parameter):
                    holder._parameters[attribute] = tensor
                else:
                    holder._buffers[attribute] = tensor
        return block

    def _initial_value(self, tensor: Tensor) -> Tensor:
        read = self._readers.get(id(tensor))
        return alias(tensor, None if read is None else read().to(tensor.dtype, copy=True))

    def _is_inside_a_unit(self, path: str) -> bool:
        return any(f"{path}.".startswith(f"{unit}.") for unit in self.plan.units)


def _node(root: nn.Module, path: str) -> nn.Module:
    """Return the module at this path, adding empty containers as needed."""
    for name in filter(None, path.split(".")):
        if name not in root._modules:
            root._modules[name] = nn.Module()
        root = root._modules[name]  # type: ignore[assignment]
    return root


class ReplayBlock(nn.Module):
    """One block of a cut model: a tree of plain containers around the state that it uses.

    Its own attributes all start with `_replay`, so that they cannot collide with the model's submodules.
    """

    def __init__(self, recipe: Recipe, index: int) -> None:
        super().__init__()
        self._replay_recipe, self._replay_index = recipe, index
        self._replay_mode_changes = 0
        self._replay_segment: Segment | None = None  # for running this block by itself
        self.gradient_checkpointing = recipe.plan.recomputes  # as `forward_code.may_recompute` looks for it

    def forward(self, *tensors: Tensor) -> Tensors:
        if self._replay_segment is None:
            self._replay_segment = Segment([self])
        return self._replay_segment(tensors)

    def train(self, mode: bool = True) -> ReplayBlock:
        self._replay_mode_changes += 1
        return super().train(mode)

    def _apply(self, *args: Any, **kwargs: Any) -> Any:
        self._replay_segment = None  # it is bound to a device
        return super()._apply(*args, **kwargs)  # type: ignore[no-untyped-call]

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_replay_segment": None}  # type: ignore[no-untyped-call]


class Segment:
    """Runs consecutive blocks in one forward of the model. `wrap` compiles a unit."""

    def __init__(
        self, blocks: Sequence[ReplayBlock], wrap: Callable[[nn.Module], Callable[..., Any]] | None = None
    ) -> None:
        self._blocks, self._recipe = blocks, blocks[0]._replay_recipe
        self._first, self._stop = blocks[0]._replay_index, blocks[-1]._replay_index + 1
        self._mode_changes = -1
        plan, units, holders = self._recipe.plan, dict[str, nn.Module](), dict[str, nn.Module]()
        for block in reversed(blocks):
            contents = plan.contents[block._replay_index]
            units |= {path: block.get_submodule(path) for path in contents.units}
            holders |= {name: block.get_submodule(name.rpartition(".")[0]) for name in contents.tensors}
        state = [*blocks[0].parameters(), *blocks[0].buffers()]
        device = state[0].device if state else torch.device("cpu")
        self._shell = Shell(self._recipe.template, plan, units, holders, device=device, wrap=wrap)

    def __call__(self, inputs: Tensors, on_block: Callable[[int], object] | None = None) -> Tensors:
        """Return the next stage's inputs, or the loss and the metrics; see `Run`."""
        mode_changes = sum(block._replay_mode_changes for block in self._blocks)
        if mode_changes != self._mode_changes:  # the model's own `train` may keep some modules in eval mode
            self._mode_changes = mode_changes
            self._shell.model.train(self._blocks[0].training)
        recipe = self._recipe
        return Run(self._shell, recipe.plan, self._first, self._stop, on_block)(recipe.batches, recipe.loss, inputs)


def fused(blocks: Sequence[nn.Module], wrap: Callable[[nn.Module], Callable[..., Any]] | None = None) -> Segment | None:
    """Return the segment of a stage's blocks, which replays earlier stages only once; None for ordinary blocks."""
    replayed = [block for block in blocks if isinstance(block, ReplayBlock)]
    return Segment(replayed, wrap) if replayed else None
