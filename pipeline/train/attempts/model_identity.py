"""The part of a job's identity that describes its model: the parameters, and a digest of the layers' settings.

The settings are what torch prints. For a norm layer, torch 2.14 prints whether it has a bias, and 2.9 does not. A job
may have begun under either release, so a worker accepts the digests of both spellings.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from pipeline.torch_internals import NormBase

Blocks = Sequence[tuple[str, nn.Module]]  # (prefix of the block's parameter names, block)


def describe_model(blocks: Blocks, further_lines: Sequence[str] = ()) -> dict[str, Any]:
    """Return the "model" and "respelt" entries of a job's identity.

    "model" has a line for each parameter, one with the layers' digest, and `further_lines`. "respelt" maps the digest's
    line to what it would be under a version of torch that prints norm layers the other way.
    """
    lines = []
    for prefix, block in blocks:
        for name, parameter in block.named_parameters():
            frozen = "" if parameter.requires_grad else " (frozen)"
            lines.append(f"{prefix}{name} {list(parameter.shape)} {parameter.dtype}{frozen}")
    layers = _layers_line(blocks, lambda module: module.extra_repr())
    return {"model": [*lines, layers, *further_lines], "respelt": {layers: _layers_line(blocks, _other_spelling)}}


def _layers_line(blocks: Blocks, settings_of: Callable[[nn.Module], str]) -> str:
    digest = hashlib.sha256()
    for _, block in blocks:
        for name, module in block.named_modules():
            description = f"{name} {type(module).__name__} {settings_of(module)}"
            # Memory addresses and paths differ between hosts.
            description = re.sub(r"0x\w+|\S*/\S*", "", description)
            digest.update(description.encode())
    return f"layers with the digest {digest.hexdigest()[:12]}"


def _other_spelling(module: nn.Module) -> str:
    settings = module.extra_repr()
    if not isinstance(module, nn.LayerNorm | nn.GroupNorm | NormBase):
        return settings
    bias = f", bias={getattr(module, 'bias', None) is not None}"
    if bias in settings:
        return settings.replace(bias, "")
    return re.sub(r"affine=\w+", rf"\g<0>{bias}", settings)
