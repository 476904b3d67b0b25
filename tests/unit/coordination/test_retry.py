"""Retry with exponential backoff: the pauses, the time limit and the final error message."""

import pytest

from pipeline.coordination.rpc.retry import Backoff
from pipeline.errors import PeerLost, PeerTimeout


def test_pauses_grow_and_stay_within_the_limit() -> None:
    backoff = Backoff("copying", limit_s=20.0, began=0.0)
    now = 0.0
    pauses = []
    with pytest.raises(PeerTimeout):
        while True:
            pauses.append(backoff.pause_s("busy", now))
            now += pauses[-1]
    assert pauses[:8] == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0])
    assert now == pytest.approx(20.0)


def test_timeout_error_lists_the_reasons_of_all_failures() -> None:
    backoff = Backoff("copying a replica's state", limit_s=300.0, began=10.0)
    for reason in ["pipeline 1 refused: RuntimeError: out of memory", "pipeline 2 went away"]:
        backoff.pause_s(reason, 10.0)
    with pytest.raises(PeerLost) as error:
        backoff.pause_s("pipeline 1 refused: RuntimeError: out of memory", 310.0)
    assert str(error.value) == (
        "copying a replica's state kept failing for 300 s: "
        "pipeline 1 refused: RuntimeError: out of memory (2 times); pipeline 2 went away"
    )


def test_timeout_error_truncates_a_long_list_of_reasons() -> None:
    backoff = Backoff("copying", limit_s=1.0, began=0.0)
    for number in range(1000):
        backoff.pause_s(f"reason {number}", 0.5)
    with pytest.raises(PeerTimeout, match=r"reason 0; reason 1; reason 2; reason 3; 997 other reasons"):
        backoff.pause_s("the last one", 1.0)
