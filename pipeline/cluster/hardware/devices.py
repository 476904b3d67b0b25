"""Choose the device that a worker computes on, from the layout and `--device`.

    --device     a shape such as 2x2                           a layout of gpu(...) and cpu(...)
    not given    CPUs                                          as written
    cpu          CPUs                                          CPUs
    cuda         GPUs, shared if there are fewer than workers  as written
    auto         GPUs if every worker gets its own, else CPUs  as written

Each host decides for its own workers. GPUs that torch cannot use are an error, except that `auto` warns and takes CPUs.
On a host without GPUs, workers that ask for a GPU run on CPUs after a warning. A worker to which srun has given
a GPU of its own (--gpus-per-task) takes that GPU, whatever index the layout names.
"""

import os
import re
import warnings
from dataclasses import dataclass
from typing import Any, cast

import torch

from pipeline.cluster.hardware import nvidia
from pipeline.cluster.hardware.gpus import count_gpus, count_rocm_gpus
from pipeline.cluster.rank_info import RankInfo
from pipeline.core.config.base import FIT
from pipeline.core.config.training import ComputeConfig
from pipeline.core.io.formatting import plural
from pipeline.errors import UserError, one_line
from pipeline.placement import Placement, shape_gpu_index

CPU = torch.device("cpu")


@dataclass(frozen=True)
class DeviceChoice:
    """A worker's device, and the line that this worker prints about it for its host, if any."""

    device: torch.device = CPU
    shared: bool = False  # whether several workers use one GPU
    info: str = ""
    warning: str = ""


def cuda_device_count() -> int:
    """Return the number of GPUs that torch can initialise."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # `cuda_problem` gives the reason, with a remedy
        return torch.cuda.device_count() if torch.cuda.is_available() else 0


def gpu_vendor() -> str:
    """Return the maker of the GPUs that this build of torch calls `cuda`."""
    return "NVIDIA" if torch.version.hip is None else "AMD"


def cuda_problem(indices: range) -> str:
    """Return why torch cannot use these GPUs and what to install, or "" if it can or if the host has no GPU."""
    count = cuda_device_count()
    cuda = torch.version.cuda
    if count:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            capabilities = [torch.cuda.get_device_capability(index) for index in indices if index < count]
        architectures = torch.cuda.get_arch_list()
        if all(nvidia.has_kernels(architectures, capability) for capability in capabilities):
            return ""
        driver = next((gpu.driver for gpu in nvidia.query_gpus(os.environ)), None)
        problem = nvidia.wheel_problem(cuda, None, capabilities, architectures)
        return f"{problem}; {nvidia.wheel_remedy(driver, capabilities)}"
    if count_rocm_gpus(os.environ):
        return f"{_init_error()}; check that rocminfo lists them, and that ROCm {torch.version.hip} supports them"
    if not nvidia.count_gpus(os.environ):
        return ""
    gpus = nvidia.query_gpus(os.environ)
    driver = gpus[0].driver if gpus else None
    capabilities = [gpu.capability for gpu in gpus if gpu.capability]
    remedy = nvidia.wheel_remedy(driver, capabilities)
    if problem := nvidia.wheel_problem(cuda, driver, capabilities):
        return f"{problem}; {remedy}"
    error = _init_error()
    for number, known_remedy in nvidia.INIT_REMEDIES.items():
        if f"Error {number}:" in error:
            return f"{error}; {known_remedy}"
    if not gpus:
        return f"{error}; check that nvidia-smi works; if the driver is too old for CUDA {cuda}, {remedy}"
    return f"{error}; driver {driver} supports CUDA {cuda}, so check nvidia-smi and CUDA_VISIBLE_DEVICES"


def _init_error() -> str:
    """Return why CUDA does not start: CUDA's own error if torch quotes one, else the first sentence of torch's."""
    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except (RuntimeError, AssertionError) as error:
        message = one_line(error)
        quoted = re.search(r"Error \d+: .*", message)
        reason = quoted[0] if quoted else message
        return reason.partition(". ")[0]
    return "CUDA finds no device"


def layout_device(placement: Placement, rank: int) -> DeviceChoice:
    """Return a worker's device as its layout names it, or the CPU where torch has no such GPU. Nothing is checked."""
    device = placement.workers()[rank].device
    if device.kind == "cpu" or device.index >= cuda_device_count():
        return DeviceChoice()
    users = sum(other == device for row in placement.stages for other in row)
    return DeviceChoice(torch.device("cuda", device.index), shared=users > 1)


def choose_device(option: str | None, placement: Placement, me: RankInfo) -> DeviceChoice:
    """Return the device of worker `me` under `--device option`.

    Raises:
        UserError: the requested GPU is not among this host's GPUs, or torch cannot use it.
    """
    if option == "cpu":
        return _reported(me, info=f"--device cpu: {plural(me.local_size, 'worker')} on the CPUs of {me.host}")
    on_gpu = placement.workers()[me.rank].device.kind == "gpu" or (option is not None and placement.is_shape)
    if me.own_gpu and on_gpu and cuda_device_count():
        return _choose_own_gpu(option, me)
    if option is not None and placement.is_shape:
        return _choose_for_shape(option, me)
    if placement.workers()[me.rank].device.kind == "gpu":
        return _choose_layout_gpu(option, placement, me)
    if option is not None:
        return _reported(me, info=_layout_line(option, placement))
    gpus = (count_gpus(os.environ) or _quiet_device_count()) if placement.is_shape and me.local_rank == 0 else 0
    hint = f"{placement.name} runs on CPUs, but {me.host} has {plural(gpus, 'GPU')}; pass --device cuda to use GPUs"
    return DeviceChoice(info=hint if gpus else "")


def _quiet_device_count() -> int:
    """Ask torch for GPUs that `count_gpus` cannot see, such as AMD's under WSL2."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return torch.cuda.device_count()


def _choose_own_gpu(option: str | None, me: RankInfo) -> DeviceChoice:
    if problem := cuda_problem(range(1)):
        if option == "auto":
            return DeviceChoice(warning=f"warning: rank {me.rank} runs on CPUs: its GPU cannot be used: {problem}")
        raise UserError(_unusable(me, problem))
    line = (
        f"--device {option}: {plural(me.local_size, 'worker')} on {me.host}, each using the GPU that Slurm assigned "
        "to it"
    )
    return DeviceChoice(torch.device("cuda", 0), info=line if option is not None and me.local_rank == 0 else "")


def _choose_for_shape(option: str, me: RankInfo) -> DeviceChoice:
    workers = me.local_size
    gpus = cuda_device_count()
    on_cpus = f"--device {option}: {plural(workers, 'worker')} on the CPUs of {me.host}"
    if problem := cuda_problem(range(workers)):
        if option == "auto":
            return _reported(me, warning=f"warning: {on_cpus}, whose GPUs cannot be used: {problem}")
        raise UserError(_unusable(me, problem))
    if not gpus and option == "cuda":
        return _reported(me, warning=f"warning: {on_cpus}, which has no GPU")
    index = shape_gpu_index(option, me.local_rank, workers=workers, gpus=gpus)
    if index is None:
        reason = f"only {plural(gpus, 'GPU')}; pass --device cuda to share GPUs" if gpus else "no GPU"
        return _reported(me, info=f"{on_cpus}, which has {reason}")
    used = min(gpus, workers)
    names = ", ".join(dict.fromkeys(torch.cuda.get_device_name(gpu_index) for gpu_index in range(used)))
    sharing = "; they share GPUs, so tensors are sent through host memory, not NCCL" if workers > gpus else ""
    line = f"--device {option}: {plural(workers, 'worker')} on {plural(used, 'GPU')} of {me.host} ({names}){sharing}"
    return DeviceChoice(torch.device("cuda", index), shared=workers > gpus, info=line if me.local_rank == 0 else "")


def _choose_layout_gpu(option: str | None, placement: Placement, me: RankInfo) -> DeviceChoice:
    workers = placement.workers()
    device = workers[me.rank].device
    gpus = cuda_device_count()
    problem = cuda_problem(range(device.index, device.index + 1))
    if problem and option != "auto":
        raise UserError(_unusable(me, problem))
    if problem or not gpus:
        first = next(peer.rank for peer in workers if (peer.device.host, peer.device.kind) == (device.host, "gpu"))
        reason = f"the GPUs of {me.host} cannot be used" if problem else f"CUDA is unavailable on {me.host}"
        warning = f"warning: {reason}, so the GPU workers that layout {placement.name} places there run on CPUs"
        reports = me.rank == first or bool(problem and gpus)  # where torch starts, only some GPUs may lack kernels
        return DeviceChoice(warning=f"{warning}; {problem}".removesuffix("; ") if reports else "")
    if device.index >= gpus:
        raise UserError(
            f"{device} does not exist: {me.host} has {gpus} GPUs; "
            "choose a --placement that fits them, let workers share one with shared=True, or pass --device cpu"
        )
    chosen = layout_device(placement, me.rank)
    info = _layout_line(option, placement) if option is not None and me.local_rank == 0 else ""
    return DeviceChoice(chosen.device, chosen.shared, info=info)


def _layout_line(option: str, placement: Placement) -> str:
    on_gpus = sum(worker.device.kind == "gpu" for worker in placement.workers())
    return (
        f"--device {option}: layout {placement.name} specifies the devices: {plural(on_gpus, 'worker')} on GPUs and "
        f"{placement.size - on_gpus} on CPUs"
    )


def _unusable(me: RankInfo, problem: str) -> str:
    return f"the GPUs of {me.host} cannot be used: {problem}; alternatively, pass --device cpu to run on CPUs"


def _reported(me: RankInfo, *, info: str = "", warning: str = "") -> DeviceChoice:
    """Return the CPU, with a line that only the host's first worker prints."""
    return DeviceChoice(info=info, warning=warning) if me.local_rank == 0 else DeviceChoice()


def configure_cuda(config: ComputeConfig) -> None:
    """Set torch's process-wide switches from `--tf32` and `--cudnn-benchmark`.

    A program that has asked torch for deterministic algorithms gets no benchmarking, whose choices vary between runs.
    """
    matmul = torch.backends.cuda.matmul
    cudnn = cast(Any, torch.backends.cudnn)
    tf32 = config.tf32
    if tf32 != "auto":
        # torch has old and new switches, and raises where they disagree. The new ones inherit unless they are set.
        if tf32 != "on":
            torch.set_float32_matmul_precision("highest")  # also resets oneDNN's switch, which torch compares
        matmul.allow_tf32 = tf32 == "on"
        cudnn.allow_tf32 = tf32 != "off"
        cudnn.conv.fp32_precision = cudnn.rnn.fp32_precision = "ieee" if tf32 == "off" else "tf32"
    elif config.task != FIT and matmul.fp32_precision == "none":  # the script has not chosen; cuDNN's default is TF32
        matmul.allow_tf32 = True
    if config.cudnn_benchmark != "auto":
        deterministic = cudnn.deterministic or torch.are_deterministic_algorithms_enabled()
        cudnn.benchmark = config.cudnn_benchmark == "on" and not deterministic
