"""Simulated spot preemption: kill this process when the profile says so, and delay its restart.

heturun --max-restarts    |== incarnation 0 ==| SIGKILL   ..away..  |==== incarnation 1 ====| SIGKILL   ..away..

All processes of a pipeline draw the same times. To heturun this looks like a real preemption.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from pipeline.errors import UserError
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.placement import Place


def _end() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class PreemptibleMachine:
    """The simulated availability of a worker's machine.

    Args:
        environ: the environment, which gives the pipeline's incarnation number.
        threads: whether all workers are threads of this process.
        wait: sleeps for the given seconds, or until any worker has called `trained`.

    Raises:
        UserError: preemption was asked for with workers as threads.
    """

    def __init__(
        self,
        profile: Slowdowns,
        where: Place,
        environ: Mapping[str, str],
        *,
        threads: bool = False,
        end: Callable[[], object] = _end,
        wait: Callable[[float], object] = time.sleep,
        trained: Callable[[], object] = lambda: None,
    ) -> None:
        self._lifetime = profile.lifetime(where, int(environ.get("HETURUN_INCARNATION", "0")))
        self._end = end
        self._wait = wait
        self._trained = trained if profile.leaving else lambda: None
        if threads and profile.leaving:
            raise UserError(
                f"--hetero {profile.leaving[0].selector.text}: "
                "kills processes, but --launcher threads runs all pipelines in one process; use another launcher"
            )

    def come_back(self) -> None:
        """Wait until the machine is available again."""
        if self._lifetime is not None and self._lifetime.away_s > 0:
            self._wait(self._lifetime.away_s)

    @contextmanager
    def until_preempted(self) -> Iterator[None]:
        """Kill the process if the machine is preempted inside this context."""
        stays_s = (
            threading.TIMEOUT_MAX if self._lifetime is None else min(self._lifetime.stays_s, threading.TIMEOUT_MAX)
        )
        timer = threading.Timer(stays_s, self._end)
        timer.daemon = True
        if self._lifetime is not None:
            timer.start()
        try:
            yield
        finally:
            timer.cancel()
        self._trained()
