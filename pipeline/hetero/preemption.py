"""A machine that is taken away, and comes back: ends this process when a profile says so, and has the next one wait.

heturun --max-restarts    |== life 0 ==| SIGKILL    ..away..  |===== life 1 =====| SIGKILL   ..away..  |==

All processes of a pipeline draw the same times. heturun sees what it would see of a spot instance, and does the same.
"""

from __future__ import annotations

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
    """What a worker runs on, for as long as it has it.

    Args:
        environ: tells how often heturun has started the pipeline again. threads: all workers are in this process.
        wait: for so many seconds, or until somebody has `trained` to the end.

    Raises:
        UserError: it would take the others along.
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
        self._life = profile.life(where, int(environ.get("HETURUN_INCARNATION", "0")))
        self._end, self._wait = end, wait
        self._trained = trained if profile.leaving else lambda: None
        if threads and profile.leaving:
            raise UserError(
                f"--hetero {profile.leaving[0].selector.text}: ends processes, and --launcher threads has one for all "
                "pipelines; take another launcher"
            )

    def come_back(self) -> None:
        """Returns when the machine is there again."""
        if self._life is not None and self._life.away_s > 0:
            self._wait(self._life.away_s)

    @contextmanager
    def until_preempted(self) -> Iterator[None]:
        """Inside, the process ends when the machine is taken away."""
        stays_s = threading.TIMEOUT_MAX if self._life is None else min(self._life.stays_s, threading.TIMEOUT_MAX)
        timer = threading.Timer(stays_s, self._end)
        timer.daemon = True
        if self._life is not None:
            timer.start()
        try:
            yield
        finally:
            timer.cancel()
        self._trained()
