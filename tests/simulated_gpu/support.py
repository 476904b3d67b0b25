"""Whether the simulated GPU can run here. It relies on private functions and a C++ vtable of one torch release."""

from __future__ import annotations

import os
import platform

import pytest
import torch

TORCH_RELEASE = "2.14"  # .ci/constraints.txt pins a version of it
REQUIRED = "HETURUN_REQUIRE_SIMULATED_GPU"


def why_unsupported() -> str | None:
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        return f"the simulated GPU needs Linux on x86-64, not {platform.system()} on {platform.machine()}"
    if not torch.__version__.startswith(f"{TORCH_RELEASE}."):
        return f"the simulated GPU uses private API of torch {TORCH_RELEASE}, but {torch.__version__} is installed"
    if torch.version.cuda is None:
        return f"the simulated GPU needs a CUDA build of torch, but {torch.__version__} has no CUDA"
    return None


def require_support() -> None:
    """Skip the calling test if the simulated GPU cannot run, or fail it if the environment requires that it can."""
    if reason := why_unsupported():
        if os.environ.get(REQUIRED):
            pytest.fail(f"{reason}; {REQUIRED} is set, so this test may not be skipped", pytrace=False)
        pytest.skip(reason)
