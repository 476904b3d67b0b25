"""Defer a script's moves of a model to a GPU, since a Trainer may yet split that model.

`device_map=`, `model.to("cuda")` and `model.cuda()` leave the weights on the host, and `model.device` reports the GPU.

    the model                                   when it is called with inputs on a GPU
    belongs to no Trainer with several stages   moves there, and stays
    belongs to one, or fits on no GPU           copies each layer there for the duration of the layer's call

Under --split, the weights themselves report the GPU too (`promised.py`).
"""

import os
import weakref
from collections.abc import Collection, Container, Iterable
from dataclasses import dataclass, field
from functools import cache, cached_property, wraps
from types import ModuleType
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.offloading import offload_layers, stop_offloading
from pipeline.models.quantised import attached_tensors, move_attached
from pipeline.models.replay.blocks import ReplayBlock
from pipeline.models.tensor_access import keeping_views, tensors_in
from pipeline.torch_internals import DisableTorchFunction, parse_to
from pipeline.unchanged.mapped_loading import promised

logger = get_logger(__name__)

CPU = torch.device("cpu")
LARGE_MODULE_BYTES = 64 << 20  # a smaller module not from transformers, such as a loss or a head, moves at once
USABLE_MEMORY = 0.9  # the part of a GPU's free memory that a whole model may take


@dataclass
class _State:
    """What this process has deferred.

    Attributes:
        last_gpu: the GPU that the script has most recently asked to load a model onto.
        in_stages: a weak dict whose keys are the modules of the models that Trainers split.
        offloaded: module -> the GPU that it reports, for models that run layer by layer.
        pretrained_classes: transformers' base class of models, once it is imported.
        awaited: under --split, the modules that are split if they are called; otherwise None.
        is_cut: under --split, whether a model has been cut; later moves do not wait.
    """

    is_deferring: bool = False
    last_gpu: torch.device | None = None
    in_stages: Any = field(default_factory=WeakIdKeyDictionary)
    offloaded: Any = field(default_factory=WeakIdKeyDictionary)
    notices: set[str] = field(default_factory=set)
    pretrained_classes: tuple[type, ...] = ()
    awaited: Container[nn.Module] | None = None
    is_cut: bool = False


_state = _State()


def quantising_device() -> torch.device:
    """Return the device on which the script would have quantised its weights."""
    return _state.last_gpu or CPU


# --- what a Trainer calls; without `defer_moves`, these do nothing


def take_model(model: nn.Module, device: torch.device, *, is_split: bool) -> None:
    """Register a Trainer's model. Until its job starts, the script may call it on `device`, as with a stock Trainer."""
    if not _state.is_deferring:
        return
    if is_split:
        _state.in_stages.update(dict.fromkeys(model.modules()))
    _cancel(model)
    if device.type == "cuda" and _host_bytes(model):
        _defer(model, device)


def settle_models(model: nn.Module, others: Iterable[object]) -> None:
    """Leave a Trainer's model to its stages, and move its other models, whose weights a loss may read directly."""
    if not _state.is_deferring:
        return
    _cancel(model)
    stop_offloading(model)
    for other in others:
        if isinstance(other, nn.Module) and (pending := _pending_move(other)) is not None:
            _move(other, pending.device)


# --- what --split calls


def defer_moves_for_split() -> None:
    """Defer torch's moves from now on, also in a program that never imports transformers."""
    _state.is_deferring = True
    _state.awaited = ()
    _state.is_cut = False
    _defer_module_moves()


def await_split(modules: Container[nn.Module]) -> None:
    """Make a call of these modules, or of a module that contains them, trigger no deferred move."""
    _state.awaited = modules


def take_for_split(model: nn.Module) -> torch.device:
    """Cancel a model's deferred move, and return the device on which the program expects the model."""
    pending = _pending_move(model)
    _cancel(model)
    if pending is not None:
        return pending.device
    return next((weight.device for weight in model.parameters() if weight.is_cuda), CPU)


def settle_for_split(modules: Iterable[nn.Module], waiting: Collection[nn.Module]) -> None:
    """Carry out all deferred moves, except for the models that are `waiting` to be cut."""
    _state.is_cut = True
    kept = {id(tensor) for model in waiting for tensor in _tensors_of(model)}
    kept_parts = {id(part) for model in waiting for part in model.modules()}
    for module in modules:
        pending = _pending_move(module)
        if pending is not None and id(module) not in kept_parts and kept.isdisjoint(map(id, _tensors_of(module))):
            _move(module, pending.device)
    promised.fulfil_all_but(kept)


def keep_whole(model: nn.Module, device: torch.device | None = None) -> None:
    """Carry out the move of a model that is not going to be cut; `device` is the result of `take_for_split`."""
    pending = _pending_move(model)
    if pending is not None:
        _move(model, pending.device)
    elif device is not None and device != CPU:
        _move(model, device)


def _tensors_of(model: nn.Module) -> list[Tensor]:
    tensors = [*model.parameters(), *model.buffers()]
    if all(type(weight).__name__ == "Parameter" for weight in model.parameters()):
        return tensors
    with promised.revealed(promised.all_promised()):  # scales are recognised by their exact class
        return [*tensors, *(scale.tensor for scale in attached_tensors(model))]


def _is_awaited(model: nn.Module) -> bool:
    return any(module in (_state.awaited or ()) for module in model.modules())


# --- deferred moves


class _PendingMove:
    """The forward pre-hook of all modules of a model, since a script may call any part first."""

    def __init__(self, model: nn.Module | None, device: torch.device) -> None:
        self._model = None if model is None else weakref.ref(model)
        self.device = device

    @property
    def model(self) -> nn.Module | None:
        return None if self._model is None else self._model()

    @cached_property
    def _is_too_large(self) -> bool:
        return self.model is not None and _is_too_large(self.model, self.device)

    def __call__(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        device = next((tensor.device for tensor in tensors_in((args, kwargs)) if tensor.is_cuda), None)
        model = self.model
        if _state.awaited is not None:
            device = self.device
            if not torch.is_grad_enabled() and self._is_too_large:
                return  # the promised weights are copied to the GPU one at a time
        if device is None or _is_awaited(module):
            return
        if model is None or _is_awaited(model) or not any(part is module for part in model.modules()):
            model = module
        _move(model, device)

    def __deepcopy__(self, memo: dict[int, Any]) -> _PendingMove:
        """Refer to the model's copy if the whole model is copied; a copy of one layer must not copy the model."""
        return _PendingMove(memo.get(id(self.model), self.model), self.device)

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return _PendingMove, (None, self.device)


def _defer(model: nn.Module, device: torch.device) -> None:
    if _state.is_cut:
        _move(model, device)
        return
    _remove_hooks(model)
    is_in_stages = any(module in _state.in_stages for module in model.modules())
    is_too_large = _state.awaited is None and _is_too_large(model, device)
    if is_in_stages or is_too_large:
        offload_layers(model)
        _state.offloaded.update(dict.fromkeys(model.modules(), device))
        return
    stop_offloading(model)
    pending = _PendingMove(model, device)
    for module in model.modules():
        if not isinstance(module, torch.jit.ScriptModule):  # a ScriptModule takes no hooks
            module.register_forward_pre_hook(pending, prepend=True, with_kwargs=True)
    if _state.awaited is not None:
        for tensor in _tensors_of(model):
            promised.promise(tensor, device)


def _is_too_large(model: nn.Module, device: torch.device) -> bool:
    return _host_bytes(model) > USABLE_MEMORY * torch.cuda.mem_get_info(device)[0]


def _cancel(model: nn.Module) -> None:
    _remove_hooks(model)
    if _state.awaited is not None:
        promised.withdraw(_tensors_of(model))


def _remove_hooks(model: nn.Module) -> None:
    for module in model.modules():
        _state.offloaded.pop(module, None)
        for key, hook in list(module._forward_pre_hooks.items()):
            if isinstance(hook, _PendingMove):
                del module._forward_pre_hooks[key]
                del module._forward_pre_hooks_with_kwargs[key]


def _pending_move(model: nn.Module) -> _PendingMove | None:
    """Return the deferred move of a model, or of a model that it wraps."""
    hooks = (hook for module in model.modules() for hook in module._forward_pre_hooks.values())
    return next((hook for hook in hooks if isinstance(hook, _PendingMove)), None)


def _move(model: Any, device: torch.device) -> None:
    _remove_hooks(model)
    # The call may be part of a traced forward, or in inference mode, whose tensors could never be trained.
    with DisableTorchFunction(), torch.inference_mode(False), keeping_views(model.parameters()):
        if _state.awaited is not None:
            promised.fulfil(_tensors_of(model))
        model._apply(lambda tensor: tensor.to(device))
        move_attached(model)


def _host_bytes(model: nn.Module) -> int:
    return sum(weight.nbytes for weight in model.parameters() if not is_lazy(weight) and weight.is_cpu)


def _gpu_for(named: torch.device) -> torch.device:
    """Return the GPU that a script means. A one-GPU script names this rank's GPU by 0, other scripts by the rank."""
    own_names = ("0", os.environ.get("RANK"), os.environ.get("LOCAL_RANK"))
    if named.index is None or str(named.index) in own_names:
        return torch.device("cuda", torch.cuda.current_device())
    return named


def _check_is_visible(device: torch.device) -> None:
    if _state.awaited is not None and device.type == "cuda" and 0 < torch.cuda.device_count() <= (device.index or 0):
        raise UserError(
            f"--split: the script requests {device}, but can see only its own stage's GPU; "
            'use "cuda", and choose the GPUs with CUDA_VISIBLE_DEVICES'
        )


def _say_deferred(model: nn.Module, device: torch.device) -> None:
    notice = f"{type(model).__name__} stays on the CPU until a Trainer splits it or it is called on {device}"
    if notice not in _state.notices and _state.awaited is None:
        _state.notices.add(notice)
        logger.info(notice)


# --- the patches


def defer_moves(modeling: ModuleType) -> None:
    """Defer the moves of transformers and torch from now on."""
    _state.is_deferring = True
    if hasattr(modeling, "convert_and_load_state_dict_in_model"):  # the loader of transformers 4 needs its map
        _defer_device_maps(modeling)
    _state.pretrained_classes = (modeling.PreTrainedModel,)
    _defer_module_moves()
    _report_deferred_device(modeling.PreTrainedModel)


def _defer_device_maps(modeling: ModuleType) -> None:
    resolve = patches.DEFERRED_MOVES.original(modeling, "_get_device_map")
    load = patches.DEFERRED_MOVES.original(modeling.PreTrainedModel, "from_pretrained").__func__
    wanted_gpus: Any = WeakIdKeyDictionary()  # model that is being loaded -> the GPU that the script asked for

    def resolve_to_host(model: nn.Module, device_map: Any, max_memory: Any, quantiser: Any, *more: Any) -> Any:
        """Load onto the host. By now the quantiser has added its default map, and chosen layers by the script's map."""
        gpu = _gpu_of_map(device_map)
        if not _works_on_host(quantiser):
            if gpu is not None:
                logger.warning(
                    f"warning: every rank loads the whole model onto a GPU, since {type(quantiser).__name__} prepares "
                    "its weights for one device; use bitsandbytes if the model does not fit on one GPU"
                )
            return resolve(model, device_map, max_memory, quantiser, *more)
        if gpu is not None:
            wanted_gpus[model] = gpu
            _state.last_gpu = gpu
        elif not isinstance(device_map, str):  # "auto" would offload what exceeds the host's memory
            return resolve(model, device_map, max_memory, quantiser, *more)
        return None  # with {"": "cpu"}, transformers would select CPU kernels permanently

    @wraps(load)
    def from_pretrained(kind: type, /, *more: Any, **named: Any) -> Any:
        result = load(kind, *more, **named)
        model = result[0] if isinstance(result, tuple) else result
        gpu = wanted_gpus.pop(model, None)
        if gpu is not None:
            _say_deferred(model, gpu)
            _defer(model, gpu)
        return result

    patches.DEFERRED_MOVES.set(modeling, _get_device_map=resolve_to_host)
    patches.DEFERRED_MOVES.set(modeling.PreTrainedModel, from_pretrained=classmethod(from_pretrained))


def _gpu_of_map(device_map: str | dict[str, Any]) -> torch.device | None:
    """Return the one GPU that replaces a device map, if it uses any. The host's other GPUs belong to other ranks."""
    if not torch.cuda.is_available():
        return None
    own_gpu = torch.device("cuda")
    if isinstance(device_map, str):
        return _gpu_for(own_gpu)
    names = {f"cuda:{place}" if isinstance(place, int) else str(place) for place in device_map.values()}
    gpus = [torch.device(name) for name in names if name.startswith("cuda")]
    if not gpus:
        return None
    return _gpu_for(gpus[0] if len(gpus) == 1 else own_gpu)


def _works_on_host(quantiser: Any) -> bool:
    """Whether the weights that a quantiser makes on the host can be moved to a GPU later."""
    if quantiser is None:
        return True
    config = quantiser.quantization_config
    return config.quant_method == "bitsandbytes" or bool(getattr(config, "dequantize", False))


@cache
def _defer_module_moves() -> None:
    stock_to = patches.DEFERRED_MOVES.original(nn.Module, "to")
    stock_cuda = patches.DEFERRED_MOVES.original(nn.Module, "cuda")
    stock_cpu = patches.DEFERRED_MOVES.original(nn.Module, "cpu")

    def should_wait(module: nn.Module) -> bool:
        if not torch.cuda.is_available():  # torch raises the error
            return False
        if any(isinstance(part, ReplayBlock) for part in module.modules()):  # the module is a stage
            return False
        if _state.is_cut:
            return False
        if any(getattr(weight, "bnb_quantized", None) is False for weight in module.parameters()):
            return False  # the move itself quantises the weights
        if any(isinstance(part, _state.pretrained_classes) for part in module.modules()):
            return _host_bytes(module) > 0
        return _host_bytes(module) >= LARGE_MODULE_BYTES

    def convert(module: nn.Module, *more: Any, **named: Any) -> Any:
        with promised.revealed(module.parameters()):  # `to` on a quantised weight creates a new weight
            return stock_to(module, *more, **named)

    @wraps(stock_to)
    def to(module: nn.Module, /, *more: Any, **named: Any) -> Any:
        device, dtype, _, memory_format = parse_to(*more, **named)
        if device is None:
            return convert(module, *more, **named)
        _check_is_visible(device)
        if device.type != "cuda" or not should_wait(module):
            if device.type == "cuda" and _state.awaited is not None:
                promised.fulfil(_tensors_of(module))
            _cancel(module)
            return stock_to(module, *more, **named)
        if dtype is not None:
            convert(module, dtype)
        if memory_format is not None:
            convert(module, memory_format=memory_format)
        _say_deferred(module, _gpu_for(device))
        _defer(module, _gpu_for(device))
        return module

    @wraps(stock_cuda)
    def cuda(module: nn.Module, /, device: Any = None) -> Any:
        if device is not None:
            _check_is_visible(torch.device("cuda", device) if isinstance(device, int) else torch.device(device))
        if not should_wait(module):
            return stock_cuda(module, device)
        if device is None or isinstance(device, int):
            device = torch.device("cuda", device or 0)
        return to(module, device)

    @wraps(stock_cpu)
    def cpu(module: nn.Module, /) -> Any:
        _cancel(module)
        return stock_cpu(module)

    patches.DEFERRED_MOVES.set(nn.Module, to=to, cuda=cuda, cpu=cpu)


def _report_deferred_device(pretrained_class: type) -> None:
    device_of_weights = patches.DEFERRED_MOVES.original(pretrained_class, "device").fget

    def device(model: nn.Module) -> Any:
        for hook in model._forward_pre_hooks.values():
            if isinstance(hook, _PendingMove):
                return hook.device
        return _state.offloaded.get(model) or device_of_weights(model)

    patches.DEFERRED_MOVES.set(pretrained_class, device=property(device))
