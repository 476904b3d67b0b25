"""Replicas of an elastic job: each trains at its own speed, and may be lost and rejoin.

    start ── copy the first pipeline's state ────┐            joining late, or fenced: copy a live replica's state
             ┌───────────────────────────────────┴───────────────┐
    segment  │ take batches until none is left ─ drain ─ average │ validate, checkpoint ── next segment ── ...
             └────── the synchroniser runs after updates ────────┘

A pipeline's segment ends when the coordinator has no batch left for it, at the same batch on all its stages. All live
replicas of each section then average their weights and norm statistics, and copy the first replica's other buffers.
If a lost pipeline has left batches untrained, the replicas reopen the segment for those batches, and average again.
Replicas that all apply the same update also drain after every fault, and heal (`healing.py`).
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from math import hypot, inf
from time import perf_counter, sleep
from typing import Annotated, Any, NamedTuple

from torch import Tensor

from pipeline.coordination.rpc.errors import JobOver
from pipeline.coordination.rpc.messages import NEAR_END, OUT_OF_TIME, SegmentProgress
from pipeline.coordination.rpc.retry import Backoff
from pipeline.core.agreement import Fold
from pipeline.core.peers import Group
from pipeline.errors import CoordinatorLost, Fenced
from pipeline.loading.batch_assignment import BatchAssignment, BatchIndexSource, DataPace, SegmentBatches
from pipeline.loading.batch_dispatch import BatchDispatcher, DispatchedSampler
from pipeline.loading.epochs import OpenSegments, Segments
from pipeline.loading.sampler import TrainSampler
from pipeline.models.checksums import checksum
from pipeline.replicas.collectives import Done
from pipeline.replicas.consensus_distance import ConsensusProbe
from pipeline.replicas.elastic_group import ElasticGroup, Endpoint
from pipeline.replicas.hand_back import ElasticHandBack, HandBackTerms, Untrained
from pipeline.replicas.healing import Healer
from pipeline.replicas.health import ReplicaHealth
from pipeline.replicas.mixers import Mixer, NullMixer
from pipeline.replicas.protocol import Participants, ReplicaState
from pipeline.replicas.sections import SectionMixer, SectionThreads
from pipeline.replicas.state_transfer import pull_state, state_checksum, without_sync_keys
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, drive_generator, mean_of
from pipeline.report.training_log import TrainingLog
from pipeline.stage.protocols import HandBack, Reducer
from pipeline.stage.weight_average import WeightAverage
from pipeline.sync.protocol import BaseSynchroniser, is_in_lockstep


class ReplicaSection(NamedTuple):
    """One section of a worker.

    Attributes:
        begin: resets the synchroniser to the current weights.
        copy_buffers: gives a group the buffers of its first member, and returns False if a member was lost.
        health: checks the weights before a final average.
    """

    endpoint: Endpoint
    sync: BaseSynchroniser
    begin: Callable[[], object]
    copy_buffers: Callable[[Group], bool]
    health: ReplicaHealth


class EmergencyOffer(NamedTuple):
    """What a stage could save without the other pipelines.

    Attributes:
        batches: position in the step schedule of the last update before which all batches are known to be trained.
        version: the same on all stages of a pipeline if their states belong together.
    """

    batches: int
    version: tuple[int, int]


class _AverageResult(NamedTuple):
    """A section's attempt at a final average: its group, the mean unless it failed, and the lost servers."""

    group: Group
    mean: Tensor | None
    lost_servers: frozenset[int]


class _Loaded(NamedTuple):
    on_all: Annotated[bool, Fold.ALL]


class _StateDigests(NamedTuple):
    by_section: Annotated[dict[int, str | None], Fold.SAME]


class _FinalAverage(NamedTuple):
    """What all workers must have averaged with: where the segment ends, if it may end early, and the lost servers."""

    conditions: Annotated[tuple[int | None, list[int]] | None, Fold.SAME]  # None if the attempt has failed
    hands_back: Annotated[bool, Fold.ANY]
    owes_batches: Annotated[bool, Fold.ANY]


class ElasticReplicas:
    """`Replicas` over the coordinator and the peer-to-peer transport.

    Args:
        late: whether the job was already training when this worker joined.
        plan: the sampler that maps a global batch index to its samples; None with `OpenSegments`.
        threads: run the final averages of the sections.
        on_rejoin: called whenever this pipeline has joined a running job.
        timeout_s: how long to keep trying to copy a replica's state.
        per_replica_momentum: whether the state of the optimiser, or of lagged clipping, differs between replicas.
        follows_team_leader: whether this pipeline rejoins as a copy of its team's first pipeline, which waits for it.
        interruptible: whether segments may end early, for unscheduled checkpoints.
        compares_state: whether replicas compare their initial states, and copy nothing if these are equal.
        compares_frozen: whether replicas that start with the same frozen weights copy only the rest.
        take_groups: returns, once, each section's group whose buffers are to be equal after the last update, if any.
        now, pause: the clock and its sleep; the simulators replace them.

    Attributes:
        k: the number of batches that this pipeline had done when the current segment began.
        sync: the first section's synchroniser, for the attributes that all have in common.
    """

    def __init__(
        self,
        elastic_group: ElasticGroup,
        *,
        late: bool,
        segments: Segments | OpenSegments,
        plan: TrainSampler | None,
        dispatcher: BatchDispatcher,
        sections: Sequence[ReplicaSection],
        threads: SectionThreads,
        reducer: Reducer,
        mixer: Mixer | SectionMixer | NullMixer,
        probe: ConsensusProbe,
        on_rejoin: Callable[[], object],
        timeout_s: float,
        per_replica_momentum: bool = False,
        follows_team_leader: bool = False,
        interruptible: bool = False,
        compares_state: bool = False,
        compares_frozen: bool = False,
        take_groups: Callable[[], Sequence[Group | None]] = tuple,
        now: Callable[[], float] = perf_counter,
        pause: Callable[[float], object] = sleep,
    ) -> None:
        self.segment = 0
        self.k = 0
        self._hand_back: ElasticHandBack | None = None  # the current segment's hand-back
        self._handed_back: frozenset[int] = frozenset()  # after `final_sync`: batches that a stop left untrained
        self.owes_batches = False
        self._log: TrainingLog | None = None
        self._reopenings = 0  # times that the current segment was reopened
        self.writer_pipeline = 0
        self.reducer = reducer
        self.mixer = mixer
        self.sync = sections[0].sync
        self.lost = elastic_group.lost
        self.distance = 0.0  # L2 distance from this replica to the mean, at the last sync point
        self._group = elastic_group
        self._joined_late = late
        self._segments = segments
        self._sampler = plan
        self._microbatches = 1 if plan is None else plan.microbatches  # a caller's loop numbers its own
        self._dispatcher = dispatcher
        self._probe = probe
        self._sections = sections
        self._threads = threads
        self._on_rejoin = on_rejoin
        self._per_replica_momentum = per_replica_momentum
        self._follows_team_leader = follows_team_leader
        self._timeout_s = timeout_s
        self._now = now
        self._pause = pause
        self._interruptible = interruptible
        self._take_groups = take_groups
        self._compares_state = compares_state
        self._compares_frozen = compares_frozen
        self._common_frozen: dict[str, Tensor] = {}  # frozen weights that the first copy leaves out
        self._begins_after_copy = self.sync.timing == "delayed"  # then no initial outer state crosses the link
        self._state: ReplicaState
        self._states: list[ReplicaState]  # one state per section
        self._healer: Healer | None = None
        if is_in_lockstep(self.sync) and isinstance(segments, Segments):
            self._healer = Healer(elastic_group, own_keys=self.sync.per_replica_keys, now=now, pause=pause)
        self._progress: SegmentProgress | None = None  # progress at the last drain, once a fault has paused the job
        self._is_current = False  # whether this replica's state is up to date, not a stale or partial copy
        self._done_before = 0  # the global batch at the last sync point
        self._averaging_since: float | None = None
        self._average_s = 0.0  # the duration of the last final average
        self._sync_points_s = 0.0  # time spent in all final averages, with the waits for slower replicas
        self._is_at_sync_point = False
        self._first_unlogged = 0  # this pipeline's first batch that the event log does not have yet
        self._live: Sequence[int] = ()
        self._local_weights: list[Tensor] | None = None  # each section's own weights, while the mean is swapped in
        self._writes_alone = False  # whether the coordinator is gone

    def attach_weight_average(self, average: WeightAverage) -> None:
        """Do nothing: the average is part of the `ReplicaState`, all of which `final_sync` averages."""

    def attach_log(self, log: TrainingLog) -> None:
        self._log = log

    # --- joining and rejoining

    def initial_sync(self, state: ReplicaState) -> None:
        """Copy the state of the first live pipeline; a worker that joins late copies any live replica.

        If the first pipeline is lost meanwhile, all start again with the next one.
        """
        self._state = state
        elastic_group = self._group
        numbers = [section.endpoint.section for section in self._sections]
        self._states = [state if number is None else state.of_section(number) for number in numbers]
        for position, section in enumerate(self._sections):
            section.endpoint.p2p.serve_state(partial(self._serve_state, position))
        if not self._begins_after_copy:
            self._reset_sync()
        elastic_group.declare_sections()
        if self._joined_late:
            self._rejoin()
            return
        elastic_group.gather("serving", None, scope="all" if elastic_group.sections else "stage", fold="nothing")
        elastic_group.declare_sections()  # the others' endpoints are known now
        backoff = self._backoff()
        copied = False
        is_alike = self._compares_state and self._compare_states()
        while not copied:
            failure = None if is_alike else self._copy_first_replica()
            for endpoint in elastic_group.endpoints:
                endpoint.p2p.connect()
            copied = elastic_group.agree(_Loaded(failure is None)).on_all
            if failure is not None:
                self._pause(backoff.pause_s(failure, self._now()))
        self._common_frozen = {}
        restored = state.load_replica_checkpoint()
        if not elastic_group.agree(_Loaded(restored)).on_all:
            for section in self._sections:  # some replicas have no checkpoint of their own, so all reset the counters
                section.sync.load_values({})
            self._reset_residuals()
        if restored or self._begins_after_copy:
            self._reset_sync()
        for section, section_state in zip(self._sections, self._states, strict=True):
            section.health.begin(section_state.read())
        # The step counts from the start of the whole run, so that after a resume periodic schedules continue and
        # random draws do not repeat.
        self.mixer.step = self._segments.updates_before(0)
        state.weights_replaced(0)
        self._is_current = True

    def _reset_residuals(self) -> None:
        """Zero the residuals: the weights are owed the mean over all replicas, so a subset gives a false gradient."""
        keys = self.sync.residual_keys
        if not keys:
            return
        for section in self._sections:
            state = section.sync.state()
            if not keys.isdisjoint(state):
                section.sync.load_state({key: tensor for key, tensor in state.items() if key not in keys})
        if self._log is not None and self._segments.updates_before(0):
            self._log.info(
                "all error-feedback residuals start at zero: the checkpoint has none for exactly this set of replicas"
            )

    def _reset_sync(self) -> None:
        for section in self._sections:
            section.begin()

    def _compare_states(self) -> bool:
        """Return whether all replicas of every section have the same state; the answer is the same on all workers.

        If only their frozen weights are the same, the first copy leaves those out.
        """
        all_frozen: dict[str, Tensor] = {}
        frozen_digests = []
        state_digests = []
        for state in self._states:
            frozen = state.frozen() if self._compares_frozen else {}
            tensors, values = state.state_dict()
            others = {name: tensor for name, tensor in tensors.items() if name not in frozen}
            frozen_digest = f"{checksum(frozen):08x}"
            all_frozen |= frozen
            frozen_digests.append(frozen_digest)
            state_digests.append(f"{frozen_digest}{state_checksum(others, values):08x}")
        is_alike = self._are_alike(state_digests)
        if is_alike or not self._compares_frozen:
            return is_alike
        if self._are_alike(frozen_digests):
            self._common_frozen = all_frozen
        self._group.gather("compared", None, scope="all", fold="nothing")  # no pull before the source knows the result
        return False

    def _are_alike(self, digests: Sequence[str]) -> bool:
        """Return whether all replicas give the same digest for each of their sections."""
        numbers = [self._group.context_of(section.endpoint).stage for section in self._sections]
        common = self._group.agree(_StateDigests(dict(zip(numbers, digests, strict=True))))
        return None not in common.by_section.values()

    def _copy_first_replica(self) -> str | None:
        """Copy the first live pipeline's state, unless this pipeline is the first; return why that failed, or None."""
        first = min(self._group.live_pipelines())
        address = self._group.client.peers.get(first)
        if first == self._group.pipeline:
            return None
        if address is None:
            return f"pipeline {first} has since been lost"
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
        self._common_frozen = {}
        self.owes_batches = False
        self._is_current = False
        self._is_at_sync_point = False
        self.segment = copied = -1  # a replica that copies this one now has to retry
        if not self._follows_team_leader:
            copied = self._copy_live_replica()
        welcome = self._group.client.refreshed().result()
        self._group.update_peers()
        self._catch_up_on_cuts(welcome.segment)
        self._probe.reset()
        for section in self._sections:
            section.health.rejoined()
        self._dispatcher.generation = welcome.generation
        if copied < welcome.segment and self._segments.has(welcome.segment):
            # The other stages may have begun the segment, and wait for this stage. So it runs the segment even if it is
            # fenced or the job ends while it copies: all stages drain, and meet the same error at the final average.
            with suppress(JobOver, *DEFERRED_ERRORS):
                self._copy_live_replica(of_segment=welcome.segment)
        if self._begins_after_copy:  # the reset keeps the outer state that was copied
            self._reset_sync()
        self.segment = welcome.segment
        self.k = welcome.k
        self._reopenings = welcome.reopenings
        if self._healer is None:
            self._is_current = not self._group.client.has_ended
        else:
            self._healer.copies = 0
        # Keep the step equal to the other replicas' step.
        self.mixer.step = max(self._segments.updates_before(self.segment), welcome.step)
        self._state.weights_replaced(self.k * self._microbatches)
        self._on_rejoin()
        self._group.event_log.note("joined", segment=self.segment, k=self.k, generation=welcome.generation)

    def _catch_up_on_cuts(self, segment: int) -> None:
        """Learn where a segment starts, since earlier ones may have ended early while this pipeline was away."""
        segments = self._planned
        if self._interruptible and segment > 0:
            first = self._group.client.cut(segment).result().first
            if not segments.has(segment) or first != segments.batch_indices(segment)[0]:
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
            failure = f"pipeline {source} is still in segment {copied}" if isinstance(copied, int) else copied
            self._pause(backoff.pause_s(failure, self._now()))

    def _serve_state(self, position: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the state of a section for a replica that joins; called by a thread of the transport."""
        started = self._now()
        log_state = None if self._log is None else self._log.running_state()
        offers = [] if self._healer is None else self._healer.offers
        tensors, values = offers[position] if offers else self._states[position].state_dict()
        paused_s = self._now() - started
        self._group.event_log.note_state("gave", _without_sync_state(tensors), paused_s=paused_s, segment=self.segment)
        sync_values = {"sync": dict(self._sections[position].sync.values())} if self._group.sections else {}
        description = {"states": values, "segment": self.segment, "log": log_state, **sync_values}
        if offers:
            description["heals"] = True
        common_frozen = self._common_frozen
        if common_frozen:
            tensors = {name: tensor for name, tensor in tensors.items() if name not in common_frozen}
            description["without_frozen"] = True
        return tensors, description

    def _pull_state(self, source: int, address: str) -> int | str:
        """Pull and load a replica's sections; return the earliest segment that they were in, or why that failed."""
        pulled = pull_state(self._group, source, address, self._now)
        if isinstance(pulled, str):
            return pulled
        tensors = pulled.tensors
        if any(values.get("without_frozen") for values in pulled.descriptions):
            if not self._common_frozen:  # this replica had no part in the comparison
                return f"pipeline {source} is still starting"
            tensors = self._common_frozen | tensors
        is_rejoining = self.segment < 0
        # The per-replica state is dropped: it stems from batches that other pipelines have trained since.
        if is_rejoining and self._healer is not None:
            tensors = without_sync_keys(tensors, self.sync.per_replica_keys)
        local = self._state.load_state_dict(tensors, pulled.values)
        for section, values, asked in zip(self._sections, pulled.descriptions, pulled.asked_at, strict=True):
            if "sync" in values:
                section.sync.load_values(values["sync"])
            if is_rejoining and self._log is not None and values.get("log"):
                self._log.take_over(values["log"], age_s=self._now() - asked)
        self._group.event_log.note_state("took", _without_sync_state(local), giver=source)
        segment: int = min(values["segment"] for values in pulled.descriptions)
        return segment

    # --- a segment

    @property
    def _planned(self) -> Segments:
        """The segments of a run that was planned in advance; only such a run may be cut, probed or rejoined."""
        assert isinstance(self._segments, Segments)
        return self._segments

    def open_segment(self) -> tuple[int, BatchIndexSource]:
        """Begin or reopen the current segment; return this pipeline's next batch, and its batches' global indices."""
        first, stop = self._segments.batch_indices(self.segment)
        in_background = self.sync.timing == "background" and not self.sync.bounds_staleness
        if self.owes_batches:
            self._reopenings += 1
            self._continue_with_local_weights()
            self._group.client.reopen(self.segment, self._reopenings)
        else:
            self._group.begin_segment(self.segment)
            self._group.client.begin(self.segment, first, stop, in_background=in_background)
        late_from = inf
        if in_background:
            late_from = first if self.owes_batches else stop - NEAR_END * len(self._group.client.live)
        self._dispatcher.begin(self.segment, self.k, late_from=late_from)
        for section in self._sections:
            section.health.continue_from(self.mixer.step)
        self._first_unlogged = self.k
        self._is_at_sync_point = False
        return self.k, self._dispatcher

    def begin_segment(self) -> BatchAssignment:
        sampler = self._sampler
        assert sampler is not None
        first, batch_indices = self.open_segment()
        return BatchAssignment(
            segments=self._planned,
            plan=sampler,
            batch_indices=batch_indices,
            first=first,
            samples=DispatchedSampler(sampler, self._dispatcher),
            begin=first * sampler.microbatches,
            end=None,
            pace=self._pace(),
        )

    def _pace(self) -> DataPace | None:
        if self._progress is None:
            return None
        first, stop = self._segments.batch_indices(self.segment)
        position = self._progress.position if self.owes_batches else first
        return DataPace(position, self._progress.stride, stop)

    def after_update(self, assignment: BatchAssignment, microbatch: int) -> None:
        self.after_batch(assignment, microbatch // self._microbatches)

    def after_batch(self, assignment: SegmentBatches, k: int) -> None:
        """Report this pipeline's batches up to `k` as done."""
        self.share_buffers()
        batch_index = assignment.batch_index(k)
        if self._healer is not None and self._healer.has_broken:
            self._group.client.pause()
        if self._group.stage == 0:
            self._group.client.done(k)
            self._dispatcher.updated()
        if self._group.event_log.open:
            mixed = self._group.stats.now().mixed
            numbers = range(self._first_unlogged, k + 1)
            batches = [self._dispatcher.batch_index(number) for number in numbers]
            self._first_unlogged = k + 1
            self._group.event_log.note(
                "update", k=k, ticket=batch_index, batches=batches, mixed=mixed, **self.sync.notes()
            )
        if self._probe.enabled:
            self._probe.updated(self._planned.update(batch_index) + 1)

    def share_buffers(self) -> None:
        for position, group in reversed([*enumerate(self._take_groups())]):  # all workers use this same order
            if group is not None:
                self._sections[position].copy_buffers(group)

    def request_sync_point(self) -> None:
        """Ask the coordinator to end the current segment at the next update that it can; safe from any thread."""
        segments = self._planned
        self._group.client.cut(self.segment, segments.pipelines * segments.step_schedule.accumulate)

    def make_hand_back(self, assignment: BatchAssignment, terms: HandBackTerms) -> HandBack | None:
        shares_gradients = "gradients" in self.sync.acts_on  # others would apply a part of the update
        if shares_gradients and self.sync.uses_servers:
            return None
        may_leave_gaps = not shares_gradients and not terms.has_fixed_order

        def is_out_of_time(work_s: float) -> bool:
            if self._group.client.has_ended:  # an emergency checkpoint counts none of the batches under way
                return True
            return may_leave_gaps and terms.is_out_of_time(work_s)

        self._hand_back = ElasticHandBack(
            first=assignment.first * terms.microbatches,
            per_update=terms.accumulate * terms.microbatches,
            depth=terms.depth,
            is_out_of_time=is_out_of_time,
            on_decision=self._stop_taking_batches,
        )
        return self._hand_back

    def untrained(self) -> Untrained | None:
        if self._handed_back:
            return Untrained(self._planned.end(self.segment), gaps=self._handed_back)
        has_skipped = self._hand_back is not None and self._hand_back.has_skipped
        assert not has_skipped, "a stage has received no tensors, although nothing was requeued"
        return None

    def _stop_taking_batches(self) -> None:
        """Take no more batches, and leave the unfinished batches to a resumed run; called on the first stage."""
        self.request_sync_point()
        self._dispatcher.is_stopped = True

    def _answer_last_probes(self) -> None:
        """Answer the probes up to the end of the segment, whichever replica did the last batches."""
        first, stop = self._segments.batch_indices(self.segment)
        if stop > first and self._probe.enabled:
            self._probe.updated(self._planned.update(stop - 1) + 1)

    def final_sync(self) -> None:
        """Average weights and running statistics over all live replicas; retry if one is lost meanwhile."""
        assert self._dispatcher.end is not None, "the segment has ended"
        self.k = self._dispatcher.end
        self.mixer.drain()
        drained_at = self._now()
        try:
            self._average_drained()
        finally:
            self._sync_points_s += self._now() - drained_at

    def _average_drained(self) -> None:
        if self._dispatcher.abandoned:
            raise self._group.client.failure or CoordinatorLost("the coordinator is gone")
        if self._healer is not None:
            self._heal(self._healer)
            if self.owes_batches:
                return
        if not self._interruptible:  # else the end is not known yet
            self._answer_last_probes()
        self._group.release_buffers()  # the buffers of updates and of this average differ in size
        sections = self._sections
        states = self._states
        local = [
            section.health.before_round(state.read(), self.mixer.step)
            for section, state in zip(sections, states, strict=True)
        ]
        try:
            means, members = self._average(local)
        finally:
            self._averaging_since = None
        self._is_at_sync_point = not self.owes_batches
        if self._is_at_sync_point:
            self._done_before = min(self._handed_back, default=self._segments.batch_indices(self.segment)[1])
        for endpoint in self._group.endpoints:
            endpoint.p2p.memory.clear()
        self.distance = hypot(*(state.distance(mean) for state, mean in zip(states, means, strict=True)))
        self._write(means)
        self._state.weights_replaced(self.k * self._microbatches)
        # All replicas continue from the same step, although some have made more updates than others.
        self.mixer.step = self._segments.updates_before(self.segment + 1)
        if self.sync.at_sync_point == "keep":
            self._local_weights = local
        event = "reopened" if self.owes_batches else "averaged"
        for section, mean in zip(sections, means, strict=True):
            if self.sync.at_sync_point != "keep":
                section.health.after_round(mean)
            notes = {"section": section.endpoint.section, **section.sync.notes()}
            self._group.event_log.note_state(event, {"x": mean}, segment=self.segment, members=members, **notes)
        try:
            self._live = self._group.live_pipelines()
        except DEFERRED_ERRORS:  # the other stages may be past this point: all meet the error at the next final average
            self._live = members
        self.writer_pipeline = min(self._live, default=self.writer_pipeline)

    def _heal(self, healer: Healer) -> None:
        """Wait until all replicas have drained, learn whether batches are owed, and heal if there has been a fault."""
        client = self._group.client
        self._threads.map(
            lambda endpoint: client.final(self.segment, 0, endpoint.section).result(), self._group.endpoints
        )
        key = f"{self.segment}/{self._reopenings}"
        progress, may_be_apart = healer.examine(key, self.mixer.step)
        if may_be_apart:
            for section, state in zip(self._sections, self._states, strict=True):
                section.health.screen(state.read())  # a replica that has diverged is fenced, and is no source
            is_new = not self._is_current
            self.mixer.step = healer.heal(
                key, self._state, self._states, step=self.mixer.step, is_new=is_new, backoff=self._backoff()
            )
            self._is_current = True
            self._reset_sync()  # loading has already reset the replicas that copied a state
            self._state.weights_replaced(self.k * self._microbatches)
        self.owes_batches = progress.owes_batches
        if progress.has_ever_paused:
            self._progress = progress

    def _average(self, local: Sequence[Tensor]) -> tuple[list[Tensor], Sequence[int]]:
        """Return each section's mean over the live replicas, and the pipelines that took part."""
        client = self._group.client
        segment = self.segment
        for attempt in count():
            tried = self._threads.map(partial(self._try_average, local, attempt), range(len(local)))
            stop = self._learn_end() if self._interruptible else None
            means = [result.mean for result in tried if result.mean is not None]
            lost = client.lost_servers
            # Replicated servers may differ in their last bits, so all workers must have read the same servers. The
            # gather spans all stages: no stage begins the next segment while another still averages.
            complete = len(means) == len(tried) and all(result.lost_servers == lost for result in tried)
            conditions = (stop, sorted(lost)) if complete else None
            outcome = _FinalAverage(conditions, hands_back=self._dispatcher.is_stopped, owes_batches=self._finds_owed())
            common = self._group.agree(outcome, key=f"final/{segment}/{self._reopenings}/{attempt}")
            if complete and common.conditions is not None:
                members = tried[0].group.members
                self.owes_batches = common.owes_batches and not common.hands_back
                self._handed_back = frozenset()
                if common.hands_back:
                    self._handed_back = frozenset(client.owed_batches().result().batch_indices)
                if stop is not None:
                    self._end_segment_at(stop)
                if lost and self._segments.has(segment + 1):
                    self._restore_servers(members)
                return means, members
        raise AssertionError("unreachable: the loop over count() never ends")

    def _finds_owed(self) -> bool:
        """Return whether this worker finds batches that a lost pipeline has left untrained.

        Only a first stage can: its final group forms once all live pipelines have reported their last batches as done.
        """
        client = self._group.client
        has_lost_any = any(client.generations.values())
        if self._group.stage > 0 or not has_lost_any or self._healer is not None:
            return False
        return bool(client.owed_batches().result().batch_indices)

    def _try_average(self, local: Sequence[Tensor], attempt: int, position: int) -> _AverageResult:
        """Average a section. A plain mean overwrites the local vector, unless this replica continues with it."""
        client = self._group.client
        x = local[position]
        (endpoint, sync, _, copy_buffers, _) = self._sections[position]
        is_plain = getattr(sync.final_average, "__func__", None) is BaseSynchroniser.final_average
        overwrites = is_plain and sync.at_sync_point == "average"
        if attempt and overwrites:
            self._states[position].read_into(x)
        group = client.final(self.segment, attempt, endpoint.section).result()
        lost = client.lost_servers
        context = replace(self._group.context_of(endpoint), overwrites=overwrites)
        began = self._now()
        self._averaging_since = began
        mean = drive_generator(sync.final_average(x, group), context)  # None: the survivors try again
        self._average_s = self._now() - began
        return _AverageResult(group, mean if copy_buffers(group) else None, lost)

    def _learn_end(self) -> int:
        """Return the global batch index at which the segment has ended; it is final once a final group has formed."""
        return self._group.client.cut(self.segment).result().stop

    def _end_segment_at(self, stop: int) -> None:
        segments = self._planned
        if stop < segments.batch_indices(self.segment)[1]:
            segments.end_early(self.segment, segments.batch(stop))
        self._answer_last_probes()

    def _restore_servers(self, members: Sequence[int]) -> None:
        """Restore restarted parameter servers from their peers, while all workers wait so that nothing changes."""
        if min(members) == self._group.pipeline:
            for section in self._sections:
                self._group.restore_servers(section.endpoint, section.sync.slices)
        self._group.client.gather(f"servers/{self.segment}/{self._reopenings}", None, "all", "nothing").result()

    def next_segment(self) -> None:
        if self._segments.has(self.segment + 1):
            self._continue_with_local_weights()
            if self._segments.checkpoints(self.segment):
                self._reset_sync()  # a run that resumes from this checkpoint resets too
        self._local_weights = None
        self.owes_batches = False
        self._reopenings = 0
        self.segment += 1

    def _continue_with_local_weights(self) -> None:
        local = self._local_weights
        self._local_weights = None
        if local is not None:
            self._write(local)
            self._state.weights_replaced(self.k * self._microbatches)

    def close(self) -> None:
        self.mixer.close()
        self._threads.close()
        self._group.begin_segment(self._segments.after_last)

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
        means = [state.read() for state in self._states]
        self._write(self._local_weights)
        yield
        self._write(means)

    def _write(self, vectors: Sequence[Tensor]) -> None:
        for state, x in zip(self._states, vectors, strict=True):
            state.write(x)

    def size_and_index(self) -> tuple[int, int]:
        if self._group.pipeline not in self._live:
            raise Fenced("the other pipelines have continued without this one")
        return len(self._live), list(self._live).index(self._group.pipeline)

    def leave(self) -> None:
        """Leave a running job at a sync point, so that the other pipelines need not wait for a missed heartbeat."""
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
            written = self._group.agree(Done(is_writer)).is_done
            if not written:
                self.writer_pipeline = min(self._group.live_pipelines(), default=self.writer_pipeline)

    def check_may_write(self) -> None:
        if self._writes_alone:  # there is no coordinator to ask, and no other writer
            return
        self._group.gather("writes", None, scope="pipeline", fold="nothing")
        if self._group.client.fenced:  # the request above was made in its new generation
            raise Fenced(f"pipeline {self._group.pipeline} was declared lost before its checkpoint was written")

    # --- when the job cannot reach a sync point

    def reach_sync_point_within(self, left_s: float, *, whole_job: bool) -> None:
        """After a signal, have the job stopped if the measured rounds need more than `left_s`; from any thread."""
        if self._is_at_sync_point or self.segment < 0:
            return
        needed_s = max(self._average_s, *(endpoint.p2p.round_s() for endpoint in self._group.endpoints))
        averaging_since = self._averaging_since
        if averaging_since is not None:
            needed_s = max(0.0, needed_s - (self._now() - averaging_since))
        if needed_s > left_s:
            self._group.client.out_of_time(whole_job=whole_job)

    @property
    def is_out_of_time(self) -> bool:
        """Whether the job has been stopped because a signal has left no time to average."""
        return str(self._group.client.failure) == OUT_OF_TIME

    @property
    def is_fenced(self) -> bool:
        return self._group.client.fenced

    def emergency_offer(self) -> EmergencyOffer | None:
        """Return what this stage could save after the job has failed; None if it has no live replica's state."""
        if self.is_fenced or not self._is_current:
            return None
        segments = self._planned
        schedule = segments.step_schedule
        done_before = max(self._done_before, self._group.client.done_before)
        batches = schedule.start
        if done_before > segments.batch_index(schedule.start):
            batches = schedule.batch_after(segments.update(done_before))
        copies = 0 if self._healer is None else self._healer.copies
        return EmergencyOffer(batches, (self.k, copies))

    def write_alone(self) -> None:
        """Make this pipeline the writer, which asks no coordinator."""
        self.writer_pipeline = self._group.pipeline
        self._writes_alone = True

    # --- statistics

    def sync_stats(self) -> dict[str, float]:
        """Return cumulative statistics of the synchronisation, under the keys of the summary and the metrics."""
        stats = self._group.stats.now()
        return {
            "partner": mean_of(stats.sizes),
            "waited_s": stats.waited_s + self._sync_points_s,
            "mixed_s": stats.mixed_s,
            "replicas_s": stats.blocked_s + self._sync_points_s,
            "staleness": mean_of(stats.staleness),
            "distance": self.distance,
            "mixed_bytes": self._group.sent.frames,
            "payload_bytes": self._group.sent.payload,
            "bytes_between_hosts": self._group.sent.between_hosts,
            "broken": stats.broken,
            "lost": len(self.lost),
            **{name: number for name, number in self.sync.notes().items() if name in ("lacked", "allowed")},
            **{f"groups_of_{size}": times for size, times in sorted(stats.sizes.items())},
        }

    def participants(self) -> Participants:
        return Participants(tuple(self._group.client.live), self._group.stats.participants)


def _without_sync_state(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor for name, tensor in tensors.items() if not name.startswith("sync.")}
