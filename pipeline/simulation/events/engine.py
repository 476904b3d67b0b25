"""A virtual clock on which ordinary code runs: whoever waits gives way to the others, and time jumps to the next event.

    engine.spawn(worker)          worker:  compute ─ engine.sleep(0.002) ─ future.result() ─ ...
    engine.run()                                       │                      │
                                  time   0 ────────────2 ms ─────────────── when somebody sets it

Everything happens in one thread, in an order that depends on the events alone: the same again in every run. A task is a
greenlet, so code that waits in the middle of a call needs no other form here than in a process of its own.

A task that is busy need not give way, as long as it touches nothing but what is its own: it may run ahead of the others
on a time of its own, which all events have that it causes, until it waits or catches up.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from heapq import heappop, heappush
from typing import Any, TypeVar

from greenlet import GreenletExit, getcurrent, greenlet

T = TypeVar("T")


class Machine:
    """What lives, stands still and dies together: a process with all its tasks."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.frozen = False
        self.tasks: list[VirtualTask] = []
        self.late: list[Callable[[], object]] = []  # what happened while it stood still


ScheduledEvent = tuple[Machine | None, Callable[[], object]]
Events = deque[ScheduledEvent]  # of one moment, in the order in which they were told


class VirtualTask(greenlet):  # type: ignore[misc]  # which has no types
    """Code that may wait. `resume_event`: the event that ends its wait."""

    __slots__ = ("resume_event", "machine")
    machine: Machine
    resume_event: ScheduledEvent


current_task: Callable[[], VirtualTask] = getcurrent  # the task that calls this


class Engine:
    """The clock, the events to come, and the tasks.

    Attributes:
        now: in seconds; of a task that runs ahead, its own. allows_run_ahead: whether `busy_until` does.
    """

    def __init__(self) -> None:
        self.now = self._of_all = 0.0
        self.allows_run_ahead = False
        self.count = 0  # events so far
        self._moments: list[float] = []  # a heap; replicas that are alike do many things at each
        self._later: dict[float, Events] = {}
        self._soon: Events = deque()  # those at this time
        self._hub, self._stopped = getcurrent(), False

    def time(self) -> float:
        """The clock, for whoever wants a function."""
        return self.now

    # --- events

    def at(self, time: float, act: Callable[[], object], machine: Machine | None = None) -> None:
        """Calls `act` then, unless its machine is dead; when it goes on, if it stands still."""
        self._tell(time, (machine, act))

    def _tell(self, time: float, event: ScheduledEvent) -> None:
        self.count += 1
        if time < self.now:
            time = self.now
        events = self._later.get(time) if time > self._of_all else self._soon
        if events is None:
            events = self._later[time] = deque()
            heappush(self._moments, time)
        events.append(event)

    def run(self, until: float = float("inf")) -> None:
        """Until nothing more happens, that time, or somebody says `stop`."""
        self._hub, self._stopped = getcurrent(), False
        moments, soon = self._moments, self._soon
        while not self._stopped:
            if not soon:
                if not moments or moments[0] > until:
                    break
                self.now = self._of_all = heappop(moments)
                soon = self._soon = self._later.pop(self.now)
            machine, act = soon.popleft()
            if machine is None or (machine.alive and not machine.frozen):
                act()
            elif machine.alive:
                machine.late.append(act)

    def stop(self) -> None:
        """Ends `run` after this event."""
        self._stopped = True

    # --- tasks

    def spawn(self, machine: Machine, work: Callable[[], object]) -> None:
        """Begins `work` on a machine, now; an error in it ends the run."""
        task = VirtualTask(work, parent=self._hub)
        task.machine, task.resume_event = machine, (machine, task.switch)
        machine.tasks.append(task)
        self.wake(task)

    def sleep(self, seconds: float) -> None:
        """The task that calls this goes on so much later."""
        self._tell(self.now + seconds, current_task().resume_event)
        self.now = self._of_all
        self._hub.switch()

    def busy_until(self, moment: float) -> None:
        """The task that calls this goes on then, which is not before now; ahead of all others, if it may."""
        self.now = moment
        if not self.allows_run_ahead:
            self.catch_up()

    def catch_up(self) -> None:
        """Returns when all others have come to the time of who calls this: before it looks at what they share."""
        if self.now > self._of_all:
            self.sleep(0.0)

    def wait_for(self, wake: Callable[[Callable[..., object]], object]) -> None:
        """The task that calls this goes on when somebody calls what `wake` is given; later calls do nothing."""
        task, woken = current_task(), False

        def go_on(*said: object) -> None:
            nonlocal woken
            if not woken:
                woken = True
                self.wake(task)

        wake(go_on)
        self.pause()

    def pause(self) -> None:
        """The task that calls this goes on when somebody wakes it; quicker than `wait_for`."""
        own, self.now = self.now, self._of_all
        self._hub.switch()
        if own > self.now:
            self.now = own

    def wake(self, task: VirtualTask, at: float = 0.0) -> None:
        """Ends the `pause` of a task, then or now, unless it was killed meanwhile; to be called once only."""
        if task.machine.alive:
            self._tell(at, task.resume_event)

    def future(self) -> Future[Any]:
        """One for whose result a task waits on this clock."""
        made: Any = VirtualFuture(self)
        return made  # type: ignore[no-any-return]

    # --- fates

    def kill(self, machine: Machine) -> None:
        """Nothing of it goes on, in the midst of whatever it does."""
        machine.alive = False
        machine.late.clear()
        for task in machine.tasks:
            if task and task is not getcurrent():
                task.throw(GreenletExit)

    def freeze(self, machine: Machine) -> None:
        machine.frozen = True

    def thaw(self, machine: Machine) -> None:
        """It does what it should have done, in order."""
        machine.frozen = False
        late, machine.late = machine.late, []
        for act in late:
            self.at(self.now, act, machine)


class VirtualFuture:
    """`concurrent.futures.Future` as far as it is used here; who wants its end waits on the virtual clock, without end.

    All happens in one thread, so it has no lock: making one is as quick as making any other object.
    """

    __slots__ = ("_done", "_engine", "_error", "_value", "_waiting")

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._done = False
        self._value: Any = None
        self._error: BaseException | None = None
        self._waiting: list[VirtualTask | Callable[[Any], object]] = []

    def done(self) -> bool:
        return self._done

    def result(self, timeout: float | None = None) -> Any:
        if not self._done:
            self._await()
        if self._error is not None:
            raise self._error
        return self._value

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if not self._done:
            self._await()
        return self._error

    def set_result(self, value: Any) -> None:
        assert not self._done, "it ends once"
        self._done, self._value = True, value
        for who in self._waiting:
            if isinstance(who, VirtualTask):
                self._engine.wake(who)
            else:
                who(self)
        self._waiting.clear()

    def set_exception(self, error: BaseException) -> None:
        self._error = error
        self.set_result(None)

    def add_done_callback(self, act: Callable[[Any], object]) -> None:
        if self._done:
            act(self)
        else:
            self._waiting.append(act)

    def _await(self) -> None:
        self._waiting.append(current_task())
        self._engine.pause()


class VirtualCondition:
    """`threading.Condition` for tasks, of which only one runs at a time: its lock costs nothing."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._waiting: list[Callable[[], object]] = []

    def __enter__(self) -> None:
        return None

    def __exit__(self, *error: Any) -> None:
        return None

    def wait(self, timeout: float | None = None) -> bool:
        """Whether somebody notified before the time was up."""
        began, notified = self._engine.now, False

        def hear(go_on: Callable[[], object]) -> None:
            def told() -> None:
                nonlocal notified
                notified = True
                go_on()

            self._waiting.append(told)
            if timeout is not None:
                self._engine.at(began + timeout, go_on)

        self._engine.wait_for(hear)
        return notified

    def notify_all(self) -> None:
        waiting, self._waiting = self._waiting, []
        for told in waiting:
            told()
