"""The properties of the stand-in's devices, and how processes are started on it."""

import math
import os
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from functools import partial, update_wrapper
from typing import Any

from tests import simulated_gpu
from tests.cuda_stand_in.build import LIBRARY, library_directory
from tests.cuda_stand_in.ideal_host import call_with_waits


@dataclass(frozen=True, kw_only=True)
class Hardware:
    """Eight equal devices, and the links between them.

    Attributes:
        memory_bytes: an allocation beyond it fails.
        link_bytes_per_s, latency_s: of each direction between two devices.
        transfer_sms: of a device's 108, that an NCCL kernel holds unless `max_ctas` is lower; 16 with NVLink.
        matmul_flops: the speed of a plain product of two float32 matrices. No other kernel takes time.
        ideal_host: all work counts as launched at time 0, and the host does not wait for the devices' clock. The times
            between CUDA events are then exact, however busy the machine is, if `transfer_sms` is 0.
    """

    memory_bytes: int = 40 << 30
    link_bytes_per_s: float = math.inf
    latency_s: float = 0.0
    transfer_sms: int = 2
    matmul_flops: float = math.inf
    ideal_host: bool = False

    def environment(self) -> dict[str, str]:
        """Return the variables under which any command runs on the stand-in."""
        fields = {f"STAND_IN_{name.upper()}": str(float(value)) for name, value in asdict(self).items()}
        return _loader_environment() | fields | {"STAND_IN_DIRECTORY": str(library_directory())}


DEFAULT = Hardware()


def _loader_environment() -> dict[str, str]:
    directory = library_directory()
    search_path = filter(None, (str(directory), os.environ.get("LD_LIBRARY_PATH")))
    return {"LD_PRELOAD": str(directory / LIBRARY), "LD_LIBRARY_PATH": os.pathsep.join(search_path)}


def run_ranks(
    ranks: int,
    function: Callable[..., Any],
    *args: Any,
    hardware: Hardware = DEFAULT,
    env: Mapping[str, str] | None = None,
    **options: Any,
) -> list[Any]:
    """Return `function(*args)` from each rank, as `simulated_gpu.run_ranks` does."""
    # An import that asks whether CUDA is available must not start it before the fork.
    server_env = _loader_environment() | {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
    env = {**hardware.environment(), "CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7", **(env or {})}
    if hardware.ideal_host:
        function = update_wrapper(partial(call_with_waits, function), function)  # the server preloads its module
    return simulated_gpu.run_ranks(ranks, function, *args, machine=None, env=env, server_env=server_env, **options)
