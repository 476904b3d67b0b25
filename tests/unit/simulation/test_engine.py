"""The discrete-event engine: blocking code runs in virtual time, in a deterministic order."""

from typing import Any

import pytest

from pipeline.simulation.events.engine import Engine, Machine, VirtualCondition


def test_tasks_take_turns_and_time_jumps() -> None:
    engine = Engine()
    log = list[tuple[float, str]]()

    def worker(name: str, seconds: float) -> None:
        for _ in range(3):
            engine.sleep(seconds)
            log.append((engine.now, name))

    for name, seconds in (("a", 2.0), ("b", 3.0)):
        engine.spawn(Machine(name), lambda name=name, seconds=seconds: worker(name, seconds))  # type: ignore[misc]
    engine.run()
    assert log == [(2, "a"), (3, "b"), (4, "a"), (6, "b"), (6, "a"), (9, "b")]


def test_future_blocks_a_task_until_it_is_resolved() -> None:
    engine = Engine()
    got = list[Any]()
    answer = engine.future()
    failure = engine.future()

    def asker() -> None:
        got.append((answer.result(), engine.now))
        got.append((type(failure.exception()), engine.now))

    engine.spawn(Machine("asker"), asker)
    engine.at(5.0, lambda: answer.set_result(41))
    engine.at(7.0, lambda: failure.set_exception(KeyError("x")))
    engine.run()
    assert got == [(41, 5.0), (KeyError, 7.0)]


def test_killed_task_stops_and_frozen_task_continues_after_thaw() -> None:
    engine = Engine()
    log = list[tuple[float, str]]()
    killed = Machine("killed")
    frozen = Machine("frozen")

    def worker(name: str) -> None:
        while engine.now < 4:
            engine.sleep(1.0)
            log.append((engine.now, name))

    for machine in (killed, frozen):
        engine.spawn(machine, lambda name=machine.name: worker(name))  # type: ignore[misc]
    engine.at(1.5, lambda: engine.kill(killed))
    engine.at(1.5, lambda: engine.freeze(frozen))
    engine.at(3.5, lambda: engine.thaw(frozen))
    engine.run()
    assert log == [(1, "killed"), (1, "frozen"), (3.5, "frozen"), (4.5, "frozen")]


def test_condition_wait_ends_on_notify_or_timeout() -> None:
    engine = Engine()
    got = list[tuple[float, bool]]()
    changed = VirtualCondition(engine)

    def waiter() -> None:
        with changed:
            got.append((engine.now, changed.wait(2.0)))
            got.append((engine.now, changed.wait(2.0)))

    engine.spawn(Machine("one"), waiter)
    engine.at(1.0, changed.notify_all)
    engine.run()
    assert [(engine_time, told) for engine_time, told in got] == [(0.0, True), (1.0, False)]
    assert engine.now == 3.0


def test_task_that_runs_ahead_schedules_at_its_local_time_and_never_goes_back() -> None:
    engine = Engine()
    seen = list[tuple[str, float]]()
    engine.allows_run_ahead, answer = True, engine.future()

    def busy() -> None:
        engine.busy_until(5.0)
        engine.at(engine.now + 1.0, lambda: seen.append(("its message", engine.now)))
        seen.append((answer.result(), engine.now))
        engine.catch_up()
        seen.append(("caught up", engine.now))

    engine.spawn(Machine("m"), busy)
    engine.at(2.0, lambda: answer.set_result("an early answer"))
    engine.at(3.0, lambda: seen.append(("another", engine.now)))
    engine.run()
    assert seen == [("an early answer", 5.0), ("another", 3.0), ("caught up", 5.0), ("its message", 6.0)]


def test_an_error_in_a_task_ends_the_run() -> None:
    engine = Engine()

    def fail() -> None:
        engine.sleep(1.0)
        raise KeyError("a bug")

    engine.spawn(Machine("one"), fail)
    with pytest.raises(KeyError, match="a bug"):
        engine.run()
