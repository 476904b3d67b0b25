"""A future with a default deadline, as a safeguard against a thread that dies without resolving it."""

from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as NotYet
from typing import TypeVar, override

from pipeline.errors import PeerTimeout

SLICE_S = 1.0  # waits are counted in slices, so a freeze of this process costs at most one slice

T = TypeVar("T")


class DeadlineFuture(Future[T]):
    """A future whose waits end after `longest_s`; `what` names the awaited result in the error.

    A wait calls `renewed` at least every `slice_s`, and starts again if that returns True.
    """

    def __init__(
        self, longest_s: float, what: str, *, renewed: Callable[[], bool] = lambda: False, slice_s: float = SLICE_S
    ) -> None:
        super().__init__()
        self._longest_s = longest_s
        self._what = what
        self._renewed = renewed
        self._slice_s = min(slice_s, SLICE_S)

    @override
    def result(self, timeout: float | None = None) -> T:
        """Return the result, or raise the future's exception.

        Raises:
            PeerTimeout: the default deadline has passed.
            TimeoutError: the given `timeout` has passed.
        """
        if timeout is None:
            self._await()
        return super().result(0 if timeout is None else timeout)

    @override
    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the future's exception or None; time out as `result` does."""
        if timeout is None:
            self._await()
        return super().exception(0 if timeout is None else timeout)

    def _await(self) -> None:
        left_s = self._longest_s
        while not self.done():
            if left_s <= 0:
                raise PeerTimeout(f"waited {self._longest_s:g} s for {self._what}")
            slice_s = min(left_s, self._slice_s)
            try:
                super().exception(slice_s)
            except NotYet:
                left_s = self._longest_s if self._renewed() else left_s - slice_s
