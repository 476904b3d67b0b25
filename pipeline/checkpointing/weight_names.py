"""Pair the tensor names of a weights file with a model's names.

The same tensor goes by other names in a wrapped model (DistributedDataParallel, torch.compile, FSDP) and in other
libraries. Both sides are reduced to canonical names, which are torchvision's for ResNets and transformers' for BERT.
"""

import re
from collections import defaultdict
from collections.abc import Collection

# Attributes under which PyTorch's wrappers hold the module that they wrap.
WRAPPER_ATTRIBUTES = frozenset({"module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"})
_OLD_LAYER_NORM = {"LayerNorm.gamma": "LayerNorm.weight", "LayerNorm.beta": "LayerNorm.bias"}
_NVIDIA_DENSE = re.compile(r"\b(intermediate|pooler|transform)\.dense_act\.")
_OLD_ATTENTION = re.compile(r"(.*\battentions\.\d+)\.(query|key|value|proj_attn)\.(weight|bias)")
_ATTENTION_LAYERS = {"query": "to_q", "key": "to_k", "value": "to_v", "proj_attn": "to_out.0"}
_RESNET_STEM = re.compile(r"(?:resnet\.)?embedder\.embedder\.(convolution|normalization)\.(\w+)")
_RESNET_BLOCK = re.compile(
    r"(?:resnet\.)?encoder\.stages\.(\d+)\.layers\.(\d+)\.(?:layer\.(\d+)|shortcut)\.(convolution|normalization)\.(\w+)"
)
_RESNET_LAYERS = {"convolution": ("conv", 0), "normalization": ("bn", 1)}  # torchvision's name, index in `downsample`


def pair_names(wanted: Collection[str], given: Collection[str]) -> dict[str, str]:
    """Map each of the model's names that has a counterpart in a file to the file's name.

    >>> pair_names(["0.weight", "1.weight"], ["module.0._orig_mod.weight"])
    {'0.weight': 'module.0._orig_mod.weight'}
    """
    model_names = _by_canonical_name(wanted, prefix="")
    for prefix in ("", _common_prefix(given)):
        stored_names = _by_canonical_name(given, prefix=prefix)
        pairs: dict[str, str] = {}
        for canonical, names in model_names.items():
            candidates = stored_names.get(canonical, [])
            if len(candidates) == len(names):
                pairs.update(zip(names, candidates, strict=True))
            else:
                pairs.update({name: name for name in names if name in candidates})
        if pairs:
            return {name: pairs[name] for name in wanted if name in pairs}
    return {}


def _common_prefix(names: Collection[str]) -> str:
    """Return the attribute under which a training script held the whole model, such as Lightning's "model.", or ""."""
    first_parts = {_unwrapped(name).partition(".")[0] for name in names}
    if len(first_parts) != 1:
        return ""
    return f"{first_parts.pop()}."


def _by_canonical_name(names: Collection[str], *, prefix: str) -> dict[str, list[str]]:
    """Group names by their canonical name.

    A model may itself have a submodule called `module`, so several names can share a canonical name. They are sorted
    in an order that wrapping the model does not change.
    """
    plain = {name: _unwrapped(name).removeprefix(prefix) for name in names}
    is_resnet = any(_RESNET_STEM.fullmatch(name) for name in plain.values())
    groups = defaultdict(list)
    for name in sorted(names, key=_wrapper_depths):
        if is_resnet:
            canonical = _from_transformers_resnet(plain[name])
        else:
            canonical = _from_early_diffusers(_from_other_berts(plain[name]))
        groups[canonical].append(name)
    return groups


def _unwrapped(name: str) -> str:
    *path, leaf = name.split(".")
    modules = [part for part in path if part not in WRAPPER_ATTRIBUTES]
    return ".".join([*modules, leaf])


def _wrapper_depths(name: str) -> list[int]:
    """Count the wrappers in front of each remaining part of a name."""
    depths = [0]
    for part in name.split(".")[:-1]:
        if part in WRAPPER_ATTRIBUTES:
            depths[-1] += 1
        else:
            depths.append(0)
    return depths


def _from_other_berts(name: str) -> str:
    """Translate the tensor names of Google's first BERTs and of NVIDIA's BERT."""
    for old, new in _OLD_LAYER_NORM.items():
        if name.endswith(old):
            return name.removesuffix(old) + new
    return _NVIDIA_DENSE.sub(r"\1.dense.", name)


def _from_early_diffusers(name: str) -> str:
    """Translate the names of attention layers in diffusers' first U-Nets and autoencoders."""
    attention = _OLD_ATTENTION.fullmatch(name)
    if attention is None:
        return name
    block, layer, leaf = attention.groups()
    return f"{block}.{_ATTENTION_LAYERS[layer]}.{leaf}"


def _from_transformers_resnet(name: str) -> str:
    """Translate a name of transformers' ResNet (microsoft/resnet-50).

    >>> _from_transformers_resnet("resnet.encoder.stages.0.layers.2.layer.1.normalization.bias")
    'layer1.2.bn2.bias'
    """
    stem = _RESNET_STEM.fullmatch(name)
    if stem:
        kind, leaf = stem.groups()
        short_name, _ = _RESNET_LAYERS[kind]
        return f"{short_name}1.{leaf}"
    block = _RESNET_BLOCK.fullmatch(name)
    if block:
        stage, index, position, kind, leaf = block.groups()
        short_name, shortcut_index = _RESNET_LAYERS[kind]
        if position is None:
            layer = f"downsample.{shortcut_index}"
        else:
            layer = f"{short_name}{int(position) + 1}"
        return f"layer{int(stage) + 1}.{index}.{layer}.{leaf}"
    return re.sub(r"^classifier\.1\.", "fc.", name)
