"""The kinds of failure that the recovery policy tells apart, and how a root cause is sorted into them."""

import re
import signal
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from heturun.launch.supervisor.crash_output import find_cause
from heturun.launch.supervisor.root_cause import SIGNALLED, USER_ERROR_STATUS, RootCause
from pipeline.core.error_report import BAD_SAMPLE, GPU_ERROR, ErrorReport
from pipeline.core.resume_rule import START_NEW_RUN

KILLED = tuple(128 + number for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1))
NOT_STARTED_STATUS = 127  # the command or its working directory is missing
# The errors of torch's allocators, of Python, and of the check at start-up.
OUT_OF_MEMORY = re.compile(
    r"out of memory|MemoryError|(can't|Cannot) allocate memory|bad_alloc|ALLOC_FAILED|needs? about .* of memory"
)
# The errors of CUDA and HIP that no program causes. An illegal address or a launch failure may be a kernel's bug.
BROKEN_DEVICE = re.compile(
    r"uncorrectable (ECC|NVLink) error|peer GPU memory over nvlink|busy or unavailable|fallen off the bus|GPU is lost"
    r"|(CUDA|HIP)( error:)? unknown error|no (CUDA|ROCm)-capable device|No (CUDA|HIP) GPUs are available"
    r"|system not yet initialized"
)
NO_USABLE_GPU = re.compile(r"the GPUs of \S+ cannot be used")
MISSING_DEVICE = re.compile(rf"gpu\d+ does not exist|invalid device ordinal|{NO_USABLE_GPU.pattern}")
# A file server or a network that is down fails all pipelines alike, and the same work may succeed later. Errors from
# native code have no exception class, so these phrases identify them.
OUTAGE = re.compile(
    r"no progress for|Stale file handle|Input/output error|Transport endpoint|timed out"
    r"|Connection\w*Error|operation timeout|remote process exited"
)
# torch's watchdog aborts any process that waits too long, even a healthy one. torch 2.16 has the last two wordings.
NCCL_TIMEOUT = re.compile(r"collective operation timeout|on rank \d+ due to timeout|NCCL operation timed out")
NO_PROGRESS = "no progress for"  # the message of a worker's own watchdog
USERS_TIMEOUT = "a timeout in metrics or callbacks"  # `Fault.error` of a timeout in the user's code


class Cause(Enum):
    """Why a pipeline or an attempt has ended before its training did."""

    DRAINED = auto()
    HOST_LOST = auto()
    UNREACHABLE = auto()  # a restart has not reached one of its hosts
    WORKER_LOST = auto()  # a worker was killed, or the others timed out
    DEVICE_FAILED = auto()
    SCRIPT_FAILED = auto()
    USAGE_ERROR = auto()
    DIVERGED = auto()  # the training loss has diverged
    HOST_DIFFERS = auto()  # a host's model, data or options differ from the job's


class Fault(NamedTuple):
    """A failure, as the policy sees it.

    Attributes:
        error: what identifies an error or a native crash, without numbers; "" for a kill, an outage, or a timeout
            other than `USERS_TIMEOUT`.
        may_pass: whether an error may go away by itself, if it keeps a job that has trained from starting.
        is_bad_sample: whether one sample cannot be read, although others can. `error` then keeps its numbers.
    """

    cause: Cause
    error: str = ""
    out_of_memory: bool = False
    may_pass: bool = False
    is_bad_sample: bool = False

    @property
    def is_obstacle(self) -> bool:
        """Whether the fault may go away by itself, if it keeps a job that has trained from starting."""
        return self.may_pass or self.cause in (Cause.UNREACHABLE, Cause.WORKER_LOST, Cause.DEVICE_FAILED)


def is_stop(verdict: RootCause) -> bool:
    """Return whether a worker has failed only because the coordinator had stopped the job."""
    return verdict.error is not None and verdict.error.is_a("TooFewReplicas")


def is_timeout(error: ErrorReport) -> bool:
    """Return whether a worker has timed out waiting for other ranks, for its GPU or for its own step."""
    return error.is_a("PeerOverdue") or bool(NCCL_TIMEOUT.search(error.line)) or NO_PROGRESS in error.line


def error_of(verdict: RootCause, stderr: Sequence[str] = ()) -> ErrorReport | None:
    """Return the error that a rank has reported, else the error named in its message or its last output."""
    if verdict.error is not None:
        return verdict.error
    if verdict.message is not None:
        return find_cause(verdict.message.splitlines())
    if verdict.exited == SIGNALLED + signal.SIGKILL:  # the output of a killed rank explains nothing
        return None
    return find_cause(stderr, was_signalled=(verdict.exited or 0) > SIGNALLED)


def classify(
    verdict: RootCause,
    stderr: Sequence[str] = (),
    *,
    secondary: bool = False,
    has_started: bool = True,
    differs: bool = False,
    is_restart: bool = False,
    suspects_program: bool = False,
    has_begun_validation: bool = False,
) -> Fault:
    """Return the kind of a failure.

    Args:
        stderr: the rank's last output, which is used if the rank has reported no error.
        secondary: no process has failed by itself.
        has_started: all processes had started.
        differs: the rank has found that its program is not the job's.
        is_restart: the job has run before, so a missing host or device is no mistake in its command.
        suspects_program: the program may have a bug although it has trained, as after an edit. Then only the lack of a
            file or of memory may pass (go away by itself); otherwise any error may.
        has_begun_validation: the rank has resumed, and has begun the validation that its checkpoint lacks. Then only an
            outage or the lack of memory may pass.
    """
    if secondary and is_restart and not has_started:
        return Fault(Cause.UNREACHABLE)
    if verdict.hang is not None and verdict.hang.users_code:
        return Fault(Cause.WORKER_LOST, USERS_TIMEOUT)
    if secondary or is_stop(verdict) or verdict.exited in (None, *KILLED):
        return Fault(Cause.WORKER_LOST)

    error = error_of(verdict, stderr) or ErrorReport("")
    if verdict.hang is not None:
        has_waited_for_others = bool(verdict.hang.suspects) and verdict.rank not in verdict.hang.ranks
        if has_waited_for_others or NCCL_TIMEOUT.search(error.line):
            return Fault(Cause.WORKER_LOST)
    identity = _identity(error) or f"status {verdict.exited}"
    out_of_memory = OUT_OF_MEMORY.search(error.line) is not None
    if BROKEN_DEVICE.search(error.line) or (is_restart and MISSING_DEVICE.search(error.line)):
        return Fault(Cause.DEVICE_FAILED, identity)
    if differs and not out_of_memory:
        return Fault(Cause.HOST_DIFFERS)
    if error.is_a("TrainingDiverged"):
        return Fault(Cause.DIVERGED, identity)

    cause = Cause.USAGE_ERROR if verdict.exited == USER_ERROR_STATUS else Cause.SCRIPT_FAILED
    if START_NEW_RUN in error.message:  # the checkpoint belongs to another run, and waiting cannot change that
        return Fault(cause, identity)
    if error.is_a(BAD_SAMPLE) and not out_of_memory:
        return Fault(cause, re.sub(r"0x\w+", "", error.message), is_bad_sample=True)
    if error.is_a("SampleReadError") or error.is_outage or OUTAGE.search(error.line):
        return Fault(cause, may_pass=True)
    if has_begun_validation:
        return Fault(cause, identity, out_of_memory, may_pass=out_of_memory)
    lacks_file = error.is_a("OSError", "ModuleNotFoundError")
    lacks_resource = out_of_memory or lacks_file or verdict.exited in (USER_ERROR_STATUS, NOT_STARTED_STATUS)
    return Fault(cause, identity, out_of_memory, may_pass=lacks_resource or not suspects_program)


def _identity(error: ErrorReport) -> str:
    """Return the part of an error that is the same whenever it recurs, whether from Python or a native thread."""
    if OUT_OF_MEMORY.search(error.line):  # the rest lists sizes and processes
        return "out of memory"
    text = error.message if GPU_ERROR.match(error.message) else error.line
    return re.sub(r"0x\w+|\d+", "", text)
