"""bitsandbytes' quantised linear layers, and the tensors that any `Parameter` subclass carries with it.

              the weight               its scales, by their keys in the layer's state dict
    4 bits    uint8 (values / 2, 1)    weight.absmax, weight.quant_map, weight.quant_state.bitsandbytes__nf4 ...
    int8      int8 (out, in)           SCB, weight_format

The scales are neither parameters nor buffers, so whatever copies, moves, frees or loads a weight must handle them too.
bitsandbytes is imported only to quantise.
"""

import copy
import math
import sys
from collections.abc import Container, Iterator, Mapping
from functools import cache
from types import ModuleType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.dtypes import dtype_name
from pipeline.models.tensor_access import set_value
from pipeline.models.tensor_subclasses import is_wrapper

logger = get_logger(__name__, rank_zero_only=True)

Entries = dict[str, Tensor]  # a parameter's value under `VALUE`, and its scales under their keys
VALUE = ""
SCALE_KEYS = (
    *(f"weight.{key}" for key in ("absmax", "quant_map", "nested_absmax", "nested_quant_map")),
    *(f"weight.quant_state.bitsandbytes__{kind}" for kind in ("nf4", "fp4")),
    *("SCB", "weight_format"),
)
SLICE = 1 << 21  # values that are quantised to 4 bits at a time, which takes 14 bytes per value on a CPU
NESTED_BLOCK = 256  # scales per block under double quantisation


def layer_classes() -> tuple[Any, ...]:
    """Return bitsandbytes' 4-bit and 8-bit linear layers, or nothing if no model can have them."""
    layers = sys.modules.get("bitsandbytes.nn")
    return () if layers is None else (layers.Linear4bit, layers.Linear8bitLt)


def is_quantised(module: Any) -> bool:
    """Whether a module is one of bitsandbytes' linear layers, with a quantised weight."""
    return isinstance(module, layer_classes()) and not (_is_int8(module) and module.state.has_fp16_weights)


def is_packed(module: nn.Module, key: str) -> bool:
    """Whether a module's parameter `key` is a quantised weight."""
    return (key == "weight" and is_quantised(module)) or is_wrapper(module._parameters.get(key))


def quantised_layers(model: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield the quantised layers of a model, each with every prefix that its tensors' names have."""
    if not layer_classes():
        return
    for path, module in model.named_modules(remove_duplicate=False):
        if is_quantised(module):
            yield f"{path}.".lstrip("."), module


def _is_int8(layer: Any) -> bool:
    return isinstance(layer, layer_classes()[1])


# --- attached tensors


class Attached(NamedTuple):
    """A tensor that belongs to a parameter, as `holder[key]`."""

    parameter: nn.Parameter
    holder: dict[str, Any]
    key: str

    @property
    def tensor(self) -> Tensor:
        return self.holder[self.key]  # type: ignore[no-any-return]

    @property
    def is_alias(self) -> bool:
        """Whether the tensor is the parameter's own memory, to which an int8 layer keeps a second reference."""
        return self.key == "CB"


def attached_tensors(model: nn.Module) -> list[Attached]:
    """Return the tensors in the attributes of the model's `Parameter` subclasses, and in its int8 layers' state."""
    attachments = [attached for parameter in model.parameters() for attached in attached_to(parameter)]
    for _, layer in quantised_layers(model):
        if _is_int8(layer):
            attachments += (Attached(layer.weight, vars(layer.state), key) for key in ("CB", "SCB"))
    return [attached for attached in attachments if attached.holder.get(attached.key) is not None]


def attached_to(parameter: nn.Parameter) -> Iterator[Attached]:
    """Yield the plain tensors in the attributes of a `Parameter` subclass, or in the objects that these hold."""
    holders = [(vars(parameter), 0)] if nn.Parameter in type(parameter).__mro__[1:] else []
    for holder, depth in holders:
        for key, value in holder.items():
            if type(value) is Tensor and value.is_leaf:
                yield Attached(parameter, holder, key)
            elif depth < 2 and hasattr(value, "__dict__") and not (callable(value) or isinstance(value, Tensor)):
                holders.append((vars(value), depth + 1))


def move_attached(model: nn.Module) -> None:
    """Move the attached tensors to the devices of their parameters."""
    for attached in attached_tensors(model):
        if not (attached.parameter.is_meta or attached.tensor.is_meta):
            attached.holder[attached.key] = (
                attached.parameter.data if attached.is_alias else attached.tensor.to(attached.parameter.device)
            )


def free_scales(model: nn.Module) -> None:
    """Free the scales of the quantised weights that are on the meta device; `state_dict` reads the scalars."""
    for _, layer in quantised_layers(model):
        if layer.weight.is_meta:
            for attached in attached_tensors(layer):
                if attached.tensor.dim():
                    attached.holder[attached.key] = attached.tensor.to("meta")


def scale_bytes(model: nn.Module) -> int:
    """Return the bytes that the scales of the model's quantised layers take, or will take once they are read."""
    total = 0
    for layer in {id(layer): layer for _, layer in quantised_layers(model)}.values():
        if _is_int8(layer):
            total += 4 * layer.out_features
        elif (state := getattr(layer.weight, "quant_state", None) or layer.quant_state) is not None:
            total += state.absmax.nbytes + (state.state2.absmax.nbytes if state.nested else 0)
    return total


# --- scales in state dicts


def entry_name(name: str, key: str) -> str:
    """Return the full name of one of the `Entries` of the parameter `name`.

    >>> entry_name("q.weight", VALUE), entry_name("q.weight", "SCB")
    ('q.weight', 'q.SCB')
    """
    return name[: name.rfind(".") + 1] + key if key else name


def scale_names(name: str, state: Container[str]) -> dict[str, str]:
    """Return key -> full name of the scales that a state dict has for the parameter `name`."""
    keys = SCALE_KEYS if name.rpartition(".")[2] == "weight" else ()
    return {key: entry_name(name, key) for key in keys if entry_name(name, key) in state}


def scales_of(layer: nn.Module | None) -> dict[str, Tensor]:
    """Return the scales of a quantised layer by their keys, and nothing for None."""
    return {} if layer is None else {key: scale for key, scale in layer.state_dict().items() if key in SCALE_KEYS}


def put_scales(model: nn.Module, state: Mapping[str, Tensor], prefix: str = "") -> None:
    """Give the model's quantised layers the scales that a state dict has for them, whose names start with `prefix`."""
    for path, layer in quantised_layers(model):
        if names := scale_names(f"{prefix}{path}weight", state):
            set_scales(layer, {key: state[name] for key, name in names.items()})


def set_scales(layer: Any, scales: Mapping[str, Tensor]) -> None:
    """Give a layer these scales, in new objects: a shallow copy of the layer shares the existing objects."""
    weight = layer.weight
    if _is_int8(layer):
        layer.state = copy.copy(layer.state)
        weight.CB = None
        weight.SCB = None
        layer.state.CB = weight.data
        layer.state.SCB = scales["SCB"].to(weight.device, copy=True)
    else:
        from bitsandbytes.functional import QuantState

        copies = {key: scale.to("cpu", copy=True) for key, scale in scales.items()}
        layer.quant_state = weight.quant_state = QuantState.from_dict(copies, weight.device)


# --- quantising


class Quantisation(NamedTuple):
    """How a weight is quantised.

    Attributes:
        kind: "nf4", "fp4" or "int8".
        transposed: whether the weight is stored as (in, out), like the weight of GPT-2's Conv1D.
        nested: whether the scales are quantised too.
    """

    kind: str
    transposed: bool
    blocksize: int = 0
    nested: bool = False
    storage: str = "int8"

    def apply(self, value: Tensor) -> Entries:
        """Quantise a weight as transformers' `from_pretrained` does."""
        try:
            from bitsandbytes import functional
        except ImportError:
            raise UserError(f"these weights are quantised to {self.kind}; pip install bitsandbytes") from None
        value = (value.T if self.transposed else value).contiguous()
        if self.kind == "int8":
            rows, scales, _ = functional.int8_vectorwise_quant(value.half())
            return {VALUE: rows, "SCB": scales, "weight_format": torch.tensor(0, dtype=torch.uint8)}
        options = {"blocksize": self.blocksize, "quant_type": self.kind, "quant_storage": getattr(torch, self.storage)}
        parts = [functional.quantize_4bit(piece, **options) for piece in torch.split(value.view(-1), SLICE)]
        state = parts[0][1]
        state.shape = value.shape
        state.absmax = torch.cat([part_state.absmax for _, part_state in parts])
        if self.nested:
            state.nested = True
            state.offset = state.absmax.mean()
            state.absmax, state.state2 = functional.quantize_blockwise(
                state.absmax - state.offset, blocksize=NESTED_BLOCK
            )
        scales = {f"weight.{key}": scale for key, scale in state.as_dict(packed=True).items()}
        return {VALUE: torch.cat([packed for packed, _ in parts]), **scales}


def dequantised_entries(entries: Entries) -> Tensor:
    """Return the (out, in) matrix that a quantised weight and its scales stand for, on the CPU."""
    try:
        from bitsandbytes import functional
    except ImportError:
        raise UserError("these weights are quantised; pip install bitsandbytes") from None
    scales = {key: tensor.detach().cpu() for key, tensor in entries.items()}
    packed = scales.pop(VALUE)
    matrix: Tensor
    if "SCB" in scales:
        matrix = functional.int8_vectorwise_dequant(packed, scales["SCB"])
    else:
        matrix = functional.dequantize_4bit(packed, functional.QuantState.from_dict(scales, packed.device))
    return matrix


def quantisation_of(layer: Any) -> tuple[Quantisation, torch.Size, torch.dtype]:
    """Return how a layer's weight is quantised, and its shape and dtype before quantisation."""
    transposed = getattr(layer, "source_cls", nn.Linear).__name__ == "Conv1D"
    shape = torch.Size((layer.out_features, layer.in_features)[:: -1 if transposed else 1])
    if _is_int8(layer):
        return Quantisation("int8", transposed), shape, getattr(layer, "source_dtype", torch.float16)
    state = layer.weight.quant_state
    storage = dtype_name(layer.weight.dtype)
    return Quantisation(state.quant_type, transposed, state.blocksize, state.nested, storage), shape, state.dtype


def quantise_on_meta(layer: Any, dtype: torch.dtype) -> None:
    """Give a layer on the meta device the shapes that it has once a weight of `dtype` is read and quantised."""
    from bitsandbytes.functional import QuantState

    def empty(*shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
        return torch.empty(shape, dtype=dtype, device="meta")

    weight = layer.weight
    if _is_int8(layer):
        set_value(weight, empty(*weight.shape, dtype=torch.int8))
        layer.source_dtype = dtype
        layer.state.CB = weight.data
        layer.state.SCB = empty(layer.out_features)
        return
    blocks = math.ceil(weight.numel() / weight.blocksize)
    scales: dict[str, Any] = {"absmax": empty(blocks)}
    if weight.compress_statistics:
        outer = QuantState(empty(math.ceil(blocks / NESTED_BLOCK)), None, empty(256), NESTED_BLOCK, dtype=torch.float32)
        scales = {
            "absmax": empty(blocks, dtype=torch.uint8),
            "state2": outer,
            "offset": torch.tensor(0.05, device="cpu"),
        }
    layer.quant_state = weight.quant_state = QuantState(
        shape=weight.shape, code=empty(16), blocksize=weight.blocksize, quant_type=weight.quant_type, dtype=dtype,
        **scales,
    )  # fmt: skip
    weight.bnb_quantized = True
    packed_size = math.ceil(weight.numel() / (2 * weight.quant_storage.itemsize))  # two values per byte
    set_value(weight, empty(packed_size, 1, dtype=weight.quant_storage))


def warn_if_mostly_unquantised(model: nn.Module) -> None:
    """Warn, once, if bitsandbytes has left most frozen bytes unquantised, apart from embeddings and heads."""
    packed = {id(layer.weight): layer.weight.nbytes for _, layer in quantised_layers(model)}
    if not packed:
        return
    vocabularies = {module.num_embeddings for module in model.modules() if isinstance(module, nn.Embedding)}
    unquantised = {}
    for name, weight in model.named_parameters():
        is_table = weight.dim() == 2 and len(weight) in vocabularies
        if not weight.requires_grad and id(weight) not in packed and not is_table:
            unquantised[name] = weight.nbytes
    share = sum(unquantised.values()) / (sum(unquantised.values()) + sum(packed.values()))
    if share > 0.5:
        _warn_of_unquantised(max(unquantised, key=unquantised.__getitem__), round(100 * share))


@cache
def _warn_of_unquantised(largest: str, percent: int) -> None:
    logger.warning(
        f"warning: {percent} % of the layers' frozen weights (by size) are not quantised, such as {largest}: "
        "bitsandbytes replaces only linear layers, and not fused experts; allow for the extra memory, which --dry-run "
        "estimates"
    )


def prepare_for_training(model: nn.Module) -> None:
    """Bring the quantised layers into the form that they keep, whatever forwards follow.

    On a CPU with AVX512-BF16, a 4-bit layer in evaluation mode repacks its weight for a kernel that has no backward.
    From then on no gradient passes through it, without an error.
    """
    dora = sys.modules.get("peft.tuners.lora.dora")
    if dora is not None and any(quantised_layers(model)):
        _keep_weights_under_dora(dora)
    repacked = False
    for _, layer in quantised_layers(model):
        if _is_int8(layer):
            if layer.weight.CB is not None:
                layer.init_8bit_state()
            continue
        patches.NO_REPACKING.note()
        layer.support_avx512bf16_for_cpu = False
        if layer.bias is not None and not layer.bias.is_meta and layer.compute_dtype is not None:
            layer.bias.data = layer.bias.data.to(layer.compute_dtype)  # as its first forward would
        if getattr(state := layer.weight.quant_state, "packing_format_for_cpu", False):
            repacked = True
            layer.state_dict()  # unpacks the weight, and its scales only if they are nested
            state.absmax = state.absmax.T.reshape(-1).float() if state.absmax.dim() > 1 else state.absmax
    if repacked:
        logger.warning(
            "warning: a forward pass in evaluation mode made bitsandbytes round the scales of the 4-bit weights to "
            "bfloat16; to train on the exact scales, reload the model"
        )


@cache
def _keep_weights_under_dora(dora: ModuleType) -> None:
    dequantise = patches.DORA_WEIGHT.original(dora, "dequantize_module_weight")

    def dequantise_and_keep(layer: Any) -> Any:
        if not is_quantised(layer):
            return dequantise(layer)
        weight = layer.weight
        values = dequantise(layer)
        layer.weight = weight
        return values

    patches.DORA_WEIGHT.set(dora, dequantize_module_weight=dequantise_and_keep)
