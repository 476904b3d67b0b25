"""Find the cause of a failure in the last output of a process that has reported no error, as after a native crash.

The cause is the first of these that the output contains:

1. the first error of CUDA, then of NCCL, since such errors stick and are repeated;
2. the exception of the last Python traceback, unless a signal has ended the process;
3. the message of an uncaught C++ exception, of a failed assertion or of a fatal error in Python;
4. the first line of a message between two horizontal rules, if the output ends with such a message;
5. the last line that is not a stack frame, a rule, a warning or torch's standard advice.
"""

import builtins
import re
from collections.abc import Sequence

from pipeline.core.error_report import GPU_ERROR, ErrorReport

RANK_PREFIX = re.compile(r"^\[rank\d+\]: ?")  # torch.distributed's prefix on the lines of a traceback
NCCL_ERROR = re.compile(r"NCCL error.*|Watchdog caught collective operation timeout.*|Aborting process on rank \d+ .*")
TRACEBACK = "Traceback (most recent call last):"
EXCEPTION = re.compile(r"(?:[\w<>]+\.)*(\w+)(?:: (.*))?")
FATAL = re.compile(r"what\(\):\s+(.*)|(.*Assertion .* failed.*)|(Fatal Python error: .*)")
RULE = re.compile(r"\s*[-=*_#~+]{8,}\s*")
NO_CAUSE = (
    # stack frames of torch, Python, glibc and Open MPI, with their headings
    re.compile(r"^\s*(frame #\d+|#\d+ +0x|File \".*\", line|<omitting|Exception raised from|\S+\(\S*\) ?\[0x)"),
    re.compile(r"^(Traceback \(most|(Current t|T)hread 0x|Extension modules:|Stack \(most|terminate called)"),
    re.compile(r"^\[\S+:\d+\] (\[ ?\d+\]|\*\*\*|Signal|Associated errno|Failing at address)"),
    # advice
    re.compile(r"CUDA_LAUNCH_BLOCKING|TORCH_USE_(CUDA|HIP)_DSA|AMD_SERIALIZE_KERNEL|might be asynchronously reported"),
    re.compile(r"^Search for `\w+' in http|^Device-side assertion"),
    re.compile(r"^warning: |^WARNING: |Warning: |^\s+warnings\.warn\("),
    re.compile(rf"^{RULE.pattern}$|^\s*$"),
)


def find_cause(output: Sequence[str], *, was_signalled: bool = False) -> ErrorReport | None:
    """Return the line that names the cause, or None if no line can.

    >>> find_cause(["-" * 20, "libx is too old.", "Please upgrade.", "-" * 20]).line
    'libx is too old.'
    """
    lines = [RANK_PREFIX.sub("", line) for line in output if line.strip()]
    for pattern in (GPU_ERROR, NCCL_ERROR):
        for line in lines:
            match = pattern.search(line)
            if match is not None and may_name_a_cause(line):
                return ErrorReport(match[0].strip())
    exception = None if was_signalled else _last_exception(lines)
    if exception is not None:
        return exception
    for line in lines:
        match = FATAL.search(line)
        if match is not None:
            return ErrorReport(next(filter(None, match.groups()), line).strip())
    for line in [*_last_framed_message(lines), *reversed(lines)]:
        if may_name_a_cause(line):
            return ErrorReport(line.strip())
    return None


def may_name_a_cause(line: str) -> bool:
    """Return whether a line is anything but a stack frame, a rule, a warning or standard advice."""
    return not any(pattern.search(line) for pattern in NO_CAUSE)


def _last_exception(lines: Sequence[str]) -> ErrorReport | None:
    """Return the exception of the last traceback. Base classes are known only for built-in exceptions."""
    starts = [index for index, line in enumerate(lines) if line.startswith(TRACEBACK)]
    if not starts:
        return None
    for line in lines[starts[-1] + 1 :]:
        match = EXCEPTION.fullmatch(line.rstrip())
        if match is None:
            continue
        classes: tuple[str, ...] = (match[1],)
        built_in = getattr(builtins, match[1], None)
        if isinstance(built_in, type):
            classes = tuple(kind.__name__ for kind in built_in.__mro__)
        return ErrorReport(match[2] or "", classes)
    return None


def _last_framed_message(lines: Sequence[str]) -> Sequence[str]:
    rules = [index for index, line in enumerate(lines) if RULE.fullmatch(line)]
    if len(rules) < 2 or rules[-1] != len(lines) - 1:
        return []
    return lines[rules[-2] + 1 : rules[-1]]
