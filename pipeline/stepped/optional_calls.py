"""Find out whether other ranks make the same call, for a call that any rank may make alone.

A collective cannot find that out, since it is unusable once it has timed out. So a rank posts what it is about to do on
a `Board`, and waits for a limited time. If the board cannot be reached, the rank assumes that it is alone. In the keys,
PERIOD counts the points that all ranks pass together, and ROUND counts the votes since the last such point.

`CallVote` asks whether all stages of a pipeline make the same call of the model:

    PERIOD/ROUND/STAGE      the fingerprint of that stage's call
    PERIOD/ROUND/verdict    "together", or the fingerprint of a call that runs alone; the first value set is final
    PERIOD/ended            a stage has continued to something that all ranks do, such as an evaluation or their exit

`MainRankCalls` asks whether the main rank makes the same save or upload:

    PERIOD/CALL/NUMBER/begun, .../done      `done` holds the call's result
"""

import hashlib
import json
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from pipeline.cluster.progress import StoreValues
from pipeline.cluster.world import World
from pipeline.core.progress import SharedValues

_TOGETHER = "together"
_FIRST_PAUSE_S = 0.001
_LONGEST_PAUSE_S = 0.02
_UNREACHABLE = (OSError, RuntimeError)  # the launcher, or the rank that serves the store, has gone away


class Board:
    """Texts that ranks post for each other.

    Args:
        reach: returns the store of the texts, if any. The store is not cached, since it must not outlive the job.
    """

    def __init__(self, reach: Callable[[], SharedValues | None]) -> None:
        self._reach = reach

    @classmethod
    def of_job(cls, world: World) -> Board:
        """Return the board of all ranks. If the launcher keeps the board, it outlasts every rank."""

        def reach() -> SharedValues | None:
            if isinstance(world.control, SharedValues):
                return world.control
            return None if world.store is None else StoreValues(world.store)

        return cls(reach)

    @classmethod
    def of_pipeline(cls, world: World) -> Board:
        """Return the board of this pipeline's stages, if it has several. Only such a board can `settle`."""
        return cls(lambda: StoreValues(world.store_of_pipeline("calls")))

    def post(self, key: str, text: str) -> None:
        with suppress(*_UNREACHABLE):
            if (values := self._reach()) is not None:
                values.publish(key, text)

    def settle(self, key: str, proposal: str) -> str | None:
        """Post a text unless another rank was first, and return the text that was posted first."""
        with suppress(*_UNREACHABLE):
            values = self._reach()
            assert isinstance(values, StoreValues)
            return values.publish_once(key, proposal)
        return None

    def wait_for(self, keys: Sequence[str], timeout_s: float, *, unless: Sequence[str] = ()) -> list[str] | None:
        """Return the texts of all `keys`; None after the timeout, or if a key of `unless` is posted first."""
        deadline = time.monotonic() + timeout_s
        pause_s = _FIRST_PAUSE_S
        with suppress(*_UNREACHABLE):
            while (values := self._reach()) is not None:
                texts = values.peek(keys)
                if all(texts):
                    return texts
                if time.monotonic() >= deadline or (unless and any(values.peek(unless))):
                    break
                time.sleep(pause_s)
                pause_s = min(1.2 * pause_s, _LONGEST_PAUSE_S)
        return None


class CallVote:
    """One stage's part in the votes of its pipeline.

    Args:
        patience_s: how long this stage waits for the other stages' call.
        later_patience_s: how long it waits after a call that has run alone.
    """

    def __init__(self, board: Board, stage: int, stages: int, *, patience_s: float, later_patience_s: float) -> None:
        self._board = board
        self._stage = stage
        self._stages = stages
        self._patience_s = patience_s
        self._later_patience_s = later_patience_s
        self._period = 0
        self._round = 0
        self._wait_s = patience_s
        self._missed = Counter[str]()  # the calls that other stages have made without this one

    def all_call(self, fingerprint: str) -> bool:
        """Return whether all stages make a call with this fingerprint now. If so, all stages get True."""
        if self._stages == 1:
            return True
        while earlier_verdict := self._board.wait_for([self._key("verdict")], 0.0):
            self._missed.update(earlier_verdict)
            self._round += 1
        if self._missed[fingerprint]:  # this stage is late, and nobody waits for it any more
            self._missed[fingerprint] -= 1
            return False

        self._board.post(self._key(self._stage), fingerprint)
        deadline = time.monotonic() + self._wait_s
        proposal = _TOGETHER if self._all_post(fingerprint) else fingerprint
        verdict = self._board.settle(self._key("verdict"), proposal)
        self._round += 1
        if verdict == _TOGETHER:
            self._wait_s = self._patience_s
            self._missed.clear()
            return True
        has_waited_in_vain = time.monotonic() >= deadline
        self._wait_s = 0.0 if has_waited_in_vain else self._later_patience_s
        return False

    def end_period(self) -> None:
        """Stop other stages from waiting for this stage, which continues to a call that all stages make."""
        if self._stages > 1:
            self._board.post(f"{self._period}/ended", "yes")
        self._period += 1
        self._round = 0
        self._wait_s = self._patience_s
        self._missed.clear()

    def _key(self, name: int | str) -> str:
        return f"{self._period}/{self._round}/{name}"

    def _all_post(self, fingerprint: str) -> bool:
        keys = [self._key(stage) for stage in range(self._stages)]
        posted = self._board.wait_for(keys, self._wait_s, unless=[self._key("verdict"), f"{self._period}/ended"])
        return posted == [fingerprint] * self._stages


class NumberedCall(NamedTuple):
    """The name that all ranks have for one call: what the call does, and the number of its occurrence."""

    name: str
    number: int

    @property
    def following(self) -> NumberedCall:
        return NumberedCall(self.name, self.number + 1)

    def key(self, event: str) -> str:
        return f"{self.name}/{self.number}/{event}"


class MainRankCalls:
    """One rank's saves and uploads. If the main rank makes the same call, the main rank does the work for all ranks.

    Attributes:
        is_main: whether this is the main rank.
    """

    def __init__(self, board: Board) -> None:
        self.is_main = False
        self._board = board
        self._job_token = ""
        self._period = 0
        self._counts = Counter[str]()  # how often this rank has made each call

    def begin_period(self, job_token: str, *, is_main: bool) -> None:
        """Forget the earlier calls; all ranks call this method at the same point."""
        self.is_main = is_main
        self._job_token = job_token
        self._period += 1
        self._counts.clear()

    def next_call(self, description: str) -> NumberedCall:
        self._counts[description] += 1
        digest = hashlib.sha256(os.fsencode(description)).hexdigest()[:16]  # the description may hold an access token
        return NumberedCall(f"saving/{self._job_token}/{self._period}/{digest}", self._counts[description])

    def begin(self, call: NumberedCall) -> None:
        if self.is_main:
            self._board.post(call.key("begun"), "yes")

    def finish(self, call: NumberedCall, result: Any) -> None:
        """Give the waiting ranks a JSON value; None if the call has failed."""
        if self.is_main:
            self._board.post(call.key("done"), json.dumps(result))

    def main_begins(self, call: NumberedCall, timeout_s: float) -> bool:
        """Return whether the main rank has begun this call, or does so within this time."""
        return self._board.wait_for([call.key("begun")], timeout_s) is not None

    def result_of_main(self, call: NumberedCall, timeout_s: float) -> Any:
        """Return the main rank's result; None if its call has failed, or is not done within this time."""
        posted = self._board.wait_for([call.key("done")], timeout_s)
        return None if posted is None else json.loads(posted[0])
