"""Make a worker's own GPU the current one before its script calls heturun. Does not import torch.

A script loads its model first. `model.cuda()` and a quantised `from_pretrained` use the current GPU, which would be
GPU 0 on every rank. Only the environment and the command line are known that early, so nothing is checked here, and
`World.select_device` makes the final choice.

A program that imports the hook for DDP chooses its GPU itself.
"""

import argparse
import dis
import os
import sys
import threading
import traceback
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

from pipeline.cluster.rank_info import MPI_VARIABLES, identify
from pipeline.core import patches
from pipeline.core.extra_arguments import ADDED_ARGS, USER_ARGS, arguments_in
from pipeline.core.import_hooks import when_imported
from pipeline.core.log import get_logger
from pipeline.core.tested_versions import missing_name
from pipeline.errors import UserError, attempt
from pipeline.placement import is_shape, shape_gpu_index

logger = get_logger(__name__)

_MPI_LOCAL_VARIABLES = (  # the local rank and size under Open MPI and MPICH
    ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
)
_HOOK_MODULE = "heturun.ddp"
_has_ended = threading.Event()


class ExpectedDevice(NamedTuple):
    """What a worker knows of its device at its start.

    Attributes:
        gpu: index of the GPU that the worker uses if it uses any; None if it has none, or cannot tell.
        trains_on_cpu: the flags put the worker on the CPU, which `device="cuda"` in the script may still change.
    """

    gpu: int | None = None
    trains_on_cpu: bool = False


def expected_device(environment: Mapping[str, str], argv: Sequence[str], *, gpus: int) -> ExpectedDevice:
    """Return the device of a worker that sees this many GPUs.

    Raises:
        UserError: the launcher's variables are invalid.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--device", nargs="?")
    parser.add_argument("--placement", nargs="?")
    words = [*arguments_in(environment, USER_ARGS), *argv, *arguments_in(environment, ADDED_ARGS)]
    flags, _ = parser.parse_known_args(words)
    if flags.device == "cpu" or not gpus:
        return ExpectedDevice(trains_on_cpu=True)

    # Asking MPI would wait for all other ranks.
    me = identify({name: value for name, value in environment.items() if name not in MPI_VARIABLES}, hostname="unknown")
    if me.placement is not None and not me.placement.is_shape:
        device = me.placement.workers()[me.rank].device
        if device.kind == "cpu":
            return ExpectedDevice(trains_on_cpu=True)
        return ExpectedDevice(device.index if device.index < gpus else None)
    has_unread_layout = me.placement is None and flags.placement is not None and not is_shape(flags.placement)
    if me.own_gpu or has_unread_layout:
        return ExpectedDevice()

    local_rank = me.local_rank
    workers = me.local_size
    if me.launcher not in ("heturun", "torchrun"):
        for rank_name, size_name in _MPI_LOCAL_VARIABLES:
            if rank_name in environment and size_name in environment:
                local_rank = int(environment[rank_name])
                workers = int(environment[size_name])
    gpu_under = partial(shape_gpu_index, local_rank=local_rank, workers=workers, gpus=gpus)
    return ExpectedDevice(gpu_under("cuda"), trains_on_cpu=gpu_under(flags.device or "auto") is None)


def select_gpu_early() -> None:
    """Select this worker's GPU as soon as CUDA starts, and make `TrainingArguments` report it.

    CUDA is not started here, since the script may still set its variables, fork, or use no GPU.
    """
    when_imported("torch.cuda", _select_when_started)
    when_imported("transformers.training_args", _adapt_training_arguments)


def _select_when_started(cuda: Any) -> None:
    if hasattr(cuda, "_lazy_call"):
        cuda._lazy_call(_select_expected_gpu)
    else:
        problem = missing_name("torch", "cuda._lazy_call").problem
        logger.warning(
            f"warning: all ranks will use GPU 0 as their current device until the job starts, since {problem}"
        )


def is_importing_hook() -> bool:
    """Return whether the import of heturun that is under way only leads to the hook's module."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if "importlib" in module:
            if frame.f_locals.get("name") == _HOOK_MODULE:
                return True
        elif module not in (__name__, "heturun"):
            # Under `from heturun import ddp`, only the importer's next instruction names the module.
            later = (entry for entry in dis.get_instructions(frame.f_code) if entry.offset > frame.f_lasti)
            following = next((entry for entry in later if entry.opname != "EXTENDED_ARG"), None)
            return following is not None and (following.opname, following.argval) == ("IMPORT_FROM", "ddp")
    return False


def end_early_selection() -> None:
    """Leave the current GPU to the job, which knows the script's keyword arguments too."""
    _has_ended.set()


def _expected_here() -> ExpectedDevice:
    gpus = sys.modules["torch.cuda"].device_count()
    expected = attempt(lambda: expected_device(os.environ, sys.argv[1:], gpus=gpus))
    return ExpectedDevice() if isinstance(expected, UserError) else expected  # joining the job reports the error


def _select_expected_gpu() -> None:
    if _has_ended.is_set() or _HOOK_MODULE in sys.modules:
        return
    gpu = _expected_here().gpu
    if gpu:  # GPU 0 is the current one already, unless the script has chosen another
        sys.modules["torch.cuda"].set_device(gpu)


def _adapt_training_arguments(module: Any) -> None:
    """Without a process group of Accelerate's, `TrainingArguments` would select GPU 0 and count all GPUs as its own."""
    stock_property = vars(module.TrainingArguments).get("_setup_devices")
    if not isinstance(stock_property, cached_property):
        return
    set_up_stock = stock_property.func

    def set_up_own_device(args: Any) -> Any:
        import torch

        with patches.NO_FIRST_GPU.applied(torch.cuda, set_device=lambda device: None):
            device = set_up_stock(args)
        if device.type != "cuda":
            return device
        state = args.distributed_state
        if state is None or state.distributed_type != "NO":  # Accelerate has a GPU for each rank, as under torchrun
            torch.cuda.set_device(device)
            return device
        if _expected_here().trains_on_cpu:
            state.device = torch.device("cpu")
        else:
            _select_expected_gpu()  # another thread may have started CUDA
            state.device = torch.device("cuda", torch.cuda.current_device())
        patches.DEVICE_OF_ARGUMENTS.set(args, _n_gpu=int(state.device.type == "cuda"))
        return state.device

    own_property = cached_property(set_up_own_device)
    own_property.__set_name__(module.TrainingArguments, "_setup_devices")
    patches.DEVICE_OF_ARGUMENTS.set(module.TrainingArguments, _setup_devices=own_property)
