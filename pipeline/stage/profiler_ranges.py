"""Named ranges for `torch.profiler`, and for Nsight under `torch.autograd.profiler.emit_nvtx`."""

from contextlib import AbstractContextManager, nullcontext

from torch.profiler import record_function

from pipeline.torch_internals import is_profiling

_NO_RANGE = nullcontext()


def profiler_range(name: str) -> AbstractContextManager[object]:
    """Return the range `heturun::NAME`; a no-op without a profiler, as `record_function` would still call operators."""
    if is_profiling():
        return record_function(f"heturun::{name}")
    return _NO_RANGE
