"""Under --ddp, pass Ctrl-C and the signals on which a job saves to every rank, whose program may have a handler."""

import signal
import time
from collections.abc import Callable
from typing import override

from heturun.agent.main import PASS_SIGNAL
from heturun.launch.events import JobEvent, Published
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.grace_period import SAVING_SIGNALS, GracePeriod
from pipeline.cluster.signals import HOLD, PREEMPT, PREEMPTION_SIGNALS, SIGNALLED
from pipeline.core.config.output import DEFAULT_GRACE_S, GRACE_VARIABLE

OWN_SIGNALS = (signal.SIGINT, *PREEMPTION_SIGNALS)  # signals that are passed on unchanged


class DdpGracePeriod(GracePeriod):
    """Passes the first Ctrl-C or saving signal to all ranks, which then have the grace period to exit."""

    def __init__(self, control: ControlServer, note: Callable[[str], object], plan: ProcessPlan) -> None:
        super().__init__(control, note)
        self._ranks = [process.rank for process in plan.processes]
        self._allowed_s = float(plan.env.get(GRACE_VARIABLE) or DEFAULT_GRACE_S)
        control.announce({"type": HOLD, "on": True, "grace_s": self._allowed_s})

    @override
    def absorbs(self, number: int, now: float, *, stopping: bool) -> bool:
        if self.number is not None:
            return number != signal.SIGINT
        if stopping or number not in (*OWN_SIGNALS, *SAVING_SIGNALS) or not self._control.has_agents():
            return False
        self.number = number
        self.deadline = now + self._allowed_s
        passed = number if number in OWN_SIGNALS else signal.SIGTERM  # SIGTERM replaces SIGHUP and SIGPIPE
        self._control.announce({"type": PREEMPT, "signal": int(passed), "whole_job": True})
        self._control.announce({"type": PASS_SIGNAL, "ranks": self._ranks, "signal": int(passed)})
        name = signal.Signals(number).name
        self._note(f"{name}: the program has {self._allowed_s:g} s to exit (--grace); Ctrl-C kills it now")
        return True

    @override
    def observe(self, event: JobEvent) -> None:
        if isinstance(event, Published) and event.key == SIGNALLED:
            self.absorbs(int(event.value), time.monotonic(), stopping=False)
