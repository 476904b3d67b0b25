"""Give each stage one GPU, from the GPUs that the script names, if it names any. Does not import torch."""

import os
import sys
from collections.abc import Mapping
from typing import Any

from pipeline.cluster.hardware.gpus import count_gpus
from pipeline.cluster.hardware.nvidia import visible_devices
from pipeline.cluster.rank_info import RankInfo
from pipeline.core import patches
from pipeline.core.log import get_logger
from pipeline.core.program_code import FRAMEWORKS, is_users_file

logger = get_logger(__name__)

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
SCRIPTS_GPUS = "HETURUN_SPLIT_SCRIPTS_GPUS"  # the script's last assignment to CUDA_VISIBLE_DEVICES
GIVEN_GPUS = "HETURUN_SPLIT_GIVEN_GPUS"  # the GPUs that the worker was started with, for its children


def own_gpu(me: RankInfo, environment: Mapping[str, str], *, gpus: int) -> str | None:
    """Return the CUDA_VISIBLE_DEVICES that leaves a worker its own GPU out of `gpus`; None means no change."""
    if not gpus or me.own_gpu:
        return None
    position = me.local_rank if me.placement is None else me.placement.workers()[me.rank].device.index
    index = position % gpus
    return environment[VISIBLE_GPUS].split(",")[index] if VISIBLE_GPUS in environment else str(index)


def gpu_for_script(me: RankInfo, wanted: str, given: str) -> str:
    """Return a stage's GPU among the script's GPUs, or among the GPUs `given` to heturun if the script has too few."""
    names = visible_devices({VISIBLE_GPUS: wanted})
    if not names:
        return wanted
    if len(names) < me.local_size and given:
        names = given.split(",")
    return names[me.local_rank % len(names)]


def keep_to_own_gpu(me: RankInfo) -> None:
    """Let torch and the driver see one GPU, whatever the script assigns to CUDA_VISIBLE_DEVICES."""
    gpu = own_gpu(me, os.environ, gpus=count_gpus(os.environ))
    if gpu is None:
        return
    given = os.environ.setdefault(GIVEN_GPUS, os.environ.get(VISIBLE_GPUS, ""))
    os.environ[VISIBLE_GPUS] = gpu
    own_gpus = {gpu}  # the values that this stage has had
    environ_class: Any = type(os.environ)
    stock_assign = environ_class.__setitem__
    stock_contains = environ_class.__contains__
    stock_get = environ_class.get
    stock_update = environ_class.update
    stock_putenv = os.putenv

    def put(gpu: str) -> None:
        own_gpus.add(gpu)
        with patches.OWN_GPU.applied(os, putenv=stock_putenv):
            stock_assign(os.environ, VISIBLE_GPUS, gpu)

    def choose(wanted: str) -> None:
        cuda = sys.modules.get("torch.cuda")
        is_written_back = SCRIPTS_GPUS in os.environ and wanted == os.environ.get(VISIBLE_GPUS)
        if is_written_back or getattr(cuda, "_initialized", False):  # the driver has already read the variable
            return
        os.environ[SCRIPTS_GPUS] = wanted
        put(gpu_for_script(me, wanted, given))
        if 0 < len(visible_devices({VISIBLE_GPUS: wanted}) or ()) < me.local_size:
            outcome = (
                f"the stages instead use {given}, the value that heturun was started with"
                if given
                else "they share a GPU; list more GPUs in the script, or set the variable when you start heturun"
            )
            logger.warning(
                f"warning: --split: the script sets {VISIBLE_GPUS}={wanted} for {me.local_size} stages, so {outcome}"
            )

    def assign(environ: Any, key: Any, value: Any) -> None:
        if key == VISIBLE_GPUS:
            choose(value)
        else:
            stock_assign(environ, key, value)

    def putenv(key: Any, value: Any) -> None:
        if os.fsdecode(key) == VISIBLE_GPUS:
            choose(os.fsdecode(value))
        else:
            stock_putenv(key, value)

    def contains(environ: Any, key: Any) -> bool:
        is_only_ours = key == VISIBLE_GPUS and not given and SCRIPTS_GPUS not in os.environ
        return not is_only_ours and bool(stock_contains(environ, key))

    def setdefault(environ: Any, key: Any, value: Any) -> Any:
        if key not in environ:
            environ[key] = value
        return environ[key]

    def get(environ: Any, key: Any, default: Any = None) -> Any:
        """Hide the stage's GPU, which a script with default GPUs would mistake for the user's choice."""
        if key == VISIBLE_GPUS and key not in environ and _is_of_script(sys._getframe(1)):
            return default
        return stock_get(environ, key, default)

    def update(environ: Any, other: Any = (), /, **named: Any) -> None:
        values = dict(other, **named)
        if GIVEN_GPUS in values and values.get(VISIBLE_GPUS) in own_gpus:  # a copy of the environment is put back
            put(values.pop(VISIBLE_GPUS))
        stock_update(environ, values)

    patches.OWN_GPU.set(
        environ_class, __setitem__=assign, __contains__=contains, setdefault=setdefault, get=get, update=update
    )
    patches.OWN_GPU.set(os, putenv=putenv)


def _is_of_script(frame: Any) -> bool:
    if frame.f_globals is vars(os):  # `getenv`
        frame = frame.f_back
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    if package in FRAMEWORKS:
        return False
    return package == "__main__" or is_users_file(frame.f_code.co_filename)
