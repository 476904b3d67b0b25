"""What a question to the coordinator comes to for its asker: a value, or the error that it sees.

Refusal("too few", "1 of 3 pipelines is left ...") ──► error_of ──► TooFewReplicas("1 of 3 pipelines is left ...")
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.messages import Hello, Refusal
from pipeline.errors import Fenced, PeerTimeout, TooFewReplicas, UserError


class JobOver(RuntimeError):
    """The other pipelines finished the job while this one was away: it has nothing left to do."""


class Replaced(RuntimeError):
    """A newer incarnation of this process has taken its place: it must end."""


class Welcome(NamedTuple):
    """Where to begin, or to go on: `late` says that the job already runs, so that weights must be copied first.

    step: the last one after which all the others have met.
    """

    generation: int
    late: bool
    segment: int
    k: int
    step: int = 0


_ERRORS: Mapping[str, Callable[[str], Exception]] = {
    "fenced": Fenced,
    "too few": TooFewReplicas,
    "timeout": PeerTimeout,
    "refused": ValueError,
    "over": JobOver,
    "replaced": Replaced,
}


def error_of(request: Message, refusal: Refusal) -> Exception:
    """What a refusal is for who asked: a worker that may not take part at all was started wrongly."""
    if refusal.error == "refused" and isinstance(request, Hello):
        return UserError(refusal.text)
    return _ERRORS[refusal.error](refusal.text)
