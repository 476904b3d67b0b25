"""Keep Gloo's network thread from spinning on a host whose cores all compute.

A send or a receive holds its connection's lock while it writes to the socket. The network thread only tries that lock,
and polls again at once if it fails. If its wake-up has pre-empted the lock's holder, it thus spins for a whole time
slice, which is milliseconds per message. Under SCHED_BATCH, a thread that wakes up pre-empts no other.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress


@contextmanager
def non_preempting_threads() -> Iterator[None]:
    """Give SCHED_BATCH to the threads that the body starts, such as a new process group's; they inherit the policy."""
    with ExitStack() as restore:
        with suppress(OSError):  # a sandbox may forbid it
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                restore.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield
