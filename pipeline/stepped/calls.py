"""The calls that all ranks of a stepped job must make together. Each front end has its own words for them."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple


class JobCall(Enum):
    """What a rank is about to do."""

    STEP = auto()
    BATCHES = auto()
    EVALUATE = auto()
    PREDICT = auto()
    BATCHES_OF_NEW_DATA = auto()
    EVALUATE_NEW_DATA = auto()
    PREDICT_NEW_DATA = auto()
    SAVE = auto()
    LOAD = auto()
    LOAD_WEIGHTS = auto()
    EXPORT = auto()
    GENERATE = auto()  # made by a rank that joins another rank's export before it generates
    SYNCHRONISE = auto()
    COMPARE_MODELS = auto()
    BEGIN_SNAPSHOTS = auto()
    BARRIER = auto()
    CLOSE = auto()


class Wording(NamedTuple):
    """How a front end tells its user that the ranks' calls differ.

    Attributes:
        calls: for each call, the phrase that completes "2 of the ranks ...".
        remedy: what the user can do so that all ranks make the same calls.
    """

    calls: Mapping[JobCall, str]
    remedy: str

    def mismatch(self, ranks_by_call: Mapping[str, int], exports: frozenset[str]) -> str | None:
        """Return the error of a vote, unless all ranks make the same call, or some of them make the same export."""
        if len(exports) > 1:
            clauses = [f"some {self.calls[JobCall.EXPORT]} {path}" for path in sorted(exports)]
        elif len(ranks_by_call) > 1 and not exports:
            clauses = [f"{ranks} {self.calls[JobCall[name]]}" for name, ranks in sorted(ranks_by_call.items())]
        else:
            return None
        return f"the ranks are out of step: {' while '.join(clauses)}; all must make the same calls, so {self.remedy}"
