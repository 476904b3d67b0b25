"""Read and load the blocks of a `LayeredModel` under the names of the unsplit model."""

from collections.abc import Iterator, Mapping, Sequence

from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel


def named_parameters(
    model: LayeredModel, modules: Sequence[nn.Module], *, start: int = 0
) -> Iterator[tuple[str, nn.Parameter]]:
    """Yield (full name, parameter) for blocks start, start+1, ...; a shared parameter is yielded once."""
    seen: set[nn.Parameter] = set()
    for block, module in zip(model.blocks[start:], modules, strict=False):
        for local, parameter in module.named_parameters():
            if parameter not in seen:
                seen.add(parameter)
                yield block.prefix + local, parameter


def load_full_state(
    model: LayeredModel, modules: Sequence[nn.Module], state: Mapping[str, Tensor], *, start: int = 0
) -> None:
    """Copy the unsplit model's state dict into these blocks; names of other blocks are left alone.

    Raises RuntimeError, as load_state_dict does, where a name is missing or a shape differs.
    """
    for block, module in zip(model.blocks[start:], modules, strict=False):
        module.load_state_dict({local: state[block.prefix + local] for local in _present(block, module, state)})


def _present(block: Block, module: nn.Module, state: Mapping[str, Tensor]) -> list[str]:
    return [local for local in module.state_dict() if block.prefix + local in state]
