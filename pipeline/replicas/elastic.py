"""Replicas of an elastic job: each trains at its own speed, and may be lost and rejoin.

    start ── copy the first pipeline's state ────┐            joining late, or fenced: copy a live replica's state
             ┌───────────────────────────────────┴───────────────┐
    segment  │ take batches until none is left ─ drain ─ average │ validate, checkpoint ── next segment ── ...
             └────── the synchroniser runs after updates ────────┘

A pipeline's segment ends when the coordinator has no batch left for it, at the same batch on all its stages. All live
replicas of each stage then average their weights and norm statistics, and copy the first one's other buffers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count
from time import perf_counter, sleep
from typing import Any

from torch import Tensor

from pipeline.coordination.rpc.errors import JobOver
from pipeline.coordination.rpc.retry import Backoff
from pipeline.core.peers import Group
from pipeline.data.batch_assignment import BatchAssignment
from pipeline.data.batch_dispatch import BatchDispatcher, DispatchedSampler
from pipeline.data.epochs import Segments
from pipeline.data.sampler import TrainSampler
from pipeline.errors import CoordinatorLost, Fenced, GroupBroken, PeerLost
from pipeline.replicas.consensus_distance import ConsensusProbe
from pipeline.replicas.elastic_group import ElasticGroup
from pipeline.replicas.health import NO_CHECKS, ReplicaHealth
from pipeline.replicas.mixers import Mixer, NullMixer
from pipeline.replicas.protocol import Participants, ReplicaState
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, drive_generator, mean_of
from pipeline.stage.executor import Reducer
from pipeline.sync.protocol import BaseSynchroniser


class ElasticReplicas:
    """`Replicas` over the coordinator and the peer-to-peer transport.

    Args:
        late: whether the job was already training when this worker joined.
        plan: the sampler that maps a global batch index to its samples.
        begin: resets the synchroniser to the current weights.
        on_rejoin: called whenever this pipeline has joined a running job.
        timeout_s: how long to keep trying to copy a replica's state.
        per_replica_momentum: whether the state of the optimiser, or of lagged clipping, differs between replicas.
        follows_team_leader: whether it rejoins as a copy of its team's first pipeline, which waits for it.
        interruptible: whether segments may end early, for unscheduled checkpoints.
        copy_buffers: gives a group the buffers of its first member, and returns False if a member was lost.
        take_group: returns, once, the group whose buffers are to be equal after the last update, if there is one.
        health: checks the weights before a final average.
        now, pause: the clock and its sleep; the simulators replace them.

    Attributes:
        k: the number of batches that this pipeline had done when the current segment began.
    """

    def __init__(
        self,
        elastic_group: ElasticGroup,
        *,
        late: bool,
        segments: Segments,
        plan: TrainSampler,
        dispatcher: BatchDispatcher,
        sync: BaseSynchroniser,
        reducer: Reducer,
        mixer: Mixer | NullMixer,
        probe: ConsensusProbe,
        begin: Callable[[], object],
        on_rejoin: Callable[[], object],
        timeout_s: float,
        per_replica_momentum: bool = False,
        follows_team_leader: bool = False,
        interruptible: bool = False,
        copy_buffers: Callable[[Group], bool] = lambda group: True,
        take_group: Callable[[], Group | None] = lambda: None,
        health: ReplicaHealth = NO_CHECKS,
        now: Callable[[], float] = perf_counter,
        pause: Callable[[float], object] = sleep,
    ) -> None:
        self.segment, self.k, self.writer_pipeline = 0, 0, 0
        self.reducer, self.mixer, self.sync = reducer, mixer, sync
        self.lost = elastic_group.lost
        self.distance = 0.0  # between this replica and the mean, at the last sync point
        self._group, self._joined_late = elastic_group, late
        self._segments, self._sampler, self._dispatcher, self._probe = segments, plan, dispatcher, probe
        self._reset_sync, self._on_rejoin = begin, on_rejoin
        self._per_replica_momentum, self._follows_team_leader = per_replica_momentum, follows_team_leader
        self._timeout_s, self._now, self._pause = timeout_s, now, pause
        self._interruptible, self._copy_buffers, self._take_group = interruptible, copy_buffers, take_group
        self._health = health
        self._state: ReplicaState
        self._last_batch_index = 0  # the global index of the last batch trained here
        self._live: Sequence[int] = ()
        self._local_weights: Tensor | None = None  # this replica's weights, while the mean is swapped in
        self._writes_alone = False  # whether the coordinator is gone

    # --- joining and rejoining

    def initial_sync(self, state: ReplicaState) -> None:
        """Copy the state of the first live pipeline; a worker that joins late copies any live replica.

        If the first pipeline is lost meanwhile, all start again with the next one.
        """
        self._state, elastic_group = state, self._group
        elastic_group.p2p.serve_state(self._serve_state)
        self._reset_sync()
        if self._joined_late:
            self._rejoin()
            return
        elastic_group.gather("serving", None, scope="stage", fold="nothing")
        backoff, copied = self._backoff(), False
        while not copied:
            failure = self._copy_first_replica()
            elastic_group.p2p.connect()
            copied = elastic_group.gather("copied", failure is None, scope="all", fold="all")
            if failure is not None:
                self._pause(backoff.pause_s(failure, self._now()))
        restored = state.load_replica_checkpoint()
        if not elastic_group.gather("recalled", restored, scope="all", fold="all"):
            self.sync.load_values({})  # some replicas have no checkpoint of their own, so all reset the shared counters
        if restored:
            self._reset_sync()
        self._health.begin(state.read())
        self.mixer.step = self._steps_before(0)
        state.weights_replaced(0)

    def _copy_first_replica(self) -> str | None:
        """Copy the state of the first live pipeline, unless that is this one; return why that failed, or None."""
        first = min(self._group.live_pipelines())
        address = self._group.client.peers.get(first)
        if first == self._group.pipeline:
            return None
        if address is None:
            return f"pipeline {first} has been lost since"
        adopted = self._pull_state(first, address)
        return adopted if isinstance(adopted, str) else None

    def _backoff(self) -> Backoff:
        return Backoff("copying a replica's state", limit_s=self._timeout_s, began=self._now())

    @contextmanager
    def rejoin_if_fenced(self) -> Iterator[None]:
        """Catch `Fenced` in the body, and retry rejoining until it succeeds."""
        try:
            yield
            return
        except Fenced:
            pass
        while True:
            self._group.event_log.note("fenced", segment=self.segment)
            self._dispatcher.part(self.k)
            with suppress(Fenced):
                self._rejoin()
                return

    def _rejoin(self) -> None:
        """Copy a live replica; when all stages have done so, the coordinator tells them where to continue.

        The copy is repeated if the job has passed a sync point since it was made.
        """
        self.segment = copied = -1  # a replica that copies this one now has to retry
        if not self._follows_team_leader:
            copied = self._copy_live_replica()
        welcome = self._group.client.refreshed().result()
        self._group.update_peers()
        self._catch_up_on_cuts(welcome.segment)
        self._probe.reset()
        self._health.rejoined()
        self._dispatcher.generation = welcome.generation
        if copied < welcome.segment < len(self._segments.sync_points):
            # The other stages may have begun the segment, and wait for this one. So it runs the segment even if it is
            # fenced or the job ends while it copies: all stages drain, and meet the same error at the final average.
            with suppress(JobOver, *DEFERRED_ERRORS):
                self._copy_live_replica(of_segment=welcome.segment)
        self.segment, self.k = welcome.segment, welcome.k
        self.mixer.step = max(self._steps_before(self.segment), welcome.step)  # in step with the other replicas
        self._state.weights_replaced(self.k * self._sampler.microbatches)
        self._on_rejoin()
        self._group.event_log.note("joined", segment=self.segment, k=self.k, generation=welcome.generation)

    def _catch_up_on_cuts(self, segment: int) -> None:
        """Learn where a segment starts, since earlier ones may have ended early while this pipeline was away."""
        segments = self._segments
        if self._interruptible and segment > 0:
            first = self._group.client.cut(segment).result().first
            if segment >= len(segments.sync_points) or first != segments.batch_indices(segment)[0]:
                segments.end_early(segment - 1, segments.batch(first))

    def _copy_live_replica(self, *, of_segment: int = 0) -> int:
        """Copy the state of a replica that has reached segment `of_segment`; return the segment that it was in.

        Raises:
            PeerTimeout: no replica could provide one in time.
        """
        backoff = self._backoff()
        while True:
            source, address = self._group.client.state_source().result()
            if source == self._group.pipeline:  # all replicas with newer weights are lost
                return of_segment
            copied = self._pull_state(source, address)
            if isinstance(copied, int) and copied >= of_segment:
                return copied
            failure = f"pipeline {source} is in segment {copied} still" if isinstance(copied, int) else copied
            self._pause(backoff.pause_s(failure, self._now()))

    def _serve_state(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the state for a replica that joins; called by a thread of the transport."""
        started = self._now()
        tensors, values = self._state.state_dict()
        paused_s = self._now() - started
        self._group.event_log.note_state("gave", _without_sync_state(tensors), paused_s=paused_s, segment=self.segment)
        return tensors, {"states": values, "segment": self.segment}

    def _pull_state(self, source: int, address: str) -> int | str:
        """Pull and load a replica's state; return the segment that it was in, or why that failed."""
        try:
            tensors, values = self._group.p2p.pull_state(source, address)
        except GroupBroken:
            return f"pipeline {source} went away"
        except PeerLost as error:
            return str(error)
        local = self._state.load_state_dict(tensors, values["states"])
        self._group.event_log.note_state("took", _without_sync_state(local), giver=source)
        segment: int = values["segment"]
        return segment

    # --- a segment

    def begin_segment(self) -> BatchAssignment:
        segment, dispatcher, plan = self.segment, self._dispatcher, self._sampler
        self._group.begin_segment(segment)
        self._group.client.begin(segment, *self._segments.batch_indices(segment))
        dispatcher.begin(segment, self.k)
        return BatchAssignment(
            segments=self._segments,
            plan=plan,
            batch_indices=dispatcher,
            first=self.k,
            samples=DispatchedSampler(plan, dispatcher),
            begin=self.k * plan.microbatches,
            end=None,
        )

    def after_update(self, assignment: BatchAssignment, microbatch: int) -> None:
        self.share_buffers()
        k = microbatch // self._sampler.microbatches
        batch_index = self._last_batch_index = assignment.batch_index(k)
        if self._group.stage == 0:
            self._group.client.done(k)
        if self._group.event_log.open:
            mixed = self._group.stats.now().mixed
            self._group.event_log.note("update", k=k, ticket=batch_index, mixed=mixed, **self.sync.notes())
        if self._probe.enabled:
            self._probe.updated(self._segments.update(batch_index) + 1)

    def share_buffers(self) -> None:
        group = self._take_group()
        if group is not None:
            self._copy_buffers(group)

    def request_sync_point(self) -> None:
        """Ask the coordinator to end the current segment at the next update that it can; safe from any thread."""
        segments = self._segments
        self._group.client.cut(self.segment, segments.pipelines * segments.step_schedule.accumulate)

    def _answer_last_probes(self) -> None:
        """Answer the probes up to the end of the segment, whichever replica did the last batches."""
        first, stop = self._segments.batch_indices(self.segment)
        if stop > first:
            self._probe.updated(self._segments.update(stop - 1) + 1)

    def final_sync(self) -> None:
        """Average weights and running statistics over all live replicas; retry if one is lost meanwhile."""
        assert self._dispatcher.end is not None, "the segment has ended"
        self.k = self._dispatcher.end
        self.mixer.drain()
        if not self._interruptible:  # else the end is not known yet
            self._answer_last_probes()
        if self._dispatcher.abandoned:
            raise self._group.client.failure or CoordinatorLost("the coordinator is gone")
        self._group.release_buffers()  # the buffers of updates and of this average differ in size
        local = self._health.before_round(self._state.read(), self.mixer.step)
        mean, members = self._average(local)
        self._group.p2p.memory.clear()
        self.distance = self._state.distance(mean)
        self._state.write(mean)
        self._state.weights_replaced(self.k * self._sampler.microbatches)
        # although some replicas have made more updates than others
        self.mixer.step = self._steps_before(self.segment + 1)
        if self.sync.at_sync_point == "keep":
            self._local_weights = local
        else:
            self._health.after_round(mean)
        self._group.event_log.note_state(
            "averaged", {"x": mean}, segment=self.segment, members=members, **self.sync.notes()
        )
        try:
            self._live = self._group.live_pipelines()
        except DEFERRED_ERRORS:  # the other stages may be past this point: all meet the error at the next final average
            self._live = members
        self.writer_pipeline = min(self._live, default=self.writer_pipeline)

    def _steps_before(self, segment: int) -> int:
        """Return the synchroniser's step count at the start of a segment, the same on all replicas.

        It counts from the start of the whole run, so that after a resume periodic schedules continue and random draws
        do not repeat.
        """
        step_schedule, sync_points = self._segments.step_schedule, self._segments.sync_points
        return step_schedule.updates_after(sync_points[segment - 1] if segment else step_schedule.start)

    def _average(self, local: Tensor) -> tuple[Tensor, Sequence[int]]:
        """Return the mean of the live replicas' vectors, and the pipelines that took part.

        A plain mean takes the memory of `local`, unless this replica continues with that.
        """
        client, segment = self._group.client, self.segment
        is_plain = getattr(self.sync.final_average, "__func__", None) is BaseSynchroniser.final_average
        overwrites = is_plain and self.sync.at_sync_point == "average"
        for attempt in count():
            if attempt and overwrites:
                self._state.read_into(local)
            group = client.final(segment, attempt).result()
            stop = self._learn_end() if self._interruptible else None
            lost = client.lost_servers
            settle = self.sync.final_average(local, group)
            context = replace(self._group.comm_context, overwrites=overwrites)
            mean = drive_generator(settle, context)  # None: the survivors try again
            if not self._copy_buffers(group):
                mean = None
            # Replicated servers may differ in their last bits, so all workers must have read the same ones. The gather
            # spans all stages: none begins the next segment while another still averages.
            read = None if mean is None or lost != client.lost_servers else sorted(lost)
            if read is not None and stop is not None:
                read = [stop, *read]
            consistent = client.gather(f"final/{segment}/{attempt}", read, "all", "alike").result()
            if mean is not None and consistent:
                if stop is not None:
                    self._end_segment_at(stop)
                if lost and segment + 1 < len(self._segments.sync_points):
                    self._restore_servers(group.members)
                return mean, group.members
        raise AssertionError("count() has no end")

    def _learn_end(self) -> int:
        """Return the global batch index at which the segment has ended; it is final once a final group has formed."""
        return self._group.client.cut(self.segment).result().stop

    def _end_segment_at(self, stop: int) -> None:
        segments = self._segments
        if stop < segments.batch_indices(self.segment)[1]:
            segments.end_early(self.segment, segments.batch(stop))
        self._answer_last_probes()

    def _restore_servers(self, members: Sequence[int]) -> None:
        """Restore restarted parameter servers from their peers, while all workers wait so that nothing changes."""
        if min(members) == self._group.pipeline:
            self._group.restore_servers(self.sync.slices)
        self._group.client.gather(f"servers/{self.segment}", None, "all", "nothing").result()

    def next_segment(self) -> None:
        local, self._local_weights = self._local_weights, None
        if self.segment + 1 < len(self._segments.sync_points):
            if local is not None:
                self._state.write(local)
                self._state.weights_replaced(self.k * self._sampler.microbatches)
            if self._segments.checkpoints(self.segment):
                self._reset_sync()  # as a run that resumes from this checkpoint will
        self.segment += 1

    def close(self) -> None:
        self.mixer.close()
        self._group.begin_segment(len(self._segments.sync_points))

    # --- at a sync point

    @property
    def per_replica_kinds(self) -> tuple[str, ...]:
        if self.sync.at_sync_point == "keep":
            return "model", "optim", "sync"
        momenta = ("optim",) if self._per_replica_momentum else ()
        return (*momenta, *(f"sync.{name}" for name in sorted(self.sync.per_replica_keys)))

    @contextmanager
    def local_weights(self) -> Iterator[None]:
        if self._local_weights is None:
            yield
            return
        mean = self._state.read()
        self._state.write(self._local_weights)
        yield
        self._state.write(mean)

    def size_and_index(self) -> tuple[int, int]:
        if self._group.pipeline not in self._live:
            raise Fenced("the other pipelines have continued without this one")
        return len(self._live), list(self._live).index(self._group.pipeline)

    def vote(self, votes: dict[str, float]) -> dict[str, float] | None:
        """Sum the votes of all live ranks; None after an error, which all stages meet again in the next segment."""
        with suppress(*DEFERRED_ERRORS):
            summed: dict[str, float] = self._group.gather("votes", votes, scope="all", fold="sum")
            return summed
        return None

    def leave(self) -> None:
        """Leave at a sync point a job that continues, so that the others need not wait for a missed heartbeat."""
        with suppress(*DEFERRED_ERRORS):
            self._group.client.leave().result()

    def run_on_writer(self, write: Callable[[], None], *, last: bool) -> None:
        is_writer = self.writer_pipeline == self._group.pipeline
        if self._writes_alone or not last:
            if is_writer:
                write()
            return
        written = False
        while not written:
            is_writer = self.writer_pipeline == self._group.pipeline
            if is_writer:
                write()
            written = self._group.gather("written", is_writer, scope="all", fold="any")
            if not written:
                self.writer_pipeline = min(self._group.live_pipelines(), default=self.writer_pipeline)

    def check_may_write(self) -> None:
        if self._writes_alone:  # there is no coordinator to ask, and no other writer
            return
        self._group.gather("writes", None, scope="pipeline", fold="nothing")
        if self._group.client.fenced:  # the request above was made in its new generation
            raise Fenced(f"pipeline {self._group.pipeline} was declared lost before its checkpoint was written")

    def emergency_checkpoint_step(self) -> int | None:
        """Return the batches done if this is the lowest live pipeline, which then writes without the coordinator."""
        client = self._group.client
        if client.fenced or self._group.pipeline != min(client.live, default=0):
            return None
        self.writer_pipeline, self._writes_alone = self._group.pipeline, True
        step_schedule = self._segments.step_schedule
        return step_schedule.batch_after(step_schedule.updates_after(self._segments.batch(self._last_batch_index)))

    # --- statistics

    def sync_stats(self) -> dict[str, float]:
        """Return cumulative statistics of the synchronisation, under the keys of the summary and the metrics."""
        stats = self._group.stats.now()
        return {
            "partner": mean_of(stats.sizes),
            "waited_s": stats.waited_s,
            "mixed_s": stats.mixed_s,
            "replicas_s": stats.blocked_s,
            "staleness": mean_of(stats.staleness),
            "distance": self.distance,
            "mixed_bytes": self._group.p2p.sent.frames,
            "payload_bytes": self._group.p2p.sent.payload,
            "broken": stats.broken,
            "lost": len(self.lost),
            **{name: number for name, number in self.sync.notes().items() if name in ("lacked", "allowed")},
            **{f"groups_of_{size}": times for size, times in sorted(stats.sizes.items())},
        }

    def participants(self) -> Participants:
        return Participants(tuple(self._group.client.live), self._group.stats.participants)


def _without_sync_state(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor for name, tensor in tensors.items() if not name.startswith("sync.")}
