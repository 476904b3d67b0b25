"""Under --split, the program gets the launcher's signals and standard input, as if the user had started it directly."""

import errno
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import IO, override

from heturun.agent.main import PASS_SIGNAL
from heturun.launch.events import Exited, JobEvent, Published
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.grace_period import GracePeriod
from pipeline.cluster.launcher_client import SPLIT_PROGRAM
from pipeline.cluster.signals import HOLD, PREEMPT, SIGNALLED
from pipeline.core.config.output import DEFAULT_GRACE_S, GRACE_VARIABLE

BACKGROUND_POLL_S = 0.5


class ProgramGracePeriod(GracePeriod):
    """Passes a signal only to the program. The other stages serve the program until it exits or its time is up.

    Attributes:
        status: the program's exit status, once it has one.
    """

    def __init__(self, control: ControlServer, note: Callable[[str], object], plan: ProcessPlan) -> None:
        super().__init__(control, note)
        self._rank = plan.program_rank
        self._allowed_s = float(plan.env.get(GRACE_VARIABLE) or DEFAULT_GRACE_S)
        self._passed: set[int] = set()  # signals passed on so far; schedulers often repeat a signal
        self.status: int | None = None
        control.announce({"type": HOLD, "on": True})

    @override
    def absorbs(self, number: int, now: float, *, stopping: bool) -> bool:
        if self.number is None:
            if stopping or self.status is not None or not self._control.has_agents():
                return False
            self.number = number
            self.deadline = now + self._allowed_s
            self._control.announce({"type": PREEMPT, "signal": int(number), "whole_job": True})
            name = signal.Signals(number).name
            self._note(f"{name}: the program has {self._allowed_s:g} s to exit (--grace); Ctrl-C kills it now")
        elif number == signal.SIGINT:
            return False
        elif number == signal.SIGPIPE:  # Ctrl-C has also ended the reader of `heturun ... | tee`
            return True
        if number == signal.SIGPIPE:  # Python ignores SIGPIPE
            number = signal.SIGTERM
        if number not in self._passed:
            self._passed.add(number)
            self._control.announce({"type": PASS_SIGNAL, "ranks": [self._rank], "signal": int(number)})
        return True

    @override
    def observe(self, event: JobEvent) -> None:
        if isinstance(event, Published) and event.key == SIGNALLED:
            self.absorbs(int(event.value), time.monotonic(), stopping=False)
        elif isinstance(event, Exited) and event.rank == self._rank:
            self.status = event.status
            self._control.publish(SPLIT_PROGRAM, "")
            # A program that handles the signal ends the job with its own status.
            self.finished = event.status - 128 in self._passed

    def is_overdue(self, now: float) -> bool:
        """Whether the program has outlasted the grace period."""
        return self.status is None and self.deadline is not None and now >= self.deadline


def forward_input(pipe: IO[bytes]) -> None:
    """Copy the launcher's standard input to that of ssh or srun, until either ends. Run it in a thread."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTIN})  # SIGTTIN would suspend a background launcher
    with suppress(OSError, ValueError), pipe:
        while data := _read_input():
            pipe.write(data)
            pipe.flush()


def _read_input() -> bytes:
    while True:
        try:
            return os.read(0, 1 << 16)
        except OSError as error:
            if error.errno != errno.EIO:  # EIO: another shell job has the terminal for now
                raise
        time.sleep(BACKGROUND_POLL_S)
