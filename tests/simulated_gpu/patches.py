"""Installing the simulated GPU into torch, for the rest of the process's life."""

import ctypes
import threading
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor

from tests.simulated_gpu import cuda_only, distributed, graphs, kernels, machine, streams
from tests.simulated_gpu.memory import memory_of

CARD = SimpleNamespace(name="simulated GPU", total_memory=16 << 30, major=8, minor=0, multi_processor_count=1)


def install(properties: machine.Machine) -> None:
    machine.current = properties
    kernels.generators[:] = [graphs.DeviceGenerator() for _ in range(properties.gpus)]
    _pretend_context()
    _patch_torch_cuda()
    _patch_tensor()
    _patch_storage()
    distributed.patch()
    torch.backends.cudnn.enabled = False
    torch.nn.RNNBase.flatten_parameters = cuda_only.flatten_parameters
    torch.nn.functional.scaled_dot_product_attention = cuda_only.attention
    bootstrap = threading.Thread._bootstrap_inner

    def bootstrap_with_mode(thread: threading.Thread) -> None:  # dispatch modes are thread-local
        if not isinstance(thread, streams.InternalThread):
            _enter_mode()
        bootstrap(thread)

    threading.Thread._bootstrap_inner = bootstrap_with_mode
    _enter_mode()
    for call, _ in torch.cuda._queued_calls:  # as when CUDA starts; torch's own need the driver
        if not call.__module__.startswith("torch."):
            call()


def _enter_mode() -> None:
    torch._C._set_only_lift_cpu_tensors(True)  # so that torch.tensor(..., device="cuda") goes through the mode
    torch._C._push_on_torch_dispatch_stack(kernels.SimulatedCuda())


def _pretend_context() -> None:
    """Give autograd what it needs for CUDA tensors: a device guard, and a `hasPrimaryContext` that says yes."""
    torch._C._ensureCUDADeviceGuardSet()
    library = ctypes.CDLL(str(Path(torch.__file__).parent / "lib" / "libtorch_cpu.so"))
    get_hooks = library["_ZN2at6detail12getCUDAHooksEv"]
    get_hooks.restype = ctypes.c_void_p
    pointer = ctypes.c_void_p.from_address(get_hooks())
    header, is_built, has_primary_context = 2, 2, 4  # slots, in the order of AcceleratorHooksInterface.h
    table = (ctypes.c_void_p * 128).from_buffer_copy(ctypes.string_at(pointer.value - 8 * header, 128 * 8))
    table[header + has_primary_context] = table[header + is_built]
    pointer.value = ctypes.addressof(table) + 8 * header
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(table))  # never freed: C++ uses it after Python has finalised


def _patch_torch_cuda() -> None:
    generators = kernels.generators
    index = streams.device_index
    constants = {
        "is_available": True,
        "is_initialized": True,
        "is_bf16_supported": True,
        "device_count": len(generators),
        "get_device_name": CARD.name,
        "get_device_properties": CARD,
        "get_device_capability": (CARD.major, CARD.minor),
        "mem_get_info": (CARD.total_memory, CARD.total_memory),
        **dict.fromkeys(("memory_allocated", "max_memory_allocated", "memory_reserved", "max_memory_reserved"), 0),
        **dict.fromkeys(("init", "_lazy_init", "empty_cache", "reset_peak_memory_stats")),
    }
    vars(torch.cuda).update({name: lambda *_, _value=value, **__: _value for name, value in constants.items()})
    vars(torch.cuda).update(
        Stream=streams.Stream,
        Event=streams.Event,
        CUDAGraph=graphs.CUDAGraph,
        graph_pool_handle=object,
        is_current_stream_capturing=graphs.is_capturing,
        stream=streams.use_stream,
        current_stream=streams.current_stream,
        default_stream=streams.default_stream,
        synchronize=streams.synchronize,
        device=streams.use_device,
        set_device=streams.set_device,
        current_device=index,
        default_generators=tuple(generators),
        get_rng_state=lambda device=None: generators[index(device)].get_state(),
        set_rng_state=lambda state, device=None: generators[index(device)].set_state(state),
        manual_seed=lambda seed: generators[index()].manual_seed(seed),
        manual_seed_all=lambda seed: [generator.manual_seed(seed) for generator in generators],
    )
    for name in ("device_count", "get_rng_state", "set_rng_state"):  # Trainer calls them through this module
        setattr(torch.cuda.random, name, getattr(torch.cuda, name))
    vars(torch.accelerator).update(
        current_stream=streams.current_stream, current_device_index=index, set_device_index=streams.set_device
    )


def _patch_storage() -> None:
    """Let `deepcopy` work for a buffer, whose storage it clones past the dispatcher."""
    clone = torch.UntypedStorage.clone

    def clone_as_tensor(storage: torch.UntypedStorage) -> torch.UntypedStorage:
        if not storage.is_cuda:
            return clone(storage)
        return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).clone().untyped_storage()

    torch.UntypedStorage.clone = clone_as_tensor


def _patch_tensor() -> None:
    numpy = Tensor.numpy

    def checked_numpy(tensor: Tensor, **options):
        if tensor.is_cpu and (memory := memory_of(tensor)):
            memory.access(tensor, None, False, "numpy()")
        return numpy(tensor, **options)

    Tensor.numpy = checked_numpy
    Tensor.record_stream = lambda tensor, stream: memory_of(tensor).recorded.add(stream.id)
