"""Quantise each weight once per host: the first rank to reach it writes the result, and all ranks map that file."""

from functools import cache
from types import ModuleType
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from pipeline.core import patches
from pipeline.models.dtypes import dtype_name
from pipeline.models.mapped.safetensors_file import MappedSafetensors
from pipeline.models.mapped.store import SMALLEST_BYTES, content_hash, host_store
from pipeline.models.quantised import VALUE, Entries, Quantisation
from pipeline.unchanged.mapped_loading.moves import quantising_device


def quantise_once(weight: Tensor, quantisation: Quantisation, device: torch.device) -> Entries:
    """Return a host tensor's quantised values and scales, on the host. They are computed on `device`."""
    weight = weight.contiguous()

    @cache
    def quantise() -> Entries:
        entries = quantisation.apply(weight.to(device))
        return {key: tensor.cpu() for key, tensor in entries.items()}

    if weight.nbytes < SMALLEST_BYTES:
        return quantise()
    determinants = (content_hash(weight), weight.dtype, *weight.shape, *quantisation, device.type)
    store = host_store()
    try:
        content = store.share("-".join(map(str, determinants)), lambda: safetensors.torch.save(quantise()))
    except OSError as error:
        store.warn_of(error)
        return quantise()
    return MappedSafetensors(content).get_tensors()


def adapt_bitsandbytes(layers: ModuleType) -> None:
    """Use `quantise_once` for the weights that stay on the host, in loading and in merging an adapter."""
    stock_four_bits = patches.SHARED_QUANTISING.original(layers.Params4bit, "_quantize")
    stock_int8 = patches.SHARED_QUANTISING.original(layers.Int8Params, "_quantize")

    def to_four_bits(weight: Any, device: Any) -> Any:
        if not _stays_on_host(weight, device):
            return stock_four_bits(weight, device)
        quantisation = Quantisation(
            weight.quant_type,
            transposed=False,
            blocksize=weight.blocksize,
            nested=weight.compress_statistics,
            storage=dtype_name(weight.quant_storage),
        )
        entries = quantise_once(weight.data, quantisation, quantising_device())
        weight.data = entries.pop(VALUE)
        weight.quant_state = layers.QuantState.from_dict(entries, device)
        weight.bnb_quantized = True
        if weight.module is not None:
            weight.module.quant_state = weight.quant_state
        return weight

    def to_int8(weight: Any, device: Any) -> Any:
        if weight.has_fp16_weights or not _stays_on_host(weight, device):
            return stock_int8(weight, device)
        entries = quantise_once(weight.data, Quantisation("int8", transposed=False), quantising_device())
        weight.data = entries[VALUE]
        weight.CB = entries[VALUE]
        weight.SCB = entries["SCB"]
        return weight

    patches.SHARED_QUANTISING.set(layers.Params4bit, _quantize=to_four_bits)
    patches.SHARED_QUANTISING.set(layers.Int8Params, _quantize=to_int8)


def _stays_on_host(weight: Tensor, device: Any) -> bool:
    return weight.is_cpu and torch.device(device).type == "cpu"
