"""The dispatch mode that runs operations on device tensors with CPU kernels, under CUDA's rules."""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from tests.simulated_gpu import machine, streams
from tests.simulated_gpu.cuda_only import HOST_KERNELS
from tests.simulated_gpu.faults import Fault, counters, where
from tests.simulated_gpu.memory import device_view, host_view, memory_of, pin

COPIES = {"copy_", "_to_copy", "_foreach_copy_"}
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
ALLOCATIONS = {"empty", "empty_strided", "empty_like", "new_empty", "new_empty_strided"}
COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd

generators: list = []  # one `DeviceGenerator` per device; filled by `install`
capture = None  # the `CUDAGraph` that is being captured
_loaded: set[tuple] = set()


def map_tensors(function, value):
    if isinstance(value, Tensor):
        return function(value)
    return type(value)([map_tensors(function, each) for each in value]) if type(value) in (list, tuple) else value


def tensors_in(value) -> list[Tensor]:
    if isinstance(value, Tensor):
        return [value]
    return [tensor for each in value for tensor in tensors_in(each)] if isinstance(value, (list, tuple)) else []


def _is_on_gpu(name: str, args, kwargs) -> bool:
    """Whether the result of an operation that may pin it would be on a GPU."""
    if name != "_pin_memory" and kwargs.get("device") is not None:
        return kwargs["device"].type == "cuda"
    return any(tensor.is_cuda for tensor in tensors_in(args[:1]))


class SimulatedCuda(TorchDispatchMode):
    """Intercepts every operation of a thread, including those that autograd runs for it."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, op, subclasses, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        name = op._opname
        if any(kind.__module__ == "pipeline.split.remote" for kind in subclasses):
            return NotImplemented  # torch then calls the subclass with this mode in force, for the copies that it makes
        if name in ("to", "type_as"):  # below autograd, torch has not taken them apart
            with self:
                return op.decompose(*args, **kwargs)
        if op.is_view and torch.is_inference_mode_enabled() and op.has_kernel_for_dispatch_key(COMPOSITE):
            with self:  # it may copy, as `reshape` and `pin_memory` do
                return op._op_dk(COMPOSITE, *args, **kwargs)
        if op.is_view or (torch.Tag.inplace_view in op.tags and name != "resize_") or subclasses:
            return op(*args, **kwargs)
        if name == "is_pinned":
            return args[0].is_cpu and memory_of(args[0]) is not None
        pinned = kwargs.pop("pin_memory", None)
        if (pinned or name == "_pin_memory") and _is_on_gpu(name, args, kwargs):
            raise Fault(f"only dense CPU tensors can be pinned ({name} at {where()})")
        if name == "_pin_memory":
            op = torch.ops.aten.clone.default
            pinned = True
            args = args[:1]
        call = Call(op, args, kwargs)
        if call.gpus or (call.target is not None and call.target.type == "cuda"):
            return call.run_on_device()
        for tensor, write in call.operands:
            if tensor.is_cpu and (memory := memory_of(tensor)):
                memory.access(tensor, None, write, name)
        result = op(*args, **kwargs)
        if pinned:
            pin(result)
        return result


class Call:
    """One operation with its arguments."""

    def __init__(self, op, args, kwargs) -> None:
        self.op = op
        self.name = op._opname
        self.args = args
        self.kwargs = kwargs
        schema = op._schema.arguments
        self.given = [*zip(schema, args, strict=False), *((a, kwargs[a.name]) for a in schema if a.name in kwargs)]
        self.operands = [  # (tensor, whether it is written)
            (tensor, bool(argument.alias_info and argument.alias_info.is_write))
            for argument, value in self.given
            for tensor in tensors_in(value)
        ]
        self.gpus = [tensor.device.index for tensor, _ in self.operands if tensor.is_cuda]
        self.target = kwargs.get("device")
        self.to_host = self.target is not None and self.target.type != "cuda"

    def run_on_device(self):
        self._check()
        if capture is not None and capture.includes_this_thread():
            return capture.record(self)
        stream = streams.current_stream(self.gpus[0] if self.target is None or self.to_host else self.target)
        allocates = self.name in ALLOCATIONS
        kernel = stream.device.index, self.name, *(tensor.dtype for tensor, _ in self.operands[:1])
        if machine.current.lazy_loading and not allocates and self.name not in COPIES and kernel not in _loaded:
            streams.block_until(streams.device_clock(stream.device), f"loading the kernel of {self.name}")
            _loaded.add(kernel)
        peers = [streams.current_stream(index) for index in set(self.gpus) - {stream.device.index}]
        for peer in peers:  # a copy between two devices orders their current streams both ways
            stream.wait_stream(peer)
        deferred = self._can_defer(stream) and bool(streams.unfinished(stream.clock))
        if not deferred and not allocates:
            streams.block_until(stream.clock, self.name)
        with streams.lock:
            if not allocates:
                stream.launch()
                for tensor, write in self.operands:
                    if memory := memory_of(tensor):
                        memory.access(tensor, stream, write, self.name)
            for peer in peers:
                peer.wait_stream(stream)
            result = self.compute(stream, deferred)
        self._count(stream, result)
        return result

    def _can_defer(self, stream: streams.Stream) -> bool:
        """Whether the host can continue before this kernel has its inputs: simple arithmetic on a side stream."""
        simple = torch.Tag.pointwise in self.op.tags or self.name in ("copy_", "clone", "zero_", "fill_", "amax", "sum")
        return simple and not stream.is_default and all(memory_of(tensor) for tensor, _ in self.operands)

    def compute(self, stream: streams.Stream, deferred: bool):
        """Run the CPU kernel on host views of the operands, and return device views of its results."""
        storages = {}
        originals = {}

        def unwrap(tensor):
            if not tensor.is_cuda:
                return tensor
            view = host_view(tensor)
            storages[view.untyped_storage()._cdata] = tensor.untyped_storage()
            originals[id(view)] = tensor
            return view

        def wrap(tensor):
            if id(tensor) in originals:
                assert originals[id(tensor)].shape == tensor.shape, f"not simulated: {self.name} resizes a tensor"
                return originals[id(tensor)]
            if self.to_host or any(tensor is operand for operand, _ in self.operands):
                return tensor
            new = device_view(tensor, stream, storages)
            if self.name not in ALLOCATIONS and self.name != "_unsafe_view":
                memory_of(new).access(new, stream, True, self.name)
            return new

        args = map_tensors(unwrap, self.args)
        kwargs = {key: map_tensors(unwrap, value) for key, value in self.kwargs.items()}
        if self.target is not None:
            kwargs["device"] = torch.device("cpu")
        if deferred:
            return map_tensors(wrap, self._defer(stream, args, kwargs))
        with _drawing_on(stream.device) if torch.Tag.nondeterministic_seeded in self.op.tags else _NOTHING:
            return map_tensors(wrap, HOST_KERNELS.get(self.name, self.op)(*args, **kwargs))

    def _defer(self, stream: streams.Stream, args, kwargs):
        """Queue the kernel behind the stream's NCCL operations; returns the tensors that it will fill."""
        op = self.op
        in_place = any(write for _, write in self.operands)
        result = kwargs.get("out", args[0]) if in_place else op(*args, **kwargs)  # for the shapes only
        task = streams.Task(stream, f"{self.name} from {where()}")

        def run() -> None:
            with torch.no_grad():
                values = op(*args, **kwargs)
                if not in_place:
                    for tensor, value in zip(tensors_in(result), tensors_in(values), strict=True):
                        tensor.copy_(value)
            task.done.set()

        task.start(run)
        return result

    def _reads_values(self) -> bool:
        """Whether the host needs the values of an operand, for the result or for its shape."""
        masked = self.name != "index" or any(tensor.dtype is torch.bool for tensor, _ in self.operands[1:])
        is_sized = any(argument.name == "output_size" and value is not None for argument, value in self.given)
        tags = self.op.tags
        needs_shape = torch.Tag.dynamic_output_shape in tags and masked and not is_sized
        return torch.Tag.data_dependent_output in tags or needs_shape

    def makes_host_wait(self) -> bool:
        """Whether the operation reads values, or copies from or to pageable memory, which a capture forbids."""
        if not any(tensor.numel() for tensor, _ in self.operands):
            return False
        is_pageable = self.to_host or any(tensor.is_cpu and not memory_of(tensor) for tensor, _ in self.operands)
        return is_pageable if self.name in COPIES else self._reads_values()

    def _count(self, stream: streams.Stream, result) -> None:
        """Count the bytes over PCIe and the host waits that the operation causes."""
        if self.name not in COPIES:
            if self._reads_values():
                streams.host_wait(stream.clock, self.name)
            return
        non_blocking = any(argument.name == "non_blocking" and value for argument, value in self.given)
        if self.to_host and non_blocking:
            pin(result)
            memory_of(result).access(result, stream, True, self.name)
        targets, sources = (result, self.args[0]) if self.name == "_to_copy" else self.args[:2]
        for target, source in zip(tensors_in(targets), tensors_in(sources), strict=False):
            if target.is_cuda != source.is_cuda:
                pinned = memory_of(source if target.is_cuda else target) is not None
                kind = f"{'H2D' if target.is_cuda else 'D2H'} {'pinned' if pinned else 'pageable'}"
                key = f"{where()} {kind} {'compute' if stream.is_default else 'side'}"
                counters.pcie[key] += target.nbytes
                counters.copies[key] += 1
                if not non_blocking or not (pinned or target.is_cuda):
                    streams.host_wait(stream.clock, kind)

    def _check(self) -> None:
        """Raise `Fault` for arguments that the CPU kernel accepts and the CUDA kernel does not."""
        name = self.name
        args = self.args
        on_host = [t for t, write in self.operands if not t.is_cuda and (t.dim() or write or name in ("stack", "cat"))]
        if name in INDEXING:
            on_host = [t for t in on_host if t.is_floating_point()] if args[0].is_cuda else [args[0]]
        may_mix = name in COPIES or name.endswith("_like") or name.startswith("new_")
        if not may_mix and (on_host or len(set(self.gpus)) > 1):
            found = " and ".join(sorted({str(tensor.device) for tensor, _ in self.operands}))
            raise Fault(f"Expected all tensors to be on the same device, but found {found} ({name} at {where()})")
        if any(isinstance(value, torch.Generator) for _, value in self.given):
            raise Fault(f"Expected a 'cuda' device type for generator but found 'cpu' ({name} at {where()})")
        if not torch._C._dispatch_has_computed_kernel_for_dispatch_key(self.op.name(), "CUDA"):
            raise Fault(f"{self.op} has no CUDA kernel ({where()})")
        if name in ("mm", "bmm", "addmm", "mv", "dot") and not (args[0].is_floating_point() or args[0].is_complex()):
            raise Fault(f"{name} is not implemented for {args[0].dtype} on CUDA ({where()})")
        if name.startswith(("_fused_sgd", "_fused_adam")):
            for row in zip(*(column for column in args[: 3 if "sgd" in name else 4] if column), strict=True):
                if len({(t.dtype, *(s for n, s in zip(t.shape, t.stride(), strict=True) if n > 1)) for t in row}) > 1:
                    raise Fault(f"{name}: params, grads and state must have the same dtype and layout ({where()})")


_NOTHING = contextlib.nullcontext()


@contextlib.contextmanager
def _drawing_on(device: torch.device) -> Iterator[None]:
    """Make CPU kernels draw from the device's generator."""
    generator = generators[device.index].state
    kept = torch.get_rng_state()
    torch.set_rng_state(generator.get_state())
    try:
        yield
    finally:
        generator.set_state(torch.get_rng_state())
        torch.set_rng_state(kept)
