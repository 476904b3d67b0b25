"""CUDA graphs and their generators: a capture records each operator with its memory and its Python numbers.

A replay runs the same operators on the same memory, so a frozen number or a stale address gives a wrong value. The
floating-point tensors that a capture has allocated hold NaN until the first replay.
"""

import threading
from typing import NamedTuple

import torch
from torch.utils._python_dispatch import _disable_current_modes

from tests.simulated_gpu import kernels, streams
from tests.simulated_gpu.memory import memory_of


class DeviceGenerator:
    """Stands in for a CUDA generator, whose `state` can be shared with another generator."""

    __class__ = torch.Generator  # for `isinstance`

    def __init__(self, state=None):
        self.state = torch.Generator() if state is None else state

    def __getattr__(self, name):
        if name in ("manual_seed", "set_state", "get_state") and is_capturing():
            raise RuntimeError(f"Cannot call CUDAGeneratorImpl::{name} during CUDA graph capture")
        return getattr(self.state, name)

    def graphsafe_get_state(self):
        return DeviceGenerator(self.state)

    def graphsafe_set_state(self, other):
        self.state = other.state

    def clone_state(self):
        return DeviceGenerator(self.state.clone_state())


class _Kernel(NamedTuple):
    op: object
    args: tuple
    kwargs: dict
    results: list
    generator_state: torch.Generator


class CUDAGraph:
    """Stands in for `torch.cuda.CUDAGraph`, in the mode "thread_local"."""

    def __init__(self):
        self._kernels = []
        self._is_broken = False

    def capture_begin(self, pool=None, capture_error_mode="global"):
        self._stream = streams.current_stream()
        if self._stream.is_default:
            raise RuntimeError("CUDA graphs must be captured on a non-default stream")
        self._thread = threading.current_thread()
        self._contents = {}  # id -> (memory, its bytes before the capture; None for NaN)
        self._generator_states = {}
        kernels.capture = self

    def includes_this_thread(self):
        """Whether this is the capturing thread, or autograd's, which Python has not started."""
        thread = threading.current_thread()
        return thread is self._thread or isinstance(thread, threading._DummyThread)

    def record(self, call):
        """Run an operator for the shapes of its results, and note how to undo it."""
        if call.makes_host_wait():
            self._is_broken = True
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
        stream = streams.default_stream(self._stream.device)
        streams.block_until(stream.clock, call.name)
        for tensor, _ in call.operands:
            if tensor.is_cuda and id(memory := memory_of(tensor)) not in self._contents:
                self._contents[id(memory)] = memory, memory.host.clone()
        state = kernels.generators[stream.device.index].state
        self._generator_states.setdefault(id(state), (state, state.get_state()))
        with streams.lock:
            result = call.compute(stream, deferred=False)
        results = [tensor.detach() for tensor in kernels.tensors_in(result)]
        for tensor in results:
            memory = memory_of(tensor)
            self._contents.setdefault(id(memory), (memory, None if tensor.is_floating_point() else memory.host.clone()))
        if call.name not in kernels.ALLOCATIONS:
            kwargs = {key: kernels.map_tensors(_frozen, value) for key, value in call.kwargs.items()}
            self._kernels.append(_Kernel(call.op, kernels.map_tensors(_frozen, call.args), kwargs, results, state))
        return result

    def capture_end(self):
        kernels.capture = None
        with _disable_current_modes():
            for memory, contents in self._contents.values():
                if contents is None:
                    memory.host.fill_(0xFF)
                else:
                    memory.host.copy_(contents)
        for state, before in self._generator_states.values():
            state.set_state(before)
        self._contents = {}
        if self._is_broken:
            raise RuntimeError("CUDA error: operation failed due to a previous error during capture")

    def reset(self):
        self._kernels = None

    def replay(self):
        generator = kernels.generators[self._stream.device.index]
        own_state = generator.state
        with torch.no_grad(), torch._C._AutoDispatchBelowADInplaceOrView():
            for op, args, kwargs, results, generator.state in self._kernels:
                for fixed, new in zip(results, kernels.tensors_in(op(*args, **kwargs)), strict=True):
                    if memory_of(fixed) is not memory_of(new):
                        fixed.copy_(new)
        generator.state = own_state


def _frozen(tensor):
    """A kernel keeps the address of a device tensor or of pinned memory, and the value of a scalar on the host."""
    return tensor.detach() if memory_of(tensor) else tensor.clone()


def is_capturing():
    return kernels.capture is not None and kernels.capture.includes_this_thread()
