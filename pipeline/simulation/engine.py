"""A virtual clock on which ordinary code runs: whoever waits gives way to the others, and time jumps to the next event.

    engine.spawn(worker)          worker:  compute ─ engine.sleep(0.002) ─ future.result() ─ ...
    engine.run()                                       │                      │
                                  time   0 ────────────2 ms ─────────────── when somebody sets it

Everything happens in one thread, in an order that depends on the events alone: the same again in every run. A task is a
greenlet, so code that waits in the middle of a call needs no other form here than in a process of its own.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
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
        self.tasks: list[greenlet] = []
        self.late: list[Callable[[], object]] = []  # what happened while it stood still


Events = deque[tuple[Machine | None, Callable[[], object]]]  # of one moment, in the order in which they were told


class Engine:
    """The clock, the events to come, and the tasks. `now` is in seconds."""

    def __init__(self) -> None:
        self.now = 0.0
        self.count = 0  # events so far
        self._moments: list[float] = []  # a heap; replicas that are alike do many things at each
        self._later: dict[float, Events] = {}
        self._soon: Events = deque()  # those at this time
        self._hub, self._stopped = getcurrent(), False
        self._homes: dict[greenlet, Machine] = {}

    def time(self) -> float:
        """The clock, for whoever wants a function."""
        return self.now

    # --- events

    def at(self, time: float, act: Callable[[], object], machine: Machine | None = None) -> None:
        """Calls `act` then, unless its machine is dead; when it goes on, if it stands still."""
        self.count += 1
        events = self._later.get(time) if time > self.now else self._soon
        if events is None:
            events = self._later[time] = deque()
            heappush(self._moments, time)
        events.append((machine, act))

    def run(self, until: float = float("inf")) -> None:
        """Until nothing more happens, that time, or somebody says `stop`."""
        self._hub, self._stopped = getcurrent(), False
        moments, soon = self._moments, self._soon
        while not self._stopped:
            if not soon:
                if not moments or moments[0] > until:
                    break
                self.now = heappop(moments)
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
        task = greenlet(work, parent=self._hub)
        self._homes[task] = machine
        machine.tasks.append(task)
        self.at(self.now, task.switch, machine)

    def sleep(self, seconds: float) -> None:
        """The task that calls this goes on so much later."""
        task = getcurrent()
        self.at(self.now + seconds, task.switch, self._homes[task])
        self._hub.switch()

    def wait_for(self, wake: Callable[[Callable[..., object]], object]) -> None:
        """The task that calls this goes on when somebody calls what `wake` is given; later calls do nothing."""
        task, woken = getcurrent(), False

        def go_on(*said: object) -> None:
            nonlocal woken
            if not woken:
                woken = True
                self._wake(task)

        wake(go_on)
        self._hub.switch()

    def waker(self) -> Callable[..., None]:
        """Ends the next `pause` of the task that calls this; quicker than `wait_for`, but to be called once only."""
        return partial(self._wake, getcurrent())

    def pause(self) -> None:
        """The task that calls this goes on when its `waker` is called."""
        self._hub.switch()

    def _wake(self, task: greenlet, *said: object) -> None:
        machine = self._homes.get(task)
        if machine is not None:  # else it was killed meanwhile
            self.at(self.now, task.switch, machine)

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
            self._homes.pop(task, None)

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

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._done = False
        self._value: Any = None
        self._error: BaseException | None = None
        self._callbacks: list[Callable[[Any], object]] = []

    def done(self) -> bool:
        return self._done

    def result(self, timeout: float | None = None) -> Any:
        self._await()
        if self._error is not None:
            raise self._error
        return self._value

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._await()
        return self._error

    def set_result(self, value: Any) -> None:
        self._end(value, None)

    def set_exception(self, error: BaseException) -> None:
        self._end(None, error)

    def add_done_callback(self, act: Callable[[Any], object]) -> None:
        if self._done:
            act(self)
        else:
            self._callbacks.append(act)

    def _end(self, value: Any, error: BaseException | None) -> None:
        assert not self._done, "it ends once"
        self._done, self._value, self._error = True, value, error
        callbacks, self._callbacks = self._callbacks, []
        for act in callbacks:
            act(self)

    def _await(self) -> None:
        if not self._done:
            self._callbacks.append(self._engine.waker())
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
