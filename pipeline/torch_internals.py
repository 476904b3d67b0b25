"""The private modules, classes and functions of torch that heturun uses: the first place to look after an upgrade.

Most are aliases, not wrappers. A wrapper would slow every operator of a model, and would add a frame where code looks
for its caller. If a release lacks a name, only its use fails, with a line that names the tested versions.

`tests/project/test_torch_internals.py` keeps such names out of all other modules. It allows `torch._foreach_*`, which
torch documents, and attributes of objects, such as `module._parameters`. `core/patches.py` lists what is replaced,
and `checkpointing/dcp_metadata.py` the private classes that checkpoints store.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NoReturn, cast

import torch
from torch import Tensor

from pipeline.core.tested_versions import missing_name

__all__ = [
    "BatchNormBase",
    "DisableTorchFunction",
    "DisableTorchFunctionSubclass",
    "DispatchKey",
    "DropoutBase",
    "ExceptionWrapper",
    "FakeTensor",
    "FakeTensorMode",
    "InferenceMode",
    "LazyNormBase",
    "MultiProcessingLoaderIter",
    "NormBase",
    "TensorBase",
    "TorchDispatchMode",
    "allgather_options",
    "are_functorch_transforms_active",
    "backend_of",
    "backward_retains_graph",
    "compiled_frames",
    "count_collectives",
    "count_storage_users",
    "default_store",
    "empty_host_cache",
    "engine_run_backward",
    "forcing_eager",
    "group_timeout",
    "has_cuda_context",
    "has_kernel",
    "has_saved_tensors_hooks",
    "has_storage",
    "import_aot_config",
    "import_dynamo",
    "is_alias_of",
    "is_caching_parametrisations",
    "is_fake",
    "is_forward_ad_active",
    "is_in_backward",
    "is_in_dispatch_mode",
    "is_jit_tracing",
    "is_profiling",
    "loader_fetch_functions",
    "loader_worker",
    "module_call_code",
    "parse_to",
    "preserving_versions",
    "private",
    "storage_use_count",
    "swap_tensor_impl",
    "tree_flatten",
    "tree_leaves",
    "tree_map",
    "tree_map_only",
    "tree_unflatten",
    "uncompiled",
    "unset_fake_temporarily",
    "without_dynamo",
    "without_mode",
]

_C: Any = torch._C  # its stubs are incomplete, and differ between releases


# --- names that a release may lack


def private(owner: object, name: str) -> Any:
    """Return an attribute of a module or object of torch, or raise a `UserError` that names the tested versions."""
    try:
        return getattr(owner, name)
    except AttributeError:
        raise missing_name("torch", f"{getattr(owner, '__name__', type(owner).__name__)}.{name}") from None


class _Gone(type):
    """Metaclass of a stand-in for a missing name. Importing and subclassing work; any other use raises `UserError`."""

    def _fail(cls, *arguments: Any, **keywords: Any) -> NoReturn:
        gone = next(base for base in reversed(cls.__mro__) if isinstance(base, _Gone))
        raise missing_name("torch", gone.__name__)

    __call__ = __instancecheck__ = __subclasscheck__ = _fail

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):  # `typing` and `inspect` probe for dunder names
            raise AttributeError(name)
        cls._fail()


def _alias(module: str, name: str) -> Any:
    """Return a member of a module, or a stand-in if this release lacks the member."""
    try:
        return attrgetter(name)(import_module(module))
    except ImportError, AttributeError:
        return _Gone(f"{module}.{name}", (), {})


if TYPE_CHECKING:
    from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode, is_fake, unset_fake_temporarily
    from torch._utils import ExceptionWrapper
    from torch.autograd.graph import _engine_run_backward as engine_run_backward
    from torch.nn.modules.batchnorm import _BatchNorm as BatchNormBase
    from torch.nn.modules.batchnorm import _LazyNormBase as LazyNormBase
    from torch.nn.modules.batchnorm import _NormBase as NormBase
    from torch.nn.modules.dropout import _DropoutNd as DropoutBase
    from torch.overrides import TorchFunctionMode, _get_current_function_mode, _pop_mode_temporarily
    from torch.utils._python_dispatch import TorchDispatchMode
    from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_map_only, tree_unflatten
    from torch.utils.data._utils import worker as loader_worker
    from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter as MultiProcessingLoaderIter
else:
    FakeTensor = _alias("torch._subclasses.fake_tensor", "FakeTensor")
    FakeTensorMode = _alias("torch._subclasses.fake_tensor", "FakeTensorMode")
    is_fake = _alias("torch._subclasses.fake_tensor", "is_fake")
    unset_fake_temporarily = _alias("torch._subclasses.fake_tensor", "unset_fake_temporarily")
    ExceptionWrapper = _alias("torch._utils", "ExceptionWrapper")
    engine_run_backward = _alias("torch.autograd.graph", "_engine_run_backward")
    BatchNormBase = _alias("torch.nn.modules.batchnorm", "_BatchNorm")
    LazyNormBase = _alias("torch.nn.modules.batchnorm", "_LazyNormBase")
    NormBase = _alias("torch.nn.modules.batchnorm", "_NormBase")
    DropoutBase = _alias("torch.nn.modules.dropout", "_DropoutNd")
    _get_current_function_mode = _alias("torch.overrides", "_get_current_function_mode")
    _pop_mode_temporarily = _alias("torch.overrides", "_pop_mode_temporarily")
    TorchDispatchMode = _alias("torch.utils._python_dispatch", "TorchDispatchMode")
    tree_flatten = _alias("torch.utils._pytree", "tree_flatten")
    tree_leaves = _alias("torch.utils._pytree", "tree_leaves")
    tree_map = _alias("torch.utils._pytree", "tree_map")
    tree_map_only = _alias("torch.utils._pytree", "tree_map_only")
    tree_unflatten = _alias("torch.utils._pytree", "tree_unflatten")
    loader_worker = _alias("torch.utils.data._utils", "worker")
    MultiProcessingLoaderIter = _alias("torch.utils.data.dataloader", "_MultiProcessingDataLoaderIter")

# --- dispatch

DisableTorchFunction: Callable[[], AbstractContextManager[None, None]] = _alias("torch._C", "DisableTorchFunction")
DisableTorchFunctionSubclass: Callable[[], AbstractContextManager[None, None]] = _alias(
    "torch._C", "DisableTorchFunctionSubclass"
)
InferenceMode: Callable[[bool], AbstractContextManager[None, None]] = _alias("torch._C", "_InferenceMode")
DispatchKey = _alias("torch._C", "DispatchKey")


def without_mode(mode: TorchFunctionMode) -> AbstractContextManager[object]:
    """Return a context that suspends `mode` if it is the innermost function mode now."""
    if _get_current_function_mode() is mode:  # type: ignore[no-untyped-call]
        return _pop_mode_temporarily()
    return nullcontext()


def is_in_dispatch_mode() -> bool:
    """Whether this thread runs under a `TorchDispatchMode`."""
    return bool(private(_C, "_len_torch_dispatch_stack")())


def has_kernel(operator: Any, dispatch_key: str) -> bool:
    return bool(private(_C, "_dispatch_has_kernel_for_dispatch_key")(operator.name(), dispatch_key))


# --- tensors and their memory

TensorBase = _alias("torch._C", "TensorBase")
has_storage: Callable[[Tensor], bool] = _alias("torch._C", "_has_storage")
is_alias_of: Callable[[Tensor, Tensor], bool] = _alias("torch._C", "_is_alias_of")
swap_tensor_impl: Callable[[Tensor, Tensor], None] = _alias("torch._C", "_swap_tensor_impl")
# Returns the device, dtype, `non_blocking` and memory format that the arguments of `to` ask for.
parse_to: Callable[..., tuple[Any, Any, bool, Any]] = _alias("torch._C", "_nn._parse_to")
# Returns the reference count of the storage with a given `_cdata`.
storage_use_count: Callable[[int], int] = _alias("torch._C", "_storage_Use_Count")


def count_storage_users(tensor: Tensor) -> int:
    """Return how many tensors use the storage of `tensor`."""
    storage = tensor.untyped_storage()
    return storage_use_count(storage._cdata) - 1  # minus the storage's Python object


# --- autograd and tracing

are_functorch_transforms_active: Callable[[], bool] = _alias("torch._C", "_are_functorch_transforms_active")
is_jit_tracing: Callable[[], bool] = _alias("torch._C", "_is_tracing")


def is_profiling() -> bool:
    """Whether `torch.profiler` records, or `emit_nvtx` is active."""
    return bool(private(torch.autograd.profiler, "_is_profiler_enabled"))


def is_forward_ad_active() -> bool:
    return bool(private(torch.autograd.forward_ad, "_current_level") >= 0)


def is_caching_parametrisations() -> bool:
    """Whether a context of `parametrize.cached` is active."""
    return bool(private(torch.nn.utils.parametrize, "_cache_enabled"))


def module_call_code() -> object:
    """Return the code of the frame that every call of a module has."""
    return private(torch.nn.Module, "_call_impl").__code__


def is_in_backward() -> bool:
    """Whether this thread runs a node of a backward pass."""
    return bool(private(_C, "_current_graph_task_id")() != -1)


def backward_retains_graph() -> bool:
    """Return the `retain_graph` of the backward pass that is running."""
    return bool(private(_C._autograd, "_get_current_graph_task_keep_graph")())


def has_saved_tensors_hooks() -> bool:
    """Whether a context of `saved_tensors_hooks` is active."""
    return private(_C._autograd, "_top_saved_tensors_default_hooks")(True) is not None


def preserving_versions(tensors: Iterable[Tensor]) -> AbstractContextManager[object]:
    """Return a context in which writing to the tensors leaves the graphs that have saved them valid."""
    preserve: Callable[..., AbstractContextManager[object]] = private(
        torch.autograd, "_unsafe_preserve_version_counter"
    )
    return preserve(tuple(tensors))


# --- torch.compile


def import_dynamo() -> Any:
    """Import and return TorchDynamo, which takes as long as importing torch."""
    return import_module("torch._dynamo")


def import_aot_config() -> Any:
    """Import and return the configuration of AOTAutograd, which splits compiled code into forward and backward."""
    return import_module("torch._functorch.config")


def compiled_frames() -> int:
    """Return how many frames this process has tried to compile."""
    count: int = private(import_dynamo().utils, "counters")["frames"]["total"]
    return count


def uncompiled(function: Any) -> Any:
    """Return what `torch.compile` was given, if it has returned this function; else None."""
    return getattr(function, "_torchdynamo_orig_callable", None)


def backend_of(function: Any) -> str | Callable[..., Any] | None:
    """Return the backend of a function that `torch.compile` has returned, without its options; else None."""
    if uncompiled(function) is None or not inspect.isfunction(function):
        return None
    callback = inspect.getclosurevars(function).nonlocals.get("callback")
    if not callback:  # `torch.compiler.disable` has made it
        return None
    wrapper = private(import_dynamo().eval_frame, "innermost_backend")(callback)
    backend: str | Callable[..., Any] = getattr(wrapper, "compiler_fn", "inductor")
    return backend


def without_dynamo[Function: Callable[..., Any]](function: Function) -> Function:
    """As `torch.compiler.disable`, but TorchDynamo is imported only when the function is called."""
    return cast(Function, private(torch, "_disable_dynamo")(function))


def forcing_eager() -> AbstractContextManager[object]:
    """Return a context in which compiled code runs uncompiled. Enter it at once: it takes effect when it is made."""
    if "torch._dynamo" not in sys.modules:  # nothing is compiled
        return nullcontext()
    stance: AbstractContextManager[object] = torch.compiler.set_stance("force_eager")
    return stance


# --- loaders


def loader_fetch_functions(*, is_stream: bool) -> list[Any]:
    """Return the functions that make a `DataLoader`'s fetcher and that fetch a batch. A program may replace them."""
    name = "_IterableDatasetFetcher" if is_stream else "_MapDatasetFetcher"
    fetcher = private(import_module("torch.utils.data._utils.fetch"), name)
    return [private(torch.utils.data.dataloader, "_DatasetKind").create_fetcher, getattr(fetcher, "fetch", None)]


# --- devices and process groups


def has_cuda_context(index: int) -> bool:
    """Whether this process holds a context on a GPU. Raises AttributeError in a build without CUDA."""
    return bool(_C._cuda_hasPrimaryContext(index))


def empty_host_cache() -> None:
    """Free the pinned blocks that no tensor uses; this waits for the GPU. Does nothing in a build without CUDA."""
    if hasattr(_C, "_host_emptyCache"):
        _C._host_emptyCache()


def allgather_options() -> Any:
    return private(_C._distributed_c10d, "AllgatherOptions")()


def group_timeout(group: Any, device: torch.device) -> timedelta | None:
    """Return the timeout of a process group's collectives on this device; None if its backend does not expose it."""
    options = getattr(private(group, "_get_backend")(device), "options", None)
    return getattr(options, "_timeout", None)


def count_collectives(group: Any, device: torch.device) -> int | None:
    """Return how many collectives a process group has launched on this device; None if its backend does not count."""
    try:
        backend = private(group, "_get_backend")(device)
        return int(private(backend, "_get_sequence_number_for_group")())
    except RuntimeError:
        return None


def default_store() -> Any:
    """Return the store of the default process group."""
    return private(torch.distributed.distributed_c10d, "_get_default_store")()
