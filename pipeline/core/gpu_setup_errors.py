"""Recognise the errors of libraries that mean that a host with GPUs is not set up, and give their remedies."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from pipeline.errors import UserError

# Triton finds no compiler, or the one that it runs fails on its first C module, as it does without Python.h.
_NO_COMPILER = re.compile(r"Failed to find C(\+\+)? compiler|Python\.h|Command .*(cuda|hip)_utils.* non-zero exit")
# ncclRemoteError is left out: it only means that a peer has exited.
_NCCL_CANNOT_START = re.compile(r"nccl(System|UnhandledCuda|Internal)Error|unhandled (system|cuda) error")


def missing_compiler(error: BaseException | str) -> str | None:
    """Return the problem and its remedy, if this error comes from a missing C compiler or Python's missing headers."""
    if _NO_COMPILER.search(str(error)) is None:
        return None
    return (
        "Triton's GPU kernels, which TRL's losses use, need a C compiler and Python's headers, but one of them is "
        "missing on this host; on Debian and Ubuntu, run apt install gcc python3-dev"
    )


@contextmanager
def starting_nccl() -> Iterator[None]:
    """Turn a failure of the first NCCL operations, which the body runs, into a `UserError` with the usual remedies."""
    try:
        yield
    except RuntimeError as error:
        text = " ".join(f"{error} {error.__cause__ or ''}".split())
        failure = _NCCL_CANNOT_START.search(text)
        if failure is None:
            raise
        raise UserError(
            f"NCCL cannot start ({text[failure.start() :]:.200}); in a container, use docker run --shm-size 1g or set "
            "NCCL_SHM_DISABLE=1; under WSL2, set NCCL_P2P_DISABLE=1 too; NCCL_DEBUG=INFO shows the cause, and "
            "--backend gloo runs the stages without NCCL"
        ) from error
