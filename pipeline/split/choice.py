"""Which of a program's modules are cut, and what each device then holds.

The model is the first called module that holds a third of the trained weights, inside wrappers such as peft's or
`DataParallel`. If there is no such module, the model is a frozen one whose inputs or outside adapters are trained.

A larger model is cut too at its first call with gradients, if it existed when the optimiser was made; the stages then
take turns. It stays whole under --partition or a repeated start, if it has the program's hooks, if its forward changes
attributes, or if a file of the program uses `autograd.grad` or `create_graph=True`.
"""

import re
import sys
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from pipeline.core.io.formatting import human_bytes
from pipeline.core.program_code import is_users_file
from pipeline.models.python_state import is_ours
from pipeline.split.division import Division, live_objects
from pipeline.split.remote import Remote
from pipeline.torch_internals import DisableTorchFunction
from pipeline.unchanged.mapped_loading import moves
from pipeline.unchanged.mapped_loading.promised import Promised

LEAST_SHARE = 1 / 3  # smallest share of the trained weights that the model must hold


def possible_models(modules: Collection[nn.Module], trained: Collection[Tensor]) -> list[nn.Module]:
    """Return the candidates for the model; the first one that the program calls is split."""
    sizes = {id(weight): weight.numel() for weight in trained if weight.requires_grad and not is_lazy(weight)}
    models = []
    for module in modules:
        share = sum(sizes.get(id(weight), 0) for weight in module.parameters()) / max(1, sum(sizes.values()))
        if share >= LEAST_SHARE and _can_be_model(module):
            models.append(module)
    return models


def _can_be_model(module: nn.Module) -> bool:
    layers = sum(1 for part in module.modules() if part._parameters)
    return (
        layers > 1
        and not isinstance(module, torch.jit.ScriptModule)
        and _has_forward(module)
        and not _is_wrapper(module)
    )


def _has_forward(module: nn.Module) -> bool:
    return type(module).forward is not nn.Module.forward


def _is_wrapper(module: nn.Module) -> bool:
    """Whether a module only wraps another. It may call the inner module twice, and the program may call that too."""
    if isinstance(module, nn.DataParallel) or "_orig_mod" in module._modules:  # `_orig_mod` is from torch.compile
        return True
    if type(module).__name__.endswith("Loss"):
        return True
    children = [child for child in module.children() if next(child.parameters(), None) is not None]
    if len(children) != 1 or any(weight is not None for weight in module._parameters.values()):
        return False
    child = children[0]
    is_container = type(child).__module__.startswith("torch.nn.modules.")  # the forward may loop over its members
    return _has_forward(child) and not is_container


def live_modules() -> list[nn.Module]:
    return [module for module in live_objects(nn.Module) if "_modules" in vars(module)]


def size_of(model: nn.Module) -> int:
    """Return the bytes of a model's weights."""
    return _bytes_of(model.parameters())


def _bytes_of(tensors: Iterable[Tensor]) -> int:
    with DisableTorchFunction():
        return sum(tensor.numel() * tensor.itemsize for tensor in tensors if not is_lazy(tensor))


def outermost_models(modules: Collection[nn.Module], apart_from: Collection[nn.Module]) -> list[nn.Module]:
    """Return the outermost modules that can be called and cut, and that contain no module of `apart_from`."""
    excluded = set(map(id, apart_from))
    children = {id(child) for module in modules for child in module.children()}
    pending = [module for module in modules if id(module) not in children]
    seen = set()
    models = []
    for module in pending:
        if id(module) in seen:
            continue
        seen.add(id(module))
        if _can_be_model(module) and excluded.isdisjoint(map(id, module.modules())):
            models.append(module)
        else:
            pending += module.children()
    return models


def file_that_differentiates() -> str | None:
    """Return a file of the program that may take gradients which cannot pass through stages, as for a penalty."""
    for name, module in list(sys.modules.items()):
        if not issubclass(type(module), ModuleType):  # cffi's libraries only claim to be modules
            continue
        file = object.__getattribute__(module, "__dict__").get("__file__")  # a lazy module would load itself
        if isinstance(file, str) and file.endswith(".py") and is_users_file(file) and not is_ours(name):
            with suppress(OSError):
                if re.search(rb"create_graph *= *True|autograd\.grad\(", Path(file).read_bytes()):
                    return file
    return None


def describe_memory(divisions: Sequence[Division], device: torch.device) -> str:
    """Return the line that gives each device's weights over all models, and names the large models that are uncut."""
    modules = live_modules()
    last = divisions[0].last
    totals = [0] * (last + 1)
    divided = set()
    for division in divisions:
        for tensor in division.state():
            divided.add(id(tensor))
            for stage in division.users(tensor):
                totals[stage] += _bytes_of([tensor])
    least_named = min(moves.LARGE_MODULE_BYTES, sum(totals) // 2)

    def whole_bytes(weights: Iterable[Tensor]) -> int:
        local = {
            id(weight): weight for weight in weights if id(weight) not in divided and not isinstance(weight, Remote)
        }
        return _bytes_of(weight for weight in local.values() if isinstance(weight, Promised) or weight.device == device)

    totals[last] += whole_bytes(weight for module in modules for weight in module.parameters(recurse=False))
    devices = "GPUs" if device.type == "cuda" else "CPUs"
    line = f"--split: across all models, the stages' {devices} hold {', '.join(map(human_bytes, totals))} of weights"
    whole = []
    for model in outermost_models(modules, [division.model for division in divisions]):
        size = whole_bytes(model.parameters())
        if size >= least_named:
            whole.append(f"{type(model).__name__} ({human_bytes(size)})")
    return f"{line}; kept unsplit on the last device: {', '.join(whole)}" if whole else line
