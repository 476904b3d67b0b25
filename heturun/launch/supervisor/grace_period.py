"""The launcher's part in a pre-emption: pass the signal to the workers, and give them time to save.

    a worker starts training with --checkpoint     agents and helpers are told to outlast SIGTERM and SIGUSR1
    the launcher gets one of `SAVING_SIGNALS`      the workers are asked to save; repeats are ignored
    they have saved, one has failed, or time is up the job is stopped as on any signal

The request travels over the control connections, because mpirun kills its ranks a second after it passes on SIGTERM.
"""

import signal
from collections.abc import Callable

from heturun.launch.events import Exited, JobEvent, Published, Signalled
from heturun.launch.supervisor.control_server import ControlServer
from pipeline.cluster.signals import HOLD, PREEMPT, PREEMPTED, PREEMPTION_SIGNALS, SAVES, SIGNALLED

# A closed terminal or pipe reaches only the launcher, since all other processes have their own sessions and pipes.
SAVING_SIGNALS = (*PREEMPTION_SIGNALS, signal.SIGHUP, signal.SIGPIPE)


class GracePeriod:
    """Tracks which workers save on a signal, and how far a pre-emption has come.

    Attributes:
        number: the signal on which the whole job is stopping; None if there is none.
        deadline: the end of the grace period, once it has begun.
        finished: whether the workers have stopped training, and are exiting by themselves.
    """

    def __init__(self, control: ControlServer, note: Callable[[str], object]) -> None:
        self._control = control
        self._note = note
        self._grace_s: dict[int, float] = {}  # grace period of each rank that would save
        self.number: int | None = None
        self.deadline: float | None = None
        self.finished = False
        self._details: dict[str, object] = {}  # extra fields of the request to save
        self._only_drains = False  # whether the workers save for a relaunch, and no signal has arrived since

    def absorbs(self, number: int, now: float, *, stopping: bool) -> bool:
        """Return whether a signal starts the grace period or falls into it, rather than ending the job at once."""
        if self.number is not None:
            if self._only_drains and number != signal.SIGINT:
                assert self.deadline is not None
                self._only_drains = False
                self._note(
                    f"{signal.Signals(number).name}: the workers are already saving for a relaunch; "
                    f"the job stops when they finish, in at most {max(0.0, self.deadline - now):.0f} s"
                )
            return number != signal.SIGINT
        if stopping or number not in SAVING_SIGNALS or not self._grace_s:
            return False
        grace_s = max(self._grace_s.values())
        self.number = number
        self.deadline = now + grace_s
        self._control.announce(self._request(number, whole_job=True))
        self._note(f"{signal.Signals(number).name}: saving a checkpoint, for at most {grace_s:g} s")
        return True

    @property
    def saves(self) -> bool:
        """Whether the workers are training, and would save if they were asked to."""
        return bool(self._grace_s)

    def drain(self, now: float, within_s: float) -> None:
        """Ask the workers to save and stop for a relaunch. No scheduler is waiting, so they get at least `within_s`."""
        grace_s = max([within_s, *self._grace_s.values()])
        self.number = signal.SIGTERM
        self.deadline = now + grace_s
        self._details = {"drain_s": grace_s}
        self._only_drains = True
        self._control.announce(self._request(self.number, whole_job=True))

    def observe(self, event: JobEvent) -> None:
        """Follow what the workers and their agents report."""
        if isinstance(event, Exited):
            self._grace_s.pop(event.rank, None)
        elif not isinstance(event, Published):
            return
        elif event.key == SAVES and event.value:
            if all(float(event.value) > grace_s for grace_s in self._grace_s.values()):
                self._control.announce({"type": HOLD, "on": True, "grace_s": float(event.value)})
            self._grace_s[event.rank] = float(event.value)
            if self.number is not None:  # this rank was not listening yet when the request was announced
                self._control.push(event.rank, self._request(self.number, whole_job=True))
        elif event.key == SAVES:
            self._grace_s.pop(event.rank, None)
            if not self._grace_s:
                self._control.announce({"type": HOLD, "on": False})
                self.finished = self.number is not None
        elif event.key == SIGNALLED and event.rank in self._grace_s:
            self._control.push(event.rank, self._request(int(event.value), whole_job=False))
        elif event.key == PREEMPTED:
            self.number = self.number or int(event.value)
            self.finished = True

    def verdict(self, now: float) -> Signalled | None:
        """Return the signal that ends the job, once there is nothing more to wait for."""
        if self.number is None:
            return None
        if not self.finished and (self.deadline is None or now < self.deadline):
            return None
        return Signalled(self.number)

    def _request(self, number: int, *, whole_job: bool) -> dict[str, object]:
        return {"type": PREEMPT, "signal": int(number), "whole_job": whole_job, **self._details}
