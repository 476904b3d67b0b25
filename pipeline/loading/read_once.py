"""Remember what has been read of one micro-batch, so that its inputs and its targets come from one read.

Inputs and targets are separate data sets, which wrappers may join, slice or replace. An input and a target of the same
sample share a read here, however they are wrapped. Nothing outlives the micro-batch, so nothing can be stale.

A feed also marks its micro-batch here as one for training or evaluation. Any other read, as at start-up, is a trial.
"""

import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

NO_SAMPLE = -1


class _Microbatch(threading.local):
    """The micro-batch that a thread is reading; `results` is None while there is none."""

    keys: Sequence[tuple[int, int]] = ()
    results: dict[tuple[int, Hashable], Any] | None = None
    on_sample: Callable[[int], None] | None = None


_current = _Microbatch()


@contextmanager
def reading_microbatch(
    keys: Sequence[tuple[int, int]], *, on_sample: Callable[[int], None] | None = None
) -> Iterator[None]:
    """Let `read_once` remember its results during the body, which reads the samples of these keys.

    Args:
        on_sample: the feed's callback, which `note_sample` calls; without a callback, the read is a trial.
    """
    outer = _current.keys, _current.results, _current.on_sample
    _current.keys = keys
    _current.results = {}
    _current.on_sample = on_sample
    try:
        yield
    finally:
        _current.keys, _current.results, _current.on_sample = outer


def is_trial() -> bool:
    """Return whether this thread reads for another purpose than training or evaluating."""
    return _current.on_sample is None


def note_sample(index: int) -> None:
    """Tell the feed, if there is one, which sample is being read; `NO_SAMPLE` once the read has ended."""
    if _current.on_sample is not None:
        _current.on_sample(index)


def microbatch_keys() -> Sequence[tuple[int, int]]:
    """Return the keys of the micro-batch that this thread is reading; none outside `reading_microbatch`."""
    return _current.keys


def read_once[T](reader: object, name: Hashable, read: Callable[[], T]) -> T:
    """Return `read()`, or its earlier result for this reader and name in the same micro-batch."""
    results = _current.results
    if results is None:
        return read()
    if (id(reader), name) not in results:
        results[id(reader), name] = read()
    result: T = results[id(reader), name]
    return result
