"""Find the workers that hang while their heartbeats continue, from who waits for whom.

    pipeline 0 ── waits for the final average ──► pipeline 1 ── waits in a round of gossip ──► pipeline 2: it hangs

Hung workers must be found before the waits time out, or the healthy pipelines would fail and only hung ones be left.
"""

from collections.abc import Sequence
from typing import NamedTuple

from pipeline.coordination.state.membership import Member, Membership

PATIENCE = 0.8  # fraction of the timeout before a hang check; the rest lets waiting workers and their stages continue
IDLE = 0.1  # fraction of the timeout that a worker gets after its release from a wait, before it counts as idle


class Wait(NamedTuple):
    """A worker has been waiting for some of `awaited` since the time `began`.

    `drained`: the worker waits for the final average, so it has sent its pipeline's other stages all that they need.
    """

    worker: Member
    began: float
    awaited: Sequence[Member]
    drained: bool


def hung_workers(waits: Sequence[Wait], membership: Membership, now: float) -> list[Member]:
    """Return the workers that are waited for, wait for nobody themselves, and whose pipelines make no requests.

    Waits between the stages of a pipeline are not known here. So an idle worker is excused if another stage of its
    pipeline waits too, before draining, and not for an idle stage of that pipeline. If all are excused, the oldest wait
    decides. A worker with several sections may hang while its early request for another section's group still waits, so
    such a worker is then chosen first if it is absent from a round to which it belongs.
    """
    waiting = {wait.worker for wait in waits}

    def is_idle(worker: Member) -> bool:
        active_at = max(worker.waited_at, membership.pipeline_of(worker).active_at)
        return worker not in waiting and now - active_at >= IDLE * worker.timeout_s

    idle = dict.fromkeys(other for wait in waits for other in wait.awaited if is_idle(other))
    excused = {
        worker.pipeline
        for worker, _, awaited, drained in waits
        if not drained and not any(other in idle and other.pipeline == worker.pipeline for other in awaited)
    }
    if hung := [worker for worker in idle if worker.pipeline not in excused]:
        return hung
    oldest_first = sorted(waits, key=lambda wait: wait.began)
    suspects = [other for wait in oldest_first for other in wait.awaited if other in idle]
    absent = [
        other
        for worker, _, awaited, _ in oldest_first
        for other in awaited
        if len(other.endpoints) > 1 and other.pipeline in worker.partners and not other.partners
    ]
    return (absent or suspects)[:1] if suspects else []
