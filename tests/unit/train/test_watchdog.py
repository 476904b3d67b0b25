"""When the watchdog finds that a rank hangs."""

import pytest

from pipeline.core.actions import Action, Op
from pipeline.train.loop.watchdog import CHECKS, wait_for_hang

LOAD = Action(Op.LOAD, 3)


def watch(action: Action | None, *, lasts: float, warm: bool) -> int | None:
    """Watch for 30 timeouts a worker whose every action lasts `lasts` timeouts."""
    checks = 0

    def ended() -> bool:
        nonlocal checks
        checks += 1
        return checks > 30 * CHECKS

    return wait_for_hang(lambda: (action, checks / CHECKS // lasts), lambda: warm, ended)


@pytest.mark.parametrize(("action", "warm", "limit"), [(LOAD, True, 2), (LOAD, False, 10), (None, True, 10)])
def test_steps_get_two_timeouts_and_the_first_step_and_sync_points_ten(
    action: Action | None, warm: bool, limit: int
) -> None:
    assert watch(action, lasts=limit - 0.5, warm=warm) is None
    assert watch(action, lasts=limit + 0.5, warm=warm) == limit


def test_a_rank_that_waits_while_others_make_progress_does_not_hang() -> None:
    checks = iter(range(30 * CHECKS))
    assert wait_for_hang(lambda: (LOAD, 0.0), lambda: True, lambda: next(checks, None) is None, lambda: True) is None
