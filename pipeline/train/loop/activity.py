"""Find out what a stalled worker is doing, for hang reports.

The current action is not enough: a load also exchanges counts with the replicas, callbacks follow an update, and a save
runs between two programs. So the training thread's stack is read when the launcher asks, which costs a step nothing.
"""

import sys
import traceback
from contextlib import suppress
from types import FrameType

from pipeline.cluster.exit_handler import is_secondary
from pipeline.core.progress import is_in_users_code
from pipeline.core.worker_status import STILL_S, Activity, WorkerStatus
from pipeline.stage.gpu_progress import GpuProgress

# The innermost frame in one of these packages or modules decides. The user's model, data set and callbacks are in none
# of them, and so count as the code that has called them.
ACTIVITIES = {
    "pipeline.checkpointing": Activity.SAVES,
    "pipeline.cluster": Activity.WAITS,
    "pipeline.cluster.snapshots": Activity.SAVES,
    "pipeline.coordination": Activity.WAITS,
    "pipeline.datasets": Activity.LOADS,
    "pipeline.export": Activity.SAVES,
    "pipeline.hetero.emulator.nccl": Activity.WAITS,
    "pipeline.hetero.straggler": Activity.COMPUTES,
    "pipeline.loading": Activity.LOADS,
    "pipeline.loading.batch_dispatch": Activity.WAITS,
    "pipeline.replan": Activity.SAVES,
    "pipeline.replicas": Activity.WAITS,
    "pipeline.report": Activity.LOGS,
    "pipeline.stage": Activity.COMPUTES,
    "pipeline.train": Activity.OTHER,
    "pipeline.train.evaluation": Activity.CALLS_BACK,
    "pipeline.train.saving": Activity.SAVES,
    "pipeline.transport": Activity.WAITS,
    "torch.distributed": Activity.WAITS,
    "torch.distributed.checkpoint": Activity.SAVES,
    "torch.serialization": Activity.SAVES,
    "torch.utils.data": Activity.LOADS,
    "transformers.trainer_callback": Activity.CALLS_BACK,
}
# A frame in one of these modules, at any depth, belongs to a compilation. Compiled code runs without them.
COMPILERS = (
    *("torch._dynamo.convert_frame", "torch._inductor.async_compile", "torch._inductor.codecache"),
    *("torch._inductor.graph", "torch.utils.cpp_extension", "triton.compiler.compiler"),
)


def with_activity(status: WorkerStatus, thread: int, gpu: GpuProgress | None) -> WorkerStatus:
    """Add what the training `thread` and its GPU are doing, if the worker is stalled. Any thread may call it."""
    if status.seconds < STILL_S:
        return status
    frame = sys._current_frames().get(thread)
    if frame is None:
        return status
    activity = Activity.WAITS if _has_lost_a_peer(thread) else activity_of(frame)
    if activity is not Activity.WAITS and is_in_users_code(thread):  # the user's code may itself save or load data
        activity = Activity.CALLS_BACK
    if activity is Activity.COMPUTES and any(map(_compiles, sys._current_frames().values())):
        activity = Activity.COMPILES  # on a GPU, a thread of autograd compiles the backward pass
    status = status._replace(activity=activity, line=f"{frame.f_code.co_filename}:{frame.f_lineno}")
    if gpu is not None:
        with suppress(RuntimeError):  # a GPU error, which the training thread gets too
            is_busy, begun = gpu.read()
            return status._replace(is_gpu_busy=is_busy, begun=begun)
    return status


def activity_of(innermost: FrameType) -> Activity:
    """Return the activity of a stack."""
    if _compiles(innermost):
        return Activity.COMPILES
    frames = [frame for frame, _ in traceback.walk_stack(innermost)]
    if any(map(_imports_torch, frames)):  # a frame that imports `torch.distributed`, say, waits for nobody
        return Activity.OTHER
    for frame in frames:
        module = _module_of(frame)
        while module:
            if module in ACTIVITIES:
                return ACTIVITIES[module]
            module, _, _ = module.rpartition(".")
    return Activity.OTHER


def _module_of(frame: FrameType) -> str:
    return frame.f_globals.get("__name__") or ""


def _compiles(innermost: FrameType) -> bool:
    frames = (frame for frame, _ in traceback.walk_stack(innermost))
    return any(_module_of(frame) in COMPILERS and not _imports_torch(frame) for frame in frames)


def _imports_torch(frame: FrameType) -> bool:
    return frame.f_code.co_name == "<module>" and _module_of(frame).startswith("torch.")


def _has_lost_a_peer(thread: int) -> bool:
    """Return whether a thread is cleaning up after a failed wait, as when it closes its loaders after a timeout."""
    handled = sys._current_exceptions().get(thread)
    return handled is not None and is_secondary(handled)
