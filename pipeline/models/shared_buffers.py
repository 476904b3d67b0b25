"""Refuse to divide a buffer among stages if training changes it."""

from collections.abc import Sequence
from contextlib import suppress

import torch

from pipeline.errors import UserError
from pipeline.models.boundary import caller, from_inputs
from pipeline.models.layered import LayeredModel
from pipeline.models.module_copies import private_copy
from pipeline.models.replay.cut import CutModel
from pipeline.torch_internals import NormBase


def check_shared_buffers(model: LayeredModel, workers: Sequence[int]) -> None:
    """Reject a partition that puts a buffer on several workers if training changes it, since the copies would diverge.

    Args:
        workers: the worker of each block.
    """
    first: dict[int, int] = {}
    separated: dict[int, tuple[str, str]] = {}  # id of a buffer -> its name, and the blocks that share it
    for index, module in enumerate(model.skeletons):
        for path, part in module.named_modules():
            for name, buffer in part.named_buffers(prefix=path, recurse=False):
                other = first.setdefault(id(buffer), index)
                if workers[other] == workers[index]:
                    continue
                blocks = f"blocks {model.blocks[other].name} and {model.blocks[index].name}"
                if isinstance(part, NormBase):
                    raise UserError(
                        f"{blocks} share a {type(part).__name__}, whose running statistics cannot be on two stages; "
                        "use a --partition that keeps both blocks on one stage, or give each its own normalisation "
                        "layer"
                    )
                separated.setdefault(id(buffer), (model.blocks[index].prefix + name, blocks))
    if not separated or isinstance(model, CutModel):  # the trace of a cut model has found the buffers that change
        return
    for key in separated.keys() & _changed_buffers(model):
        name, blocks = separated[key]
        raise UserError(
            f"{blocks} share the buffer {name}, which the forward pass changes, so it cannot be on two stages; use a "
            "--partition that keeps both blocks on one stage, or give each its own buffer"
        )


def _changed_buffers(model: LayeredModel) -> set[int]:
    """Return the ids of the skeletons' buffers that a forward writes or replaces, as far as it runs without data."""
    changed = set()
    value = from_inputs(tuple(tensor.to("meta") for tensor in model.sample(2)))
    with suppress(ValueError, NotImplementedError, RuntimeError, TypeError), torch.no_grad(), torch.random.fork_rng(()):
        for block, skeleton in zip(model.blocks, model.skeletons, strict=True):
            module = private_copy(skeleton)
            if module is None:
                break
            before = {name: (buffer, buffer._version) for name, buffer in module.named_buffers()}
            value = caller(module, sequential=block.sequential)(value)
            after = dict(module.named_buffers())
            for name, (buffer, version) in before.items():
                if after.get(name) is not buffer or buffer._version != version:
                    changed.add(id(skeleton.get_buffer(name)))
    return changed
