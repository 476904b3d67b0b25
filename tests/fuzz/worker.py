"""The worker of a `CheckedJob`: it meets faults, votes on checkpoints, and records what the checks need."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import nan
from typing import Annotated, Any, NamedTuple, cast

from pipeline.core.actions import Action, Op
from pipeline.core.agreement import Fold
from pipeline.core.deadlines import time_to_average_s
from pipeline.core.observers import Observer
from pipeline.errors import CoordinatorLost, Fenced, PeerOverdue, TooFewReplicas
from pipeline.hetero.emulator.device import EmulatedDevice
from pipeline.hetero.straggler import Straggler
from pipeline.loading.batch_assignment import BatchAssignment
from pipeline.loading.batch_dispatch import DispatchedSampler
from pipeline.replicas.builder import ReplicaBuilder
from pipeline.replicas.carrier import mixes_on_device
from pipeline.replicas.collectives import Sums
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_group import Endpoint
from pipeline.replicas.nccl.carrier import NcclCarrier
from pipeline.replicas.sync_driver import DEFERRED_ERRORS
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.simulation.events.worker import VirtualWorker
from pipeline.stage.protocols import StageFeed
from pipeline.sync.protocol import is_in_lockstep
from tests.fuzz.nccl import VirtualPair
from tests.fuzz.ordered_transport import ObservedGroups, OrderedPipeEnd
from tests.fuzz.spec import Fault
from tests.helpers.executor_parts import fed

WATCHDOG_TIMEOUTS = 2  # as in `pipeline.train.loop.watchdog`
ASK_EVERY_S = 0.02  # interval between the requests to end a segment early


class _Leaving(NamedTuple):
    seconds_by_team: Annotated[dict[int, float], Fold.SUM]


class _Left(Exception):
    """Ends a worker whose pipeline has left the job; the pipeline restarts after `args[0]` seconds."""


class VirtualClock:
    """The clock of a machine's emulated device. It stops during a freeze, which a slow device does not prolong."""

    def __init__(self, engine: Engine, machine: Machine) -> None:
        self._engine = engine
        self._machine = machine

    def now(self) -> float:
        return self._engine.now - self._machine.frozen_s

    def wait(self, seconds: float) -> None:
        if seconds > 0:
            self._engine.sleep(seconds)

    def wait_until(self, moment: float) -> None:
        self.wait(moment - self.now())


class CheckedWorker(VirtualWorker):
    def __init__(self, *arguments: Any) -> None:
        self.faults: list[Fault] = []  # faults that strike at the worker's next update
        self._interrupt: Fault | None = None  # pending request to end the segment early, until the next vote
        self.ends: dict[int, int | None] = {}  # segment -> the first batch after it
        self.has_trained = False  # whether it has updated as a live member since it last joined
        self.has_seen_loss = False  # whether a pipeline had been lost when this worker last drained
        super().__init__(*arguments)

    def _connect(self) -> None:
        if self.job.ordered:
            self.transport = OrderedPipeEnd(self.pipe, self.place.stage)
        super()._connect()
        for endpoint, weights in zip(self.elastic_group.endpoints, self.sections.values(), strict=True):
            endpoint.p2p.watch(weights)
        if self.job.has_fault("stuck"):
            self.client.report_rounds(self.elastic_group.current_round)

    def live(self) -> None:
        try:
            super().live()
        except _Left as left:
            self.run.left(self, left.args[0])
        except PeerOverdue as error:
            self.run.timed_out(self, error)

    def _make_builder(self) -> ReplicaBuilder:
        job = self.job
        if job.ordered and mixes_on_device(job.replica_transport, self.sync):
            self.elastic_group.client = ObservedGroups(self.client, self.transport)
        builder = super()._make_builder()
        options = replace(builder.options, interruptible=job.interruptible, checks_finite=job.has_fault("diverged"))
        return replace(builder, options=options)

    def _rejoined(self) -> None:
        self.has_trained = False
        super()._rejoined()

    def train_segment(self, work: BatchAssignment) -> None:
        super().train_segment(work)
        self.has_seen_loss = self._elastic is not None and any(self.client.generations.values())

    def _make_numbers(self, section: int) -> FakeWeights:
        return self.job.numbers(self.job.seed, section, self.place.pipeline)

    def _observers(self) -> list[Observer]:
        clock = VirtualClock(self.run.engine, self.machine)
        durations = {Op.FORWARD: self.job.forward_s, Op.BACKWARD: self.job.backward_s}
        device = EmulatedDevice(durations, clock)
        return [Straggler(self.job.hetero, self.place, seed=self.job.seed, clock=device), device]

    def _make_executor(self, spec) -> None:
        super()._make_executor(spec)
        handlers = self.executor.handlers
        handlers[Op.UPDATE] = partial(self._update_with_faults, handlers[Op.UPDATE])
        if isinstance(self.transport, OrderedPipeEnd):
            handlers[Op.MIX] = partial(self.transport.end_round, handlers[Op.MIX])

    def _updated(self, microbatch: int) -> None:
        self.replicas.after_update(self.work, microbatch)
        made = microbatch // self.job.microbatches + 1
        self._record_batches(made)
        self.counted = made
        if self._elastic is None or self.client.fenced or self.client.failure is not None:
            return
        self.has_trained = True
        is_after_loss = any(self.client.generations.values())
        if is_after_loss and not self.job.sections and is_in_lockstep(self.sync) and not self.has_diverged:
            outcome = f"{self.common_state(self.place.stage)} at the rate of update {self.work.update(microbatch)}"
            self.run.after_rounds[self.place.stage, self.client.last_round].add(outcome)

    def on_sync_point(self, segment: int) -> None:
        assert self._elastic is not None
        self.ends[segment] = self._elastic.k
        self.run.stopped(self, segment)
        if self.place.stage == self.spec.last_worker:
            # These errors can wait: the next batch request ends the work of all stages alike.
            with suppress(Fenced, CoordinatorLost, TooFewReplicas):
                self.elastic_group.agree(Sums({"loss": 1.0}), scope="stage")
        live, _ = self.replicas.size_and_index()
        if self.job.interruptible:
            self._vote_and_checkpoint(self._elastic, live)

    def _feed(self) -> StageFeed:
        return fed(inputs=self._prefetch)

    def _prefetch(self, microbatch: int) -> tuple[()]:
        if self.job.prefetch:
            cast(DispatchedSampler, self.work.samples).upcoming(microbatch, self.job.prefetch)
        return ()

    def _make_nccl_carrier(self, endpoint: Endpoint) -> NcclCarrier:
        """Return the real carrier over virtual communicators, which fail only when a peer is lost."""

        def report(reason: str) -> None:
            raise RuntimeError(f"{self.machine.name} fell back to TCP: {reason}")

        make_pair = partial(VirtualPair, self.run.nccl, self.machine)
        return NcclCarrier(endpoint.p2p, self.numbers.x.device, make_pair, report=report)

    def _update_with_faults(self, update: Callable[[Action], object], action: Action) -> None:
        update(action)
        for numbers in [*self.sections.values()][1:]:
            numbers.update(0.0)
        while self.faults:
            fault = self.faults.pop()
            if fault.kind == "diverged":
                numbers = [*self.sections.values()][self.job.seed % len(self.sections)]
                numbers.x = numbers.x * nan
                continue
            limit_s = WATCHDOG_TIMEOUTS * self.job.timeout_s
            self.run.engine.sleep(min(fault.seconds, limit_s))
            if fault.seconds > limit_s:
                raise PeerOverdue("the watchdog killed the stalled worker")

    @property
    def has_diverged(self) -> bool:
        return any(numbers.x.isnan().any() for numbers in self.sections.values())

    def common_state(self, section: int) -> str:
        """Describe what replicas have in common if all apply the same update."""
        numbers = self.sections[section]
        sync = self.syncs[section]
        shared = {key: x.tolist() for key, x in sorted(sync.state().items()) if key not in sync.per_replica_keys}
        return f"{numbers.x.tolist()} {numbers.squares} {shared}"

    # --- checkpoints, as in `pipeline.train.loop.interrupts`

    def interrupt(self, fault: Fault) -> None:
        """Keep asking for an early end of the segment, until the next vote."""

        def ask() -> None:
            while self._interrupt is not None and not self.ended:
                if self._elastic is not None:
                    self._elastic.request_sync_point()
                self.run.engine.sleep(ASK_EVERY_S)

        if self.job.interruptible and self._interrupt is None:
            self._interrupt = fault
            self.run.engine.spawn(self.machine, ask)

    def terminate(self, grace_s: float) -> None:
        """Act as on a signal to the whole job."""
        engine = self.run.engine
        deadline = engine.now + time_to_average_s(grace_s, save_s=0.0)

        def ask() -> None:
            while not self.ended:
                if self._elastic is not None:
                    self._elastic.reach_sync_point_within(deadline - engine.now, whole_job=True)
                engine.sleep(grace_s / 20)

        self.interrupt(Fault(engine.now, "checkpoint", self.place.pipeline, self.place.stage, 0.0))
        engine.spawn(self.machine, ask)

    def _vote_and_checkpoint(self, replicas: ElasticReplicas, live: int) -> None:
        """Vote and write the checkpoint. Signalled teams then leave, unless no other team would remain."""
        fault = self._interrupt
        self._interrupt = None
        team = self.place.pipeline // self.job.team
        vote = _Leaving({})
        if fault and fault.kind == "signalled":
            vote = _Leaving({team: fault.seconds})
        leaving = {}
        with suppress(*DEFERRED_ERRORS):  # all stages meet these errors again in the next segment
            leaving = self.elastic_group.agree(vote).seconds_by_team
        batches = self.segments.end(replicas.segment)

        def write() -> None:
            replicas.check_may_write()
            self.run.written.add(batches)

        if self.segments.checkpoints(replicas.segment):
            replicas.run_on_writer(write, last=bool(leaving) or batches == self.segments.step_schedule.total_batches)
        if team in leaving and len(leaving) * self.job.team < live:
            replicas.leave()
            raise _Left(leaving[team])
