"""Share progress (`pipeline.core.progress`) through the job's store, and wait at start-up while ranks make progress."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from pipeline.core.progress import BOARD, ProgressDeadline
from pipeline.errors import PeerLost, shorten

_LONGEST_PAUSE_S = 0.05


class StoreValues:
    """`SharedValues` in a torch.distributed store."""

    def __init__(self, store: Any) -> None:
        self.store = store

    def publish(self, key: str, value: str) -> None:
        self.store.set(f"heturun/{key}", value)

    def publish_once(self, key: str, value: str) -> str:
        """Publish a value unless the key has one already, and return the key's value."""
        return str(self.store.compare_set(f"heturun/{key}", "", value).decode(errors="replace"))

    def peek(self, keys: Sequence[str]) -> list[str]:
        names = [f"heturun/{key}" for key in keys]
        return [self.store.get(name).decode(errors="replace") if self.store.check([name]) else "" for name in names]


def wait_for_keys(store: Any, keys: Sequence[str], timeout_s: float) -> None:
    """Wait until `store` has all keys. It polls, because torch logs a warning whenever `Store.wait` times out.

    Raises:
        RuntimeError: the `ProgressDeadline` has passed, or the store is lost.
    """
    deadline = ProgressDeadline(timeout_s)
    pause_s = 1e-3
    while not store.check(list(keys)):
        if deadline.expired():
            raise RuntimeError(f"no rank has made progress for {timeout_s:g} s")
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, _LONGEST_PAUSE_S)


@contextmanager
def naming_stalled_phases() -> Iterator[None]:
    """Add to the message of a `PeerLost` the start-up phases that ranks have not finished. Also a decorator."""
    try:
        yield
    except PeerLost as error:
        ranks: dict[str, list[str]] = {}
        for rank, phase in enumerate(BOARD.peek([f"phase/{rank}" for rank in range(BOARD.size)])):
            if phase:
                ranks.setdefault(shorten(phase), []).append(str(rank))
        stalled = "".join(
            f"; rank{'s' * (len(stalled_ranks) > 1)} {', '.join(stalled_ranks)} stopped making progress while {phase}"
            for phase, stalled_ranks in ranks.items()
        )
        if stalled not in str(error):
            error.args = (f"{error}{stalled}",)
        raise
