"""Find out whether all stages of a pipeline make the same call of a whole model.

A collective cannot ask that, since it is unusable once it has timed out. So the callers post in the job's store:

    PERIOD/ROUND/STAGE      the fingerprint of that stage's call
    PERIOD/ROUND/verdict    "together", or the fingerprint of a call that runs alone; the first to be set binds all
    PERIOD/ended            a stage has gone on to something that all ranks do, such as an evaluation or their exit
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

_TOGETHER = "together"
_POLL_S = 0.002


class CallVote:
    """One stage's part in the votes of its pipeline.

    Args:
        open_store: returns the pipeline's store, which must not outlive the job.
        patience_s: how long this stage waits for the others' call.
        later_patience_s: the same after a call that has run alone.
    """

    def __init__(
        self, open_store: Callable[[], Any], stage: int, stages: int, *, patience_s: float, later_patience_s: float
    ) -> None:
        self._open_store = open_store
        self._stage = stage
        self._stages = stages
        self._patience_s = patience_s
        self._later_patience_s = later_patience_s
        self._period = 0
        self._round = 0
        self._wait_s = patience_s
        self._missed = Counter[str]()  # the calls that other stages have made without this one

    def all_call(self, fingerprint: str) -> bool:
        """Return whether all stages make a call with this fingerprint now. If so, all of them get True."""
        if self._stages == 1:
            return True
        try:
            return self._vote(self._open_store(), fingerprint)
        except RuntimeError:  # the rank that serves the store has gone away
            return False

    def end_period(self) -> None:
        """End the wait of any stage for this one, which goes on to a call that all stages make."""
        if self._stages > 1:
            with suppress(RuntimeError):  # that call reports the lost rank
                self._open_store().set(f"{self._period}/ended", "yes")
        self._period += 1
        self._round = 0
        self._wait_s = self._patience_s
        self._missed.clear()

    def _key(self, name: int | str) -> str:
        return f"{self._period}/{self._round}/{name}"

    def _vote(self, store: Any, fingerprint: str) -> bool:
        while store.check([self._key("verdict")]):
            self._missed[store.get(self._key("verdict")).decode()] += 1
            self._round += 1
        if self._missed[fingerprint]:  # this stage is late, and nobody waits for it any more
            self._missed[fingerprint] -= 1
            return False

        store.set(self._key(self._stage), fingerprint)
        deadline = time.monotonic() + self._wait_s
        proposal = _TOGETHER if self._all_post(store, fingerprint, deadline) else fingerprint
        verdict = store.compare_set(self._key("verdict"), "", proposal).decode()
        self._round += 1
        if verdict == _TOGETHER:
            self._wait_s = self._patience_s
            self._missed.clear()
            return True
        has_waited_in_vain = time.monotonic() >= deadline
        self._wait_s = 0.0 if has_waited_in_vain else self._later_patience_s
        return False

    def _all_post(self, store: Any, fingerprint: str, deadline: float) -> bool:
        keys = [self._key(stage) for stage in range(self._stages)]
        while not store.check(keys):
            is_settled = store.check([self._key("verdict")]) or store.check([f"{self._period}/ended"])
            if is_settled or time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return all(store.get(key).decode() == fingerprint for key in keys)
