"""Move a module's weights into mapped files, in place."""

from collections import defaultdict

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from pipeline.models.mapped.memory import is_mapped, is_plain_on_host
from pipeline.models.mapped.store import host_store
from pipeline.models.quantised import attached_tensors
from pipeline.models.tensor_subclasses import flattened
from pipeline.torch_internals import DisableTorchFunction, count_storage_users


def map_weights(module: nn.Module) -> None:
    """Map the parameters of a module and its submodules, and the scales of quantised weights; see `map_in_place`."""
    aliases = defaultdict[int, list[Tensor]](list)
    for attached in attached_tensors(module):
        if attached.is_alias:
            aliases[id(attached.parameter)].append(attached.tensor)
        else:
            map_in_place(attached.tensor)
    for weight in flattened(dict(module.named_parameters())).values():
        map_in_place(weight, *aliases[id(weight)])


def map_in_place(tensor: Tensor, *aliases: Tensor) -> None:
    """Replace the private memory of a tensor, and of its `aliases`, with a mapped file.

    A tensor that shares its memory with any other stays as it is, as after `parameter.data = x`. The two would no
    longer see each other's writes, and no memory would be freed.
    """
    if is_lazy(tensor):
        return
    with DisableTorchFunction(), torch.inference_mode(tensor.is_inference()):
        if not is_plain_on_host(tensor.data):
            return
        holders = {id(holder): holder for holder in (tensor, *aliases) if holder.data_ptr() == tensor.data_ptr()}
        if count_storage_users(tensor) > len(holders):
            return
        mapped = host_store().map_or_keep(tensor.data)
        for holder in holders.values():
            holder.data = mapped


def map_again(tensor: Tensor) -> None:
    """Give a mapped tensor that has been overwritten a new file, since writing has made its pages private."""
    if not is_lazy(tensor) and is_mapped(tensor.data):
        map_in_place(tensor)
