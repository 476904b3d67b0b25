"""Replicas that do as much as they can, mix their weights, and may be lost and come back.

    hello ── copy the first pipeline's weights ──┐                     late or fenced: copy a live replica's
             ┌───────────────────────────────────┴───────────────┐
    segment  │ tickets until there are none ── drain ── average  │ validate, checkpoint ── next segment ── ...
             └────── mixing after every update ──────────────────┘

A segment ends for a pipeline when the coordinator has no more tickets for it, at the same batch on all its stages; then
all live replicas of a stage average, and agree again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from math import hypot
from time import perf_counter, sleep
from typing import Any

import torch
from torch import Tensor

from pipeline.coordination.rpc.errors import JobOver
from pipeline.coordination.rpc.retry import Backoff
from pipeline.data.batch_assignment import BatchAssignment
from pipeline.data.batch_dispatch import BatchDispatcher, DispatchedSampler
from pipeline.data.epochs import Segments
from pipeline.data.sampler import TrainSampler
from pipeline.errors import CoordinatorLost, Fenced, GroupBroken, PeerLost
from pipeline.replicas.consensus_distance import ConsensusProbe
from pipeline.replicas.elastic_group import ElasticGroup
from pipeline.replicas.mixers import Mixer, NullMixer
from pipeline.replicas.protocol import Participants, ReplicaState
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, drive_generator, mean_of
from pipeline.stage.executor import Reducer
from pipeline.sync.compression.ops.chunking import pieces
from pipeline.sync.protocol import FullSynchroniser


class ElasticReplicas:
    """`Replicas` through the coordinator and the mesh.

    Args:
        late: whether the others were training already when this worker came.
        per_replica_momentum: whether each replica's optimiser remembers a way of its own.
        follows_team_leader: whether it comes back as a copy of the first of its team, which waits for it.
        plan: the order of all samples as one pipeline would read them: batch n of it is ticket n.
        begin: tells the synchroniser from which weights all begin. returned: is called after every return.
        timeout_s: how long a copy of a replica's state is tried for. now, pause: of the time.
    """

    def __init__(
        self,
        elastic_group: ElasticGroup,
        *,
        late: bool,
        segments: Segments,
        plan: TrainSampler,
        dispatcher: BatchDispatcher,
        sync: FullSynchroniser,
        reducer: Reducer,
        mixer: Mixer | NullMixer,
        probe: ConsensusProbe,
        begin: Callable[[], object],
        on_rejoin: Callable[[], object],
        timeout_s: float,
        per_replica_momentum: bool = False,
        follows_team_leader: bool = False,
        now: Callable[[], float] = perf_counter,
        pause: Callable[[float], object] = sleep,
    ) -> None:
        self.segment, self.k, self.writer_pipeline = 0, 0, 0
        self.reducer, self.mixer, self.sync = reducer, mixer, sync
        self.lost = elastic_group.lost
        self.distance = 0.0  # between this replica and the mean, at the last stop
        self._elastic_group, self._late = elastic_group, late
        self._segments, self._plan, self._dispatcher, self._probe = segments, plan, dispatcher, probe
        self._begin, self._returned, self._momenta_differ, self._follows = (
            begin,
            on_rejoin,
            per_replica_momentum,
            follows_team_leader,
        )
        self._timeout_s, self._now, self._pause = timeout_s, now, pause
        self._held: ReplicaState
        self._ticket = 0  # the last one that was begun here
        self._live: Sequence[int] = ()
        self._own: Tensor | None = None  # weights that are kept while the mean is looked at
        self._deserted = False  # whether the coordinator is gone

    # --- the beginning, and the way back

    def initial_sync(self, state: ReplicaState) -> None:
        """Everybody takes the first pipeline's weights, or, when late, those of a live replica.

        When the first pipeline is lost meanwhile, everybody takes those of the next one.
        """
        self._held, elastic_group = state, self._elastic_group
        elastic_group.p2p.serve_state(self._give)
        self._begin()
        if self._late:
            self._rejoin()
            return
        elastic_group.gather("serving", None, scope="stage", fold="nothing")
        patience, copied = self._patience(), False
        while not copied:
            refusal = self._copy_the_first()
            elastic_group.p2p.connect()
            copied = elastic_group.gather("copied", refusal is None, scope="all", fold="all")
            if refusal is not None:
                self._pause(patience.pause_s(refusal, self._now()))
        recalled = state.load_replica_checkpoint()
        if not elastic_group.gather("recalled", recalled, scope="all", fold="all"):
            self.sync.load_values({})  # not all know what they knew of each other
        if recalled:
            self._begin()
        self.mixer.step = self._steps_before(0)
        state.weights_replaced(0)

    def _copy_the_first(self) -> str | None:
        """Takes over the state of the first pipeline that is live, if that is another one; why that was impossible."""
        first = min(self._elastic_group.live_pipelines())
        address = self._elastic_group.client.peers.get(first)
        if first == self._elastic_group.pipeline:
            return None
        if address is None:
            return f"pipeline {first} has been lost since"
        adopted = self._adopt(first, address)
        return adopted if isinstance(adopted, str) else None

    def _patience(self) -> Backoff:
        return Backoff("copying a replica's state", limit_s=self._timeout_s, began=self._now())

    @contextmanager
    def rejoin_if_fenced(self) -> Iterator[None]:
        """Whoever finds itself declared lost joins again, as often as it takes."""
        try:
            yield
            return
        except Fenced:
            pass
        while True:
            self._elastic_group.event_log.note("fenced", segment=self.segment)
            self._dispatcher.part(self.k)
            with suppress(Fenced):
                self._rejoin()
                return

    def _rejoin(self) -> None:
        """Copies a live replica; when all stages have, the coordinator says where to go on.

        A copy made before a stop that the others have passed since is made again.
        """
        self.segment = copied = -1  # whoever copies this one now has to do it again
        if not self._follows:
            copied = self._copy_a_replica()
        welcome = self._elastic_group.client.refreshed().result()
        self._elastic_group.update_peers()
        self._probe.begin_anew()
        self._dispatcher.life = welcome.generation
        if copied < welcome.segment < len(self._segments.sync_points):
            # The other stages may have begun the segment, and wait for this one. So it runs the segment even if it is
            # fenced or the job ends while it copies: all stages drain, and meet the same error at the final average.
            with suppress(JobOver, *DEFERRED_ERRORS):
                self._copy_a_replica(of_segment=welcome.segment)
        self.segment, self.k = welcome.segment, welcome.k
        self.mixer.step = max(self._steps_before(self.segment), welcome.step)  # what comes next is due for all others
        self._held.weights_replaced(self.k * self._plan.microbatches)
        self._returned()
        self._elastic_group.event_log.note("joined", segment=self.segment, k=self.k, generation=welcome.generation)

    def _copy_a_replica(self, *, of_segment: int = 0) -> int:
        """Takes over the state of whoever can give it, in that segment or a later one; the segment it is of.

        Raises:
            PeerTimeout: nobody could, for as long as this process waits for a peer.
        """
        patience = self._patience()
        while True:
            giver, address = self._elastic_group.client.state_source().result()
            if giver == self._elastic_group.pipeline:  # whoever had newer weights is lost: others copy these
                return of_segment
            copied = self._adopt(giver, address)
            if isinstance(copied, int) and copied >= of_segment:
                return copied
            refusal = f"pipeline {giver} is in segment {copied} still" if isinstance(copied, int) else copied
            self._pause(patience.pause_s(refusal, self._now()))

    def _give(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """What a joiner copies."""
        started = self._now()
        tensors, values = self._held.state_dict()
        paused_s = self._now() - started
        self._elastic_group.event_log.note_state("gave", _of_stage(tensors), paused_s=paused_s, segment=self.segment)
        return tensors, {"states": values, "segment": self.segment}

    def _adopt(self, giver: int, address: str) -> int | str:
        """Takes over a replica's state, bit for bit; the segment it was in, or why it cannot be had from there."""
        try:
            tensors, values = self._elastic_group.p2p.pull_state(giver, address)
        except GroupBroken:
            return f"pipeline {giver} went away"
        except PeerLost as error:
            return str(error)
        mine = self._held.load_state_dict(tensors, values["states"])
        self._elastic_group.event_log.note_state("took", _of_stage(mine), giver=giver)
        segment: int = values["segment"]
        return segment

    # --- a segment

    def begin_segment(self) -> BatchAssignment:
        segment, dispatcher, plan = self.segment, self._dispatcher, self._plan
        self._elastic_group.begin_segment(segment)
        self._elastic_group.client.begin(segment, *self._segments.batch_indices(segment))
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
        k = microbatch // self._plan.microbatches
        batch_index = self._ticket = assignment.batch_index(k)
        if self._elastic_group.stage == 0:
            self._elastic_group.client.done(k)
        if self._elastic_group.event_log.open:
            mixed = self._elastic_group.stats.now().mixed
            self._elastic_group.event_log.note("update", k=k, ticket=batch_index, mixed=mixed, **self.sync.notes())
        if self._probe.looks:
            self._probe.updated(self._segments.update(batch_index) + 1)

    def final_sync(self) -> None:
        """The mean over all live replicas, statistics of BatchNorm included; tried again when one is lost meanwhile."""
        assert self._dispatcher.end is not None, "the work is done"
        self.k = self._dispatcher.end
        self.mixer.drain()
        first, stop = self._segments.batch_indices(self.segment)
        if stop > first:  # the last probes are of all as well, whoever did the last tickets
            self._probe.updated(self._segments.update(stop - 1) + 1)
        if self._dispatcher.abandoned:
            raise self._elastic_group.client.failure or CoordinatorLost("the coordinator is gone")
        self._elastic_group.p2p.memory.clear()  # buffers of updates do not fit a vector with statistics, nor the other way
        mine = self._held.read()
        mean, members = self._average(mine)
        self._elastic_group.p2p.memory.clear()
        self._held.write(mean)
        self._held.weights_replaced(self.k * self._plan.microbatches)
        self.mixer.step = self._steps_before(self.segment + 1)  # though some have made an update more than others
        if self.sync.at_stops == "keep":
            self._own = mine
        self.distance = _distance(mine, mean)
        self._elastic_group.event_log.note_state(
            "averaged", {"x": mean}, segment=self.segment, members=members, **self.sync.notes()
        )
        try:
            self._live = self._elastic_group.live_pipelines()
        except DEFERRED_ERRORS:  # the other stages may be past this point: all meet the error at the next final average
            self._live = members
        self.writer_pipeline = min(self._live, default=self.writer_pipeline)

    def _steps_before(self, segment: int) -> int:
        """What every replica counts at the beginning of a segment, so that the same is due after the same step.

        That is of the whole run, whoever began it: schedules go on where they were, and chance draws other numbers.
        """
        step_schedule, sync_points = self._segments.step_schedule, self._segments.sync_points
        return step_schedule.updates_after(sync_points[segment - 1] if segment else step_schedule.start)

    def _average(self, mine: Tensor) -> tuple[Tensor, Sequence[int]]:
        """The mean, and over whom."""
        client, segment = self._elastic_group.client, self.segment
        for attempt in count():
            group = client.final(segment, attempt).result()
            lost = client.lost_servers
            mean = drive_generator(
                self.sync.settle(mine, group), self._elastic_group.comm_context
            )  # None: the survivors try again
            # copies on servers may differ in their last bits: all must have read the same ones
            read = None if mean is None or lost != client.lost_servers else sorted(lost)
            # of all stages: nobody begins the next segment while others still average
            whole = client.gather(f"final/{segment}/{attempt}", read, "all", "alike").result()
            if mean is not None and whole:
                if lost and segment + 1 < len(self._segments.sync_points):
                    self._fill_servers(group.members)
                return mean, group.members
        raise AssertionError("count() has no end")

    def _fill_servers(self, members: Sequence[int]) -> None:
        """Lets lost servers that are there again have what others keep; nobody goes on, and changes it, before."""
        if min(members) == self._elastic_group.pipeline:
            self._elastic_group.restore_servers(self.sync.slices)
        self._elastic_group.client.gather(f"servers/{self.segment}", None, "all", "nothing").result()

    def next_segment(self) -> None:
        own, self._own = self._own, None
        if self.segment + 1 < len(self._segments.sync_points):
            if own is not None:
                self._held.write(own)
                self._held.weights_replaced(self.k * self._plan.microbatches)
            if self._segments.step_schedule.checkpoints(self._segments.sync_points[self.segment]):
                self._begin()  # as whoever goes on from there will
        self.segment += 1

    def close(self) -> None:
        self.mixer.close()
        self._elastic_group.begin_segment(len(self._segments.sync_points))

    # --- who does what for all

    @property
    def per_replica_kinds(self) -> tuple[str, ...]:
        if self.sync.at_stops == "keep":
            return "model", "optim", "sync"
        momenta = ("optim",) if self._momenta_differ else ()
        return (*momenta, *(f"sync.{name}" for name in sorted(self.sync.differs)))

    @contextmanager
    def local_weights(self) -> Iterator[None]:
        if self._own is None:
            yield
            return
        mean = self._held.read()
        self._held.write(self._own)
        yield
        self._held.write(mean)

    def size_and_index(self) -> tuple[int, int]:
        if self._elastic_group.pipeline not in self._live:
            raise Fenced("the others agreed on going on without this pipeline")
        return len(self._live), list(self._live).index(self._elastic_group.pipeline)

    def run_on_writer(self, write: Callable[[], None], *, last: bool) -> None:
        mine = self.writer_pipeline == self._elastic_group.pipeline
        if self._deserted or not last:
            if mine:
                write()
            return
        written = False
        while not written:
            mine = self.writer_pipeline == self._elastic_group.pipeline
            if mine:
                write()
            written = self._elastic_group.gather("written", mine, scope="all", fold="any")
            if not written:
                self.writer_pipeline = min(self._elastic_group.live_pipelines(), default=self.writer_pipeline)

    def check_may_write(self) -> None:
        if self._deserted:  # there is nobody to ask, and no other who would write
            return
        self._elastic_group.gather("writes", None, scope="pipeline", fold="nothing")
        if self._elastic_group.client.fenced:  # it knows already, and asked in its new life
            raise Fenced(f"pipeline {self._elastic_group.pipeline} was declared lost before its checkpoint was written")

    def emergency_checkpoint_step(self) -> int | None:
        """The coordinator is gone: the calendar's batch that the run has come to, if this pipeline is to save it."""
        client = self._elastic_group.client
        if client.fenced or self._elastic_group.pipeline != min(client.live, default=0):
            return None
        self.writer_pipeline, self._deserted = self._elastic_group.pipeline, True
        step_schedule = self._segments.step_schedule
        return step_schedule.batch_after(step_schedule.updates_after(self._segments.batch(self._ticket)))

    # --- what it cost

    def sync_stats(self) -> dict[str, float]:
        """What mixing did so far, in numbers."""
        stats = self._elastic_group.stats.now()
        return {
            "partner": mean_of(stats.sizes),
            "waited_s": stats.waited_s,
            "mixed_s": stats.mixed_s,
            "replicas_s": stats.blocked_s,
            "staleness": mean_of(stats.staleness),
            "distance": self.distance,
            "mixed_bytes": self._elastic_group.p2p.sent.frames,
            "payload_bytes": self._elastic_group.p2p.sent.payload,
            "broken": stats.broken,
            "lost": len(self.lost),
            **{name: number for name, number in self.sync.notes().items() if name in ("lacked", "allowed")},
            **{f"groups_of_{size}": times for size, times in sorted(stats.sizes.items())},
        }

    def participants(self) -> Participants:
        return Participants(tuple(self._elastic_group.client.live), self._elastic_group.stats.participants)


def _distance(x: Tensor, y: Tensor) -> float:
    """|x - y|, without memory for a third vector on a CPU."""
    return hypot(*(float(torch.dist(a, b)) for a, b in zip(pieces(x), pieces(y), strict=True)))


def _of_stage(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor for name, tensor in tensors.items() if not name.startswith("sync.")}
