"""Run code that names a GPU, as `labels.to("cuda:0")` does, on the GPU of this rank."""

from typing import Any, override

import torch
from torch.overrides import TorchFunctionMode

from pipeline.models.tensor_access import function_name


class GpuRedirect(TorchFunctionMode):
    """Substitutes `device` for every GPU in the arguments of a torch function.

    Attributes:
        named: the indices of the GPUs that the code asked for; "cuda" without an index counts as 0.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self.named = set[int]()

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if "device" in kwargs:
            kwargs = {**kwargs, "device": self._replaced(kwargs["device"])}
        elif len(args) > 1 and function_name(function) in ("to", "cuda"):
            args = (args[0], self._replaced(args[1]), *args[2:])
        return function(*args, **kwargs)

    def _replaced(self, device: Any) -> Any:
        if not (type(device) is int or (isinstance(device, str | torch.device) and str(device).startswith("cuda"))):
            return device
        self.named.add(device if type(device) is int else int(str(device).partition(":")[2] or 0))
        return self._device
