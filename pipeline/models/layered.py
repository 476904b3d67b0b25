"""A model as a list of blocks, which a pipeline can partition between any two blocks.

    stem | body body body ... | head          blocks; each maps a tuple of tensors to the next tuple
    '----- stage 0 -----' '-- stage 1 --'     a stage is a run of consecutive blocks

A block's full state-dict names are its prefix + its local names. Together they are the names of the unsplit model, so
weights move to and from torchvision and transformers with `strict=True`, whatever the partition.
"""

import hashlib
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, override

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.core.startup import count_progress
from pipeline.errors import UserError
from pipeline.models.boundary import caller, from_inputs
from pipeline.models.module_copies import private_copy, tensors_of, without_data
from pipeline.models.probe import scratch

Tensors = tuple[Tensor, ...]


@dataclass(frozen=True)
class Block:
    """One indivisible piece of a model: `build()` gives a module that maps tensors to a Tensor or a tuple.

    sequential: the block is a child of an `nn.Sequential`, and is called as such (`boundary.caller`).
    """

    name: str
    prefix: str
    build: Callable[[], nn.Module]
    sequential: bool = False


class _Outline(NamedTuple):
    skeletons: tuple[nn.Module, ...]
    prebuilt: bool  # whether `build` may return modules that exist already


@dataclass(frozen=True)
class LayeredModel:
    """A named list of blocks: `stem` blocks at the front, `head` blocks at the back, and the body between them.

    Attributes:
        sample: batch size -> inputs of the first block, on the CPU, the same at every call.
        reference_cut: body blocks per stage in SDPipe's partition of this model into four stages, or None.
        ties: full name of a tied parameter's copy -> full name of its owner. The copy's block is built with its own
            parameter of the same shape. A worker that holds both replaces the copy (`tie`); else they are kept equal.
            Blocks that hold the same Parameter object need no entry.
        config: the entries of a transformers config.json for the same model.
        instance: for a model whose blocks are created together: seed -> a context in which all blocks come from one new
            instance of the model.
    """

    name: str
    blocks: tuple[Block, ...]
    stem: int
    head: int
    sample: Callable[[int], Tensors]
    reference_cut: tuple[int, ...] | None = None
    ties: Mapping[str, str] = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)
    instance: Callable[[int], AbstractContextManager[object]] | None = None

    def __post_init__(self) -> None:
        if self.stem < 0 or self.head < 0 or self.num_body <= 0:
            raise ValueError(
                f"{self.name} needs at least one block between its stem and its head, but has {len(self.blocks)} "
                f"blocks in total, with stem={self.stem} and head={self.head}"
            )
        if self.reference_cut is not None and sum(self.reference_cut) != self.num_body:
            raise ValueError(
                f"{self.name}: the partition {self.reference_cut} does not add up to {self.num_body} blocks"
            )

    def example_inputs(self) -> Tensors:
        """Return the inputs whose dtypes and shapes, after the first dimension, identify the data in a profile."""
        return self.sample(1)

    @property
    def num_body(self) -> int:
        """The number of blocks that are neither stem nor head."""
        return len(self.blocks) - self.stem - self.head

    @property
    def skeletons(self) -> tuple[nn.Module, ...]:
        """Every block with meta tensors, to inspect names and shapes; do not run or modify them."""
        return self._outline.skeletons

    @property
    def is_prebuilt(self) -> bool:
        """Whether `build` may return modules that exist already, rather than initialise new ones from the seed."""
        return self._outline.prebuilt

    def scratch(self, device: torch.device) -> AbstractContextManager[Iterator[nn.Module]]:
        """Provide the blocks one by one on `device`, for measurements that must not affect training.

        A block may be used until the next one is taken.
        """
        return closing(_scratch_blocks(self, device, prebuilt=self.is_prebuilt))

    def explaining_failure(self) -> AbstractContextManager[None]:
        """Context of a measurement that a partition needs; it may replace an error by one that names the cause."""
        return nullcontext()

    def repeated_block(self, index: int) -> int | None:
        """Return an earlier block that is known to cost the same as block `index`, or None."""
        return None

    def why_uneven(self, stages: int) -> str:
        """Name the layers that must stay together if they exceed a stage's share of the weights; otherwise ""."""
        return ""

    def why_not_more_blocks(self) -> str:
        """Return a remark in brackets on layers that cannot be separated, or ""."""
        return ""

    @cached_property
    def _outline(self) -> _Outline:
        twins: Any = WeakIdKeyDictionary()
        skeletons = []
        prebuilt = self.instance is not None
        with torch.random.fork_rng(devices=()):
            for block in self.blocks:
                module = _build_cheaply(block)
                module.train()  # `train` may freeze parameters
                prebuilt |= not all(tensor.is_meta for tensor in tensors_of(module))
                skeletons.append(without_data(module, twins))
                del module  # free it before the next block is built
        return _Outline(tuple(skeletons), prebuilt)


def _build_cheaply(block: Block) -> nn.Module:
    """Build a block on the meta device if that works, else on the CPU."""
    try:
        with torch.device("meta"), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # warnings about loading weights into meta tensors
            return block.build()
    except Exception:  # `build` probably reads tensor values; a real error is raised again below
        pass
    with torch.device("cpu"):
        return block.build()


class Chain(nn.Module):
    """Consecutive blocks as one module, which returns the result of the last one."""

    def __init__(self, modules: Iterable[nn.Module], *, sequential: bool = False) -> None:
        super().__init__()
        self.links = nn.ModuleList(modules)
        self._sequential = sequential

    @override
    def forward(self, *tensors: Tensor) -> Tensor | Tensors:
        result: Tensor | Tensors = from_inputs(tensors)
        for link in self.links:
            result = caller(link, sequential=self._sequential)(result)
        return result


def as_tuple(tensors: Tensor | Tensors) -> Tensors:
    """Return a block's result as a tuple."""
    return (tensors,) if isinstance(tensors, Tensor) else tuple(tensors)


def block_seed(seed: int, index: int) -> int:
    """Return the seed of block `index`, in [0, 2**63); it is a hash, so neighbouring blocks are uncorrelated."""
    digest = hashlib.blake2b(f"{seed}:{index}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


def build_blocks(model: LayeredModel, start: int, stop: int, seed: int) -> list[nn.Module]:
    """Build blocks start..stop-1 on the CPU, each from its own seed, so that no weight depends on the partition.

    The state of the default generator is preserved.
    """
    if not 0 <= start < stop <= len(model.blocks):
        raise ValueError(f"cannot build blocks {start}..{stop - 1}: {model.name} has blocks 0..{len(model.blocks) - 1}")
    return list(build_selected(model, range(start, stop), seed).values())


def build_selected(model: LayeredModel, indices: Iterable[int], seed: int) -> dict[int, nn.Module]:
    """Build the blocks with these indices as `build_blocks` does, all from one instance of the model."""
    with nullcontext() if model.instance is None else model.instance(seed):
        return {index: _build_seeded(model, index, seed) for index in indices}


def _build_seeded(model: LayeredModel, index: int, seed: int) -> nn.Module:
    before = torch.get_rng_state()
    torch.default_generator.manual_seed(block_seed(seed, index))  # torch.manual_seed would reseed the GPUs as well
    try:
        return model.blocks[index].build()
    finally:
        torch.set_rng_state(before)


def _scratch_blocks(model: LayeredModel, device: torch.device, *, prebuilt: bool) -> Generator[nn.Module]:
    for index in range(len(model.blocks)):
        module = _build_seeded(model, index, 0)
        if prebuilt:  # a copy if possible, since other threads may use the block; its code may reach the original
            module = next(candidate for candidate in (private_copy(module), module) if candidate is not None)
            with scratch(module, device):
                yield module
        else:
            yield module if device.type == "cpu" else module.to(device)
        del module  # free it before the next block is built
        count_progress(index + 1, len(model.blocks))


def build_whole(model: LayeredModel, seed: int) -> Chain:
    """Build the unsplit model with its parameters tied; every pipeline must give the same results as this model."""
    modules = build_blocks(model, 0, len(model.blocks), seed)
    tie(model, modules)
    return Chain(modules, sequential=model.blocks[0].sequential)


def full_state(model: LayeredModel, modules: Sequence[nn.Module], *, start: int = 0) -> dict[str, Tensor]:
    """Return the state dict of blocks start, start+1, ... under the unsplit model's names."""
    state: dict[str, Tensor] = {}
    for block, module in zip(model.blocks[start:], modules, strict=False):
        state.update({block.prefix + local: tensor for local, tensor in module.state_dict().items()})
    return state


def locate(
    model: LayeredModel, modules: Sequence[nn.Module], name: str, *, start: int = 0
) -> tuple[nn.Module, str] | None:
    """Return the submodule and attribute of the parameter with this full name; None if it is not in `modules`."""
    for block, module in zip(model.blocks[start:], modules, strict=False):
        if name.startswith(block.prefix):
            path, _, attribute = name[len(block.prefix) :].rpartition(".")
            holder = dict(module.named_modules(remove_duplicate=False)).get(path)
            if holder is not None and attribute in holder._parameters:
                return holder, attribute
    return None


def owner_of(model: LayeredModel, name: str) -> str:
    """Follow the ties from `name` and return the name of the owning parameter.

    Raises:
        UserError: the ties form a cycle.
    """
    for _ in range(len(model.ties) + 1):
        if name not in model.ties:
            return name
        name = model.ties[name]
    raise UserError(f"the `ties` of {model.name} form a cycle at {name}; map all aliases to the same parameter")


def tie(model: LayeredModel, modules: Sequence[nn.Module], *, start: int = 0) -> tuple[str, ...]:
    """Replace each tied parameter's copy by its owner if both are in `modules`; return the replaced names."""
    done = []
    for borrower in model.ties:
        here = locate(model, modules, borrower, start=start)
        there = locate(model, modules, owner_of(model, borrower), start=start)
        if here is not None and there is not None:
            setattr(here[0], here[1], getattr(there[0], there[1]))
            done.append(borrower)
    return tuple(done)
