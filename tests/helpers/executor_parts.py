"""Feeds and observed handlers for tests that drive an executor, or its observers, by hand."""

from functools import partial

from pipeline.core.observers import by_op
from pipeline.stage.protocols import StageFeed


def fed(**methods):
    """Return a feed with these functions as its methods."""
    feed = StageFeed()
    assert methods.keys() <= vars(StageFeed).keys()
    vars(feed).update(methods)
    return feed


def observed(handlers, *observers):
    """Return handlers that call the observers as the executor does."""

    def act(handler, around, action):
        for observer in around:
            observer.before(action)
        handler(action)
        for observer in reversed(around):
            observer.after(action)

    observers_of = by_op(observers)
    return {op: partial(act, handler, observers_of[op]) for op, handler in handlers.items()}
