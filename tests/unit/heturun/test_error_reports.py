"""How the cause of a failure is named: by the worker's report, or from the output of a native crash."""

import traceback

import pytest
import torch.distributed as dist

from heturun.launch.error_hints import remedy_for_output
from heturun.launch.supervisor.crash_output import find_cause
from heturun.launch.supervisor.faults import Cause, classify, error_of
from heturun.launch.supervisor.root_cause import RootCause
from pipeline.cluster.exit_handler import is_secondary, report_failures
from pipeline.core.error_report import report_of
from pipeline.errors import PeerLost, SampleReadError, TooFewReplicas, TrainingDiverged, UserError

ADVICE = """
Search for `cudaErrorECCUncorrectable' in https://docs.nvidia.com/cuda/cuda-runtime-api for more information.
CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be incorrect.
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.
"""
ECC = "CUDA error: uncorrectable ECC error encountered"
ILLEGAL = "CUDA error: an illegal memory access was encountered"
ASSERTION = "CUDA error: device-side assert triggered"
FRAMES = [f"frame #{number}: <unknown function> + 0x1098ec (0x7f01 in /lib/libc.so.6)" for number in range(40)]
OPEN_MPI = ["[w1:4711] *** Process received signal ***", "[w1:4711] Signal: Aborted (6)", "[w1:4711] [ 0] /lib/libc.so"]


def abort(error: str) -> list[str]:
    first = f"[rank1]:[E101 03:12:44.1 ProcessGroupNCCL.cpp:2057] watchdog thread terminated with exception: {error}"
    return [
        first,
        *ADVICE.splitlines(),
        *FRAMES,
        "terminate called after throwing an instance of 'c10::Error'",
        *OPEN_MPI,
    ]


def reported(error: Exception) -> RootCause:
    status = 2 if isinstance(error, UserError) else 1
    return RootCause(0, status, "".join(traceback.format_exception(error)), report_of(error))


def raised_during(first: Exception, second: Exception) -> Exception:
    second.__context__ = first
    return second


def test_cuda_errors_with_the_same_advice_are_different_failures():
    texts = [ILLEGAL, "CUDA error: unspecified launch failure", ASSERTION]
    assert [classify(reported(RuntimeError(text + ADVICE))).error for text in texts] == texts


def test_a_cuda_error_is_the_same_failure_whether_python_raises_it_or_the_watchdog_aborts():
    assert classify(reported(RuntimeError(ILLEGAL + ADVICE))) == classify(RootCause(0, 134, None), abort(ILLEGAL))


@pytest.mark.parametrize("later", [PeerLost("stage 1 went away"), dist.DistBackendError("aborted"), KeyError(3)])
def test_a_sticky_error_is_reported_and_not_what_the_clean_up_raises_after_it(later):
    error = raised_during(RuntimeError(ECC + ADVICE), later)
    assert report_of(error).line == f"RuntimeError: {ECC}"
    assert not is_secondary(error)
    assert classify(reported(error)).cause is Cause.DEVICE_FAILED


def test_only_the_first_traceback_of_a_sticky_error_is_printed(capsys):
    def forward():
        raise RuntimeError(ASSERTION + ADVICE)

    def clean_up():
        raise RuntimeError(ASSERTION + ADVICE)

    with pytest.raises(SystemExit), report_failures():
        try:
            forward()
        finally:
            clean_up()
    printed = capsys.readouterr().err
    assert "in forward" in printed and "in clean_up" not in printed


def test_an_assertion_of_a_kernel_is_explained_whether_python_raises_it_or_a_destructor_aborts():
    raised = reported(RuntimeError(ASSERTION + ADVICE)).message.splitlines()
    aborted = ["terminate called after throwing an instance of 'c10::AcceleratorError'", f"  what():  {ASSERTION}"]
    for lines in (raised, [*aborted, *ADVICE.splitlines(), *FRAMES[:19]]):
        assert "a token id or a label that is out of range" in remedy_for_output(lines, is_ddp=False)
    assert remedy_for_output(abort(ECC), is_ddp=False) is None


def test_the_gpu_error_of_a_peer_is_not_blamed_on_the_worker_that_quotes_it():
    assert is_secondary(PeerLost(f"pipeline 1 was lost: {ECC}"))
    assert classify(reported(TooFewReplicas(f"0 of 2 pipelines are left: {ECC}"))).cause is Cause.WORKER_LOST


@pytest.mark.parametrize(
    ("output", "line"),
    [
        (abort(ECC), ECC),
        ([*abort(ECC), *abort(ILLEGAL)], ECC),
        (["terminate called after throwing", "  what():  std::bad_alloc", *FRAMES], "std::bad_alloc"),
        (["Fatal Python error: Aborted", "Thread 0x7f (most recent call first):", '  File "a.py", line 3 in f'],
         "Fatal Python error: Aborted"),
        (["-" * 60, "libx is too old.", "Reinstall it.", "-" * 60], "libx is too old."),
        (["free(): invalid pointer", *OPEN_MPI], "free(): invalid pointer"),
        (["a.py:3: UserWarning: slow", "  warnings.warn(", *OPEN_MPI], None),
    ],
)  # fmt: skip
def test_a_native_crash_is_named_by_its_cause_and_never_by_a_frame_a_rule_or_advice(output, line):
    error = error_of(RootCause(0, 134, None), output)
    assert (error and error.line) == line


def test_an_error_before_heturun_was_called_is_read_from_its_traceback():
    output = ["[rank0]: Traceback (most recent call last):", '[rank0]:   File "a.py", line 3', "[rank0]:     open(x)"]
    output += ["[rank0]: PermissionError: [Errno 13] Permission denied: 'data'", "Please ask somebody."]
    assert find_cause(output).line == "PermissionError: [Errno 13] Permission denied: 'data'"
    assert classify(RootCause(0, 1, None), output).is_obstacle


@pytest.mark.parametrize(
    ("error", "cause", "is_obstacle", "counts"),
    [
        (KeyError(17), Cause.SCRIPT_FAILED, False, True),
        (ValueError("a bug\nthat once ran out of memory"), Cause.SCRIPT_FAILED, False, True),
        (FileNotFoundError(2, "gone"), Cause.SCRIPT_FAILED, True, True),
        (RuntimeError("Dataset not found or corrupted."), Cause.SCRIPT_FAILED, False, True),
        (MemoryError(), Cause.SCRIPT_FAILED, True, True),
        (UserError("no folder data/train"), Cause.USAGE_ERROR, True, True),
        (SampleReadError("sample 3 cannot be read"), Cause.SCRIPT_FAILED, True, False),
        (ConnectionResetError(), Cause.SCRIPT_FAILED, True, False),
        (TrainingDiverged("the loss is not finite"), Cause.DIVERGED, False, True),
        (RuntimeError("CUDA error: Invalid access of peer GPU memory over nvlink"), Cause.DEVICE_FAILED, True, True),
    ],
)
def test_reported_errors_are_told_apart(error, cause, is_obstacle, counts):
    assert classify(reported(error)).is_obstacle == (cause is not Cause.DIVERGED)
    fault = classify(reported(error), suspects_program=True)
    assert (fault.cause, fault.is_obstacle, bool(fault.error)) == (cause, is_obstacle, counts)


def test_running_out_of_memory_is_one_error_whatever_the_sizes():
    texts = ["Tried to allocate 20.00 MiB. Process 7 has 3 GiB.", "Tried to allocate 1.50 GiB."]
    assert len({classify(reported(RuntimeError(f"CUDA out of memory. {text}"))) for text in texts}) == 1


def test_a_silent_crash_counts_as_an_error_and_a_kill_does_not():
    assert classify(RootCause(0, 139, None)).error == "status 139"
    assert classify(RootCause(0, 137, None), ["KeyError: 3"]) == (Cause.WORKER_LOST, "", False, False, False)
