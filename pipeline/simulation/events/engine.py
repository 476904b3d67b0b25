"""A discrete-event engine that runs ordinary blocking code: a task that waits yields, and time jumps to the next event.

    engine.spawn(worker)          worker:  compute ─ engine.sleep(0.002) ─ future.result() ─ ...
    engine.run()                                       │                      │
                                  time   0 ────────────2 ms ─────────────── when the future is set

Everything runs in one thread, in a deterministic order. A task is a greenlet, so code that blocks inside a call is the
same here as in a real process.

A task that touches only its own state may run ahead of the others on a local clock, which also stamps the events that
it causes, until it waits or catches up.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from heapq import heappop, heappush
from typing import Any

from greenlet import GreenletExit, getcurrent, greenlet


class Machine:
    """A simulated process: its tasks freeze and die together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.frozen = False
        self.frozen_at = 0.0  # when the last freeze began
        self.frozen_s = 0.0  # the total of the freezes that have ended
        self.tasks: list[VirtualTask] = []
        self.deferred: list[Callable[[], object]] = []  # events deferred while the machine is frozen


ScheduledEvent = tuple[Machine | None, Callable[[], object]]
Events = deque[ScheduledEvent]  # the events of one instant, in scheduling order


class VirtualTask(greenlet):  # type: ignore[misc]  # greenlet has no type hints
    """A greenlet of a machine; `resume_event` is the event that resumes it."""

    __slots__ = ("machine", "resume_event")
    machine: Machine
    resume_event: ScheduledEvent


current_task: Callable[[], VirtualTask] = getcurrent  # returns the calling task


class Engine:
    """The clock, the event queue and the tasks.

    Attributes:
        now: the time in seconds; the local time of a task that runs ahead.
        allows_run_ahead: whether `busy_until` lets a task run ahead.
    """

    def __init__(self) -> None:
        self.now = self._global_now = 0.0
        self.allows_run_ahead = False
        self.count = 0  # events so far
        self._moments: list[float] = []  # a heap of distinct times; identical replicas share many of them
        self._later: dict[float, Events] = {}
        self._soon: Events = deque()  # the events of the current instant
        self._hub = getcurrent()
        self._stopped = False

    def time(self) -> float:
        """Return `now`, for callers that need a clock function."""
        return self.now

    # --- events

    def at(self, time: float, act: Callable[[], object], machine: Machine | None = None) -> None:
        """Schedule `act` at `time`. It is dropped if its machine is dead, and deferred while the machine is frozen."""
        self._schedule(time, (machine, act))

    def _schedule(self, time: float, event: ScheduledEvent) -> None:
        self.count += 1
        if time < self.now:
            time = self.now
        events = self._later.get(time) if time > self._global_now else self._soon
        if events is None:
            events = self._later[time] = deque()
            heappush(self._moments, time)
        events.append(event)

    def run(self, until: float = float("inf")) -> None:
        """Run until no event is left, the time `until`, or a call of `stop`."""
        self._hub = getcurrent()
        self._stopped = False
        moments = self._moments
        soon = self._soon
        while not self._stopped:
            if not soon:
                if not moments or moments[0] > until:
                    break
                self.now = self._global_now = heappop(moments)
                soon = self._soon = self._later.pop(self.now)
            machine, act = soon.popleft()
            if machine is None or (machine.alive and not machine.frozen):
                act()
            elif machine.alive:
                machine.deferred.append(act)

    def stop(self) -> None:
        """End `run` after the current event."""
        self._stopped = True

    # --- tasks

    def spawn(self, machine: Machine, work: Callable[[], object]) -> None:
        """Start `work` as a task of `machine`. An exception in it ends the run."""
        task = VirtualTask(work, parent=self._hub)
        task.machine = machine
        task.resume_event = (machine, task.switch)
        machine.tasks.append(task)
        self.wake(task)

    def sleep(self, seconds: float) -> None:
        """Suspend the calling task for `seconds`."""
        self._schedule(self.now + seconds, current_task().resume_event)
        self.now = self._global_now
        self._hub.switch()

    def busy_until(self, moment: float) -> None:
        """Advance the calling task to `moment`, ahead of the other tasks if that is allowed."""
        self.now = moment
        if not self.allows_run_ahead:
            self.catch_up()

    def catch_up(self) -> None:
        """Wait until the global clock reaches the calling task's local time. Call it before touching shared state."""
        if self.now > self._global_now:
            self.sleep(0.0)

    def wait_for(self, wake: Callable[[Callable[..., object]], object]) -> None:
        """Suspend the calling task until the callback passed to `wake` is called; further calls are ignored."""
        task = current_task()
        woken = False

        def resume(*args: object) -> None:
            nonlocal woken
            if not woken:
                woken = True
                self.wake(task)

        wake(resume)
        self.pause()

    def pause(self) -> None:
        """Suspend the calling task until `wake`; faster than `wait_for`."""
        local = self.now
        self.now = self._global_now
        self._hub.switch()
        if local > self.now:
            self.now = local

    def wake(self, task: VirtualTask, at: float = 0.0) -> None:
        """Resume a paused task at `at` or now, unless it was killed. Call it once per pause."""
        if task.machine.alive:
            self._schedule(at, task.resume_event)

    def future(self) -> Future[Any]:
        """Return a future that tasks wait for on this clock."""
        made: Any = VirtualFuture(self)
        return made  # type: ignore[no-any-return]

    # --- faults

    def kill(self, machine: Machine) -> None:
        """End all tasks of a machine at once."""
        machine.alive = False
        machine.deferred.clear()
        for task in machine.tasks:
            if task and task is not getcurrent():
                task.throw(GreenletExit)

    def freeze(self, machine: Machine) -> None:
        if not machine.frozen:
            machine.frozen_at = self.now
        machine.frozen = True

    def thaw(self, machine: Machine) -> None:
        """Unfreeze a machine, and run its deferred events in order."""
        if machine.frozen:
            machine.frozen_s += self.now - machine.frozen_at
        machine.frozen = False
        deferred = machine.deferred
        machine.deferred = []
        for act in deferred:
            self.at(self.now, act, machine)


class VirtualFuture:
    """The used subset of `concurrent.futures.Future`, with waits on the virtual clock. It has no lock or timeout."""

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
        self._done = True
        self._value = value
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
    """`threading.Condition` for tasks. Only one task runs at a time, so it needs no lock."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._waiting: list[Callable[[], object]] = []

    def __enter__(self) -> None:
        return None

    def __exit__(self, *error: Any) -> None:
        return None

    def wait(self, timeout: float | None = None) -> bool:
        """Wait for `notify_all`; return False on a timeout."""
        began = self._engine.now
        notified = False

        def register(resume: Callable[[], object]) -> None:
            def notify() -> None:
                nonlocal notified
                notified = True
                resume()

            self._waiting.append(notify)
            if timeout is not None:
                self._engine.at(began + timeout, resume)

        self._engine.wait_for(register)
        return notified

    def notify_all(self) -> None:
        waiting = self._waiting
        self._waiting = []
        for notify in waiting:
            notify()
