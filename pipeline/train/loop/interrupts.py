"""How `fit` reaches a sync point that is not in its step schedule: after a signal, by the clock, or on request.

The segment is cut short, and at its end the ranks vote (`session.py`). A static job cuts a segment with
`pipeline.replicas.early_stop`; an elastic job asks the coordinator to cut it.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.signals import current_watch
from pipeline.cluster.world import World
from pipeline.loading.epochs import StepSchedule
from pipeline.replicas.early_stop import ROUND_S, EarlyStop
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.static import StaticReplicas
from pipeline.transport.gloo_wait import GlooWait


class Interrupts:
    """One rank's part in cutting segments short.

    Args:
        wants_cut: returns whether a clock or a callback on this rank waits for a sync point; any thread may call it.
        after_signal: called regularly, on another thread, once an elastic job's rank has been signalled.
        queued_s: returns the seconds of work that this rank's GPU has yet to do; any thread may call it.
    """

    def __init__(
        self,
        step_schedule: StepSchedule,
        world: World,
        replicas: Replicas,
        wants_cut: Callable[[], bool],
        after_signal: Callable[[], None],
        queued_s: Callable[[], float],
    ) -> None:
        self._step_schedule = step_schedule
        self._world = world
        self._replicas = replicas
        self._wants_cut = wants_cut
        self._after_signal = after_signal
        self._queued_s = queued_s
        self._watch = current_watch()
        self._early_stop: EarlyStop | None = None

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Cut segments short during the body, which trains. Collective."""
        with self._cutting():
            if not self._watch.deferred:
                self._watch.begin_training()
            yield

    def _cutting(self) -> AbstractContextManager[None]:
        world = self._world
        replicas = self._replicas
        schedule = self._step_schedule
        if isinstance(replicas, ElasticReplicas):
            return self._asking_coordinator(replicas)
        if not isinstance(replicas, StaticReplicas):
            return nullcontext()
        self._early_stop = EarlyStop(
            replicas.gate,
            world.group(range(world.size)) if world.size > 1 else None,
            watch=self._watch,
            due=self._wants_cut,
            end_of_update=lambda batches: schedule.batch_after(schedule.updates_after(batches)),
            queued_s=self._queued_s,
        )
        return self._early_stop.running()

    @contextmanager
    def _asking_coordinator(self, replicas: ElasticReplicas) -> Iterator[None]:
        """Repeat the request for a sync point while one is needed: it may reach the coordinator between segments."""
        finished = threading.Event()

        def ask() -> None:
            while not finished.wait(ROUND_S):
                if self._watch.number or self._wants_cut():
                    replicas.request_sync_point()
                if self._watch.number:
                    self._after_signal()

        thread = threading.Thread(target=ask, name="early stop", daemon=True)
        thread.start()
        try:
            yield
        finally:
            finished.set()
            thread.join()

    def pipeline_is_signalled(self) -> bool:
        """Return whether any stage of this pipeline knows of a signal; called by all its stages."""
        known = bool(self._watch.number) or (self._early_stop is not None and self._early_stop.signalled)
        world = self._world
        group = world.pipeline_group()
        with world.waiting("validation", world.placement.ranks_of(world.pipeline)), GlooWait(group, world.timeout_s):
            return any(gather_values(known, group))
