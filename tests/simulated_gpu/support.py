"""Whether the simulated GPU can run here. It relies on private functions and a C++ vtable of torch."""

import platform

import pytest
import torch

TORCH_RELEASES = ("2.16", "2.14")  # that of .ci/constraints.txt, and that of `make test-floor`


def why_unsupported() -> str | None:
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        return f"the simulated GPU needs Linux on x86-64, not {platform.system()} on {platform.machine()}"
    if not torch.__version__.startswith(tuple(f"{release}." for release in TORCH_RELEASES)):
        releases = " and ".join(TORCH_RELEASES)
        return f"the simulated GPU uses private API of torch {releases}, but {torch.__version__} is installed"
    if torch.version.cuda is None:
        return f"the simulated GPU needs a CUDA build of torch, but {torch.__version__} has no CUDA"
    return None


def require_support() -> None:
    if reason := why_unsupported():
        pytest.skip(reason)
