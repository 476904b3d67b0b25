"""What a worker tells the launcher about the exception that ends it. Does not import torch.

The launcher searches a worker's output for the error only if there is no such report.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from pipeline.errors import PeerLost, TooFewReplicas, UserError, one_line

GPU_ERROR = re.compile(r"(?:CUDA|HIP) error: .*|Cuda failure .*")  # matches torch's messages and NCCL's
OUTAGE_CLASS = re.compile(r"Timeout|Connect")  # requests, httpx and botocore do not subclass Python's own errors
BAD_SAMPLE = "BadSample"  # pseudo-class in a report: one sample cannot be read, although others can
_BAD_SAMPLE_ATTRIBUTE = "heturun_bad_sample"


class ErrorReport(NamedTuple):
    """The cause of a failure.

    Attributes:
        message: one line that names the cause.
        classes: the names of the exception's class and of its base classes; none for a native crash.
    """

    message: str
    classes: tuple[str, ...] = ()

    def is_a(self, *names: str) -> bool:
        """Return whether the exception is an instance of a class with one of these names."""
        return any(name in self.classes for name in names)

    @property
    def is_outage(self) -> bool:
        """Whether the exception is a timeout or a connection error."""
        return any(OUTAGE_CLASS.search(name) for name in self.classes)

    @property
    def line(self) -> str:
        """The error as it is shown to the user.

        >>> ErrorReport("7", ("KeyError", "LookupError")).line
        'KeyError: 7'
        """
        if not self.classes or self.is_a(UserError.__name__):
            return self.message
        if not self.message:
            return self.classes[0]
        return f"{self.classes[0]}: {self.message}"


def report_of(error: BaseException) -> ErrorReport:
    """Describe an exception, or the GPU error that has led to it."""
    gpu_error = find_gpu_error(error)
    if gpu_error is not None:
        return ErrorReport(GPU_ERROR.findall(str(gpu_error))[0].strip(), _class_names(gpu_error))
    for link in error_chain(error):
        if bad_sample_of(link):
            return ErrorReport(bad_sample_of(link), (*_class_names(error), BAD_SAMPLE))
    if isinstance(error, UserError):
        return ErrorReport(one_line(error), _class_names(error))
    first_line, _, _ = str(error).strip().partition("\n")
    return ErrorReport(first_line, _class_names(error))


def mark_bad_sample(error: object, text: str) -> None:
    """Attach the line that names a bad sample to an exception, which keeps its class, or to its wrapper."""
    vars(error)[_BAD_SAMPLE_ATTRIBUTE] = text


def bad_sample_of(error: object) -> str:
    """Return the line that `mark_bad_sample` has attached to an exception, or ""."""
    return str(vars(error).get(_BAD_SAMPLE_ATTRIBUTE, ""))


def error_chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception, and then the exceptions that have led to it."""
    seen = set()
    link: BaseException | None = error
    while link is not None and id(link) not in seen:
        seen.add(id(link))
        yield link
        link = link.__cause__ or link.__context__


def find_gpu_error(error: BaseException) -> BaseException | None:
    """Return the earliest error of this process's GPU in a chain of exceptions.

    A GPU error is sticky, so the code that cleans up after it raises further errors, among them the loss of a peer.
    """
    earliest = None
    for link in error_chain(error):
        may_quote_a_peer = isinstance(link, PeerLost | TooFewReplicas)
        if GPU_ERROR.search(str(link)) and not may_quote_a_peer:
            earliest = link
    return earliest


def _class_names(error: BaseException) -> tuple[str, ...]:
    return tuple(kind.__name__ for kind in type(error).__mro__ if issubclass(kind, BaseException))
