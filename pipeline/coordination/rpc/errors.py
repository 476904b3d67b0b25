"""The results and exceptions that the coordinator's replies become for the caller.

Refusal("too few", "1 of 3 pipelines is left ...") ──► error_of ──► TooFewReplicas("1 of 3 pipelines is left ...")
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.messages import Hello, Refusal
from pipeline.errors import Fenced, PeerTimeout, TooFewReplicas, UserError


class JobOver(RuntimeError):
    """The other pipelines finished the job while this one was away."""


class Replaced(RuntimeError):
    """A newer incarnation has replaced this process, which must exit."""


class Welcome(NamedTuple):
    """Where a worker starts or resumes.

    Attributes:
        late: the job is already running, so the worker must copy state first.
        step: the last step after which all live replicas synchronised.
        reopenings: how often the segment has been reopened.
    """

    generation: int
    late: bool
    segment: int
    k: int
    step: int = 0
    reopenings: int = 0


_ERRORS: Mapping[str, Callable[[str], Exception]] = {
    "fenced": Fenced,
    "too few": TooFewReplicas,
    "timeout": PeerTimeout,
    "refused": ValueError,
    "over": JobOver,
    "replaced": Replaced,
}


def error_of(request: Message, refusal: Refusal) -> Exception:
    """Return the exception for a refusal. A refused `Hello` is a usage error."""
    if refusal.error == "refused" and isinstance(request, Hello):
        return UserError(refusal.text)
    return _ERRORS[refusal.error](refusal.text)
