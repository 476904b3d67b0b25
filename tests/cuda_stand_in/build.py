"""Compile the stand-in for the installed torch, once for each version of its sources."""

import fcntl
import functools
import hashlib
import platform
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import torch

from tests.simulated_gpu import support
from tests.simulated_gpu.faults import ROOT

SOURCES = Path(__file__).parent
LIBRARY = "libcuda.so.1"
_PACKAGES = Path(torch.__file__).parents[1]
_HEADERS = (_PACKAGES / "nvidia/cu13/include", _PACKAGES / "triton/backends/nvidia/include")  # the latter has crt/
_CALLERS = ("libc10_cuda.so", "libtorch_cuda.so", "libtorch_python.so")
_REPLACED = re.compile(r" U ((?:__cudaGetKernel|__cudaP|cuda|cudnn|cublas|nccl)\w*)")
_NEEDS_NO_DEVICE = re.compile(r"ErrorString|ErrorName|ncclGetLastError|GetVersion|GetProperty|CudartVersion")
# What these set or release is never read, so they succeed without a definition in the sources.
_HAS_NO_EFFECT = re.compile(
    r"^__cuda|Set|Destroy|Finalize|ncclCommAbort|LastError|cublasGet\w+Mode|cublasLt\w+Create|cudnnCreate\w+Descriptor"
    r"|cudaHost(Unr|R)egister|ExchangeStreamCaptureMode|cudaDeviceCanAccessPeer"
)


def why_unsupported() -> str | None:
    if reason := support.why_unsupported():  # its ranks are forked by the simulated GPU's server
        return reason
    if not torch.version.cuda.startswith("13.") or not all(directory.is_dir() for directory in _HEADERS):
        return f"the CUDA stand-in needs torch's wheel for CUDA 13 and triton, but {torch.__version__} is installed"
    if not shutil.which("g++") or not shutil.which("nm"):
        return "the CUDA stand-in needs g++ and binutils"
    return None


@functools.cache
def library_directory() -> Path:
    """Return the directory of the compiled library; skip the calling test where it cannot be built."""
    if reason := why_unsupported():
        pytest.skip(reason)
    sources = sorted(SOURCES.glob("*.cpp"))
    digest = hashlib.sha256(f"{torch.__version__} {platform.libc_ver()}".encode())
    for path in (*sources, SOURCES / "streams.h", Path(__file__)):
        digest.update(path.read_bytes())
    directory = ROOT / "build" / "cuda_stand_in" / digest.hexdigest()[:16]
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        management_library = directory / "libnvidia-ml.so.1"
        if not management_library.exists():
            _compile(sources, directory)
            management_library.symlink_to(LIBRARY)
    return directory


def _default_definition(name: str) -> str:
    body = f'throw std::runtime_error("the CUDA stand-in does not implement {name}");'  # torch may ignore a status
    if _HAS_NO_EFFECT.search(name):
        body = "return 0;"
    return f'extern "C" __attribute__((weak)) int {name}() {{ {body} }}\n'


def _compile(sources: list[Path], directory: Path) -> None:
    """Build the library, with a default for every function that torch calls and the sources lack."""
    callers = [_PACKAGES / "torch" / "lib" / name for name in _CALLERS]
    symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", *callers], text=True, timeout=120)
    names = sorted({name for name in _REPLACED.findall(symbols) if not _NEEDS_NO_DEVICE.search(name)})
    defaults = directory / "defaults.cpp"
    defaults.write_text("#include <stdexcept>\n" + "".join(map(_default_definition, names)))
    combined = directory / "combined.cpp"  # the standard headers are parsed only once
    combined.write_text("".join(f'#include "{source}"\n' for source in sources))
    options = ["-std=c++20", "-O1", "-Wall", "-fPIC", "-shared", "-pthread", f"-Wl,-soname,{LIBRARY}"]
    options += [f"-isystem{headers}" for headers in _HEADERS]
    subprocess.run(["g++", *options, combined, defaults, "-o", directory / LIBRARY, "-ldl"], check=True, timeout=300)
