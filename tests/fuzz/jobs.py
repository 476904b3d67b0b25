"""Fuzz elastic jobs: run random jobs with faults on the virtual clock, check invariants, and shrink the failures.

    python -m tests.fuzz.jobs --jobs 10000      prints each failing seed with its smallest failing job
    python -m tests.fuzz.jobs --unequal         only jobs whose pipelines differ in depth or partition
    python -m tests.fuzz.jobs --job '{...}'     reruns a printed job

The invariants:
- Every live worker finishes.
- A live pipeline trains every batch, except those that a diverged pipeline held; only once, unless a pipeline was lost.
- The stages of a pipeline end each segment at the same batch.
- All workers agree on where a segment has ended early, and the last checkpoint is written.
- Replicas are equal after a final average, and their mean equals the mean of all updates.
- An average gives all members the mean of their vectors, bit for bit the same; a broken average changes no slice.
- A round in the background sends only finite, current parts. Each part that returns is corrected exactly once, and
  without losses a replica averages all its weights equally often.
- Replicas that share gradients do not drift apart. A few updates after a fault, and at every later sync point, they
  have the same weights, optimiser state, shared state of the synchroniser and learning rate again.
- If the first host loses power, or a signal comes while no round can finish, a whole replica saves (`endings.py`).
- Every parameter server has applied each acknowledged change exactly once, also after a loss and return.
- Killing or freezing the coordinator costs no pipeline and no batch, and round numbers never repeat.
- A pipeline that hangs is dropped before any other times out, and a pipeline that diverges spoils no other.
- No freeze within the timeout ends a job, even if it strikes all pipelines.
- A job is deterministic.

Jobs with checkpoints have segments that end early, and pipelines that leave after a signal. A third of the jobs have
blocking sends, and most of those mix over NCCL, whose rules are checked too (`ordered_transport.py`). A
quarter have unequal pipelines, whose replicas are checked by section. Most have several hosts, whose replicas combine
before they send.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from itertools import pairwise
from math import inf
from typing import Any, Literal, cast

import torch

from pipeline.coordination.state.hangs import PATIENCE
from pipeline.core.peers import server
from pipeline.core.stateless_rng import draw, shuffled
from pipeline.core.topologies.topology import read_topology
from pipeline.errors import UserError
from pipeline.hetero.parse import parse_profile
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.parameter_server.shard_store import LedgerEntry
from pipeline.sync.compression.cast import Uncompressed
from pipeline.sync.compression.low_rank import LowRank
from pipeline.sync.compression.sign import ScaledSign
from pipeline.sync.compression.sparsification import TopK
from pipeline.sync.decentralized.choco import Choco
from pipeline.sync.decentralized.d2 import D2
from pipeline.sync.decentralized.d_psgd import DPsgd
from pipeline.sync.decentralized.dcd_psgd import DcdPsgd
from pipeline.sync.decentralized.deep_squeeze import DeepSqueeze
from pipeline.sync.decentralized.motef import Motef
from pipeline.sync.decentralized.sgp import Sgp
from pipeline.sync.gradient.allreduce import AllReduce
from pipeline.sync.gradient.dgc import Dgc
from pipeline.sync.gradient.ef_sgd import EfSgd
from pipeline.sync.gradient.powersgd import PowerSgd
from pipeline.sync.gradient.signum import Signum
from pipeline.sync.hierarchical import make_hierarchical
from pipeline.sync.model_averaging.adpsgd import AdPsgd, MatchedAdPsgd
from pipeline.sync.model_averaging.fragments import FragmentSchedule
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo, OuterOptimiser
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.model_averaging.streaming_diloco import StreamingDiLoCo
from pipeline.sync.parameter_server.client import ParameterServerClient
from pipeline.sync.parameter_server.dist_sync import DistSync
from pipeline.sync.parameter_server.hetpipe import HetPipe
from pipeline.sync.protocol import BaseSynchroniser
from tests.fuzz.checked_averages import CheckedCommunicator
from tests.fuzz.endings import ending_faults, ending_violations
from tests.fuzz.run import CheckedRun, record_job
from tests.fuzz.spec import COORDINATOR, CheckedJob, Fault, ManyWeights
from tests.fuzz.worker import CheckedWorker

RERUN_EVERY = 10  # every tenth job is run a second time
FEW_UPDATES = 8  # a fault may leave replicas apart for this many updates: the ones in flight or granted in advance
STUCK_TIMEOUT_S = 6.0  # --timeout of jobs with stuck pipelines
STALL_TIMEOUT_S = 12.0  # --timeout of jobs whose pipelines all freeze
ONE_ELEMENT = 8  # bytes: half of the jobs average their weights in slices of this size, and on a thread
HOST_PATTERNS = ("a", "ab", "aab", "abb", "aabb", "aaab", "aabc", "abcab")
SERVERS = 3  # parameter servers in jobs with replicated shards
LONGEST_S = 300.0  # virtual seconds; far more than any of these jobs needs
HETPIPES: Mapping[str, Callable[..., BaseSynchroniser]] = {
    "hetpipe": lambda **job: HetPipe(ParameterServerClient(), checks=True, **job),
    "hetpipe, D = 0": lambda **job: HetPipe(ParameterServerClient(), staleness=0, **job),
    "hetpipe, D = 4, overlapped": lambda **job: HetPipe(
        ParameterServerClient(), staleness=4, length=3, timing="background", looks_ahead=True, **job
    ),
}
SYNCS: Mapping[str, Callable[[], BaseSynchroniser]] = {
    "preduce": PartialReduce,
    "preduce, overlapped": lambda: PartialReduce(timing="background"),
    "adpsgd": AdPsgd,
    "adpsgd, matched": MatchedAdPsgd,
    "local-sgd": lambda: LocalSgd(LocalSteps(local_steps=3)),
    "local-sgd by hosts": lambda: LocalSgd(LocalSteps(local_steps=4, host_steps=2, initial_steps=3)),
    "diloco": lambda: LocalSgd(LocalSteps(local_steps=2), OuterOptimiser(DiLoCo())),
    **HETPIPES,
}
GOSSIPS: Mapping[str, Callable[[], BaseSynchroniser]] = {
    "d-psgd": lambda: DPsgd(read_topology("base-k")),
    "choco": lambda: Choco(read_topology("ring"), ScaledSign()),
    "dcd-psgd": lambda: DcdPsgd(read_topology("ring"), Uncompressed()),
    "deep-squeeze": lambda: DeepSqueeze(read_topology("ring"), ScaledSign()),
    "d2": lambda: D2(read_topology("ring")),
    "sgp": lambda: Sgp(read_topology("one-peer-exponential")),
    "beer": lambda: Motef(read_topology("ring"), Uncompressed(), follow=1.0),
    "osgp": lambda: Sgp(read_topology("exponential"), overlap=2),
}
GRADIENT_SYNCS: Mapping[str, Callable[[], BaseSynchroniser]] = {
    "ef-sgd": lambda: EfSgd(ScaledSign()),
    "signum": Signum,
    "powersgd": lambda: PowerSgd(LowRank(1)),
    "dgc": lambda: Dgc(TopK(0.5), momentum=0.9, warm_up=5),
    "dist-sync": lambda: DistSync(ParameterServerClient()),
}
STREAMING_SYNCS: Mapping[str, Callable[[], BaseSynchroniser]] = {
    "streaming diloco": lambda: _streaming(4, 2, 1, DiLoCo(), Uncompressed()),
    "streaming diloco, blocking": lambda: _streaming(2, 2, 0, DiLoCo(), ScaledSign()),
    "streaming diloco, long overlap": lambda: _streaming(5, 3, 5, DiLoCo(), Uncompressed()),
    "sparseloco": lambda: _streaming(3, 1, 2, DiLoCo(momentum=0.0, outer_learning_rate=1.0), TopK(0.5), decay=0.95),
}
ALL_SYNCS = {**STREAMING_SYNCS, **SYNCS, **GOSSIPS, **GRADIENT_SYNCS, "allreduce": AllReduce}
SECTIONED_SYNCS = (*("allreduce", "preduce") * 2, *(name for name in SYNCS if "adpsgd" not in name), *STREAMING_SYNCS)
PAIRING_SYNCS = tuple(name for name in SYNCS if "adpsgd" in name)
BLOCKS = 6  # blocks in the model of unequal pipelines
HIERARCHICAL_SYNCS = (
    "local-sgd",
    "local-sgd by hosts",
    *GOSSIPS,
    *(name for name in GRADIENT_SYNCS if name != "dist-sync"),
)


DEFAULTS: Mapping[str, Any] = {"sync": "preduce", "hetero": "0", "samples": 40, "epochs": 1, "batch_size": 4}
CODE = ("numbers",)  # fields that cannot be written as JSON


def _streaming(steps: int, fragments: int, overlap: int, *more: Any, decay: float | None = None) -> BaseSynchroniser:
    return StreamingDiLoCo(
        FragmentSchedule(local_steps=steps, fragments=fragments, overlap=overlap), *more, decay=decay
    )


@dataclass(frozen=True)
class NamedSync:
    """A synchroniser factory that compares equal by name."""

    name: str
    team: int
    accumulate: int

    def __call__(self) -> BaseSynchroniser:
        if self.name in HETPIPES:
            return HETPIPES[self.name](accumulate=self.accumulate)
        return make_hierarchical(ALL_SYNCS[self.name](), self.team, name=self.name)


@dataclass(frozen=True)
class Case:
    """A job that can be written as JSON, with its synchroniser and slowdowns given by name."""

    job: CheckedJob
    sync: str
    hetero: str

    @classmethod
    def of(cls, **values: Any) -> Case:
        """Build a case from `CheckedJob` fields; the other fields come from `DEFAULTS`."""
        chosen = {**DEFAULTS, **values}
        sync = NamedSync(chosen["sync"], chosen.get("team", 1), chosen.get("accumulate", 1))
        named: dict[str, Any] = {"sync": sync, "hetero": parse_profile(chosen["hetero"])}
        if chosen["sync"] == "preduce, overlapped":
            named["numbers"] = ManyWeights
        return cls(CheckedJob(**{**chosen, **named}), chosen["sync"], chosen["hetero"])

    def but(self, **values: Any) -> Case:
        """Return a copy with these fields changed."""
        return Case.of(**{**self._all(), **values})

    def _all(self) -> dict[str, Any]:
        values = {field.name: getattr(self.job, field.name) for field in fields(CheckedJob) if field.name not in CODE}
        return values | {"sync": self.sync, "hetero": self.hetero}

    def overrides(self) -> dict[str, Any]:
        """Return the fields that differ from the defaults."""
        usual = Case.of()._all()
        return {name: value for name, value in self._all().items() if value != usual[name]}

    def text(self) -> str:
        """Return the case as JSON."""
        return json.dumps({"seed": self.job.seed, **self.overrides()})

    @classmethod
    def read(cls, text: str) -> Case:
        values = json.loads(text)
        faults = values.pop("faults", ())
        values["partitions"] = tuple(map(tuple, values.get("partitions", ())))
        return cls.of(**values, faults=tuple(Fault(*fault) for fault in faults))


def random_case(seed: int, *, unequal: bool = False) -> Case:
    """Return the random job of this seed, with far more faults than a real job meets."""
    case = _random_job(seed, unequal=unequal)
    if unequal:
        case = _with_partitions(case)
    count = (0, 0, 1, 1, 2, 4)[draw(seed, 7) % 6]
    faults = (*case.job.faults, *(_coordinator_fault(case.job, number) for number in range(count)))
    if draw(seed, 14) % 2:
        case = case.but(min_slice_bytes=ONE_ELEMENT)
    if case.sync == "preduce, overlapped" and draw(seed, 33) % 2:  # rounds that span several updates
        case = case.but(min_slice_bytes=ONE_ELEMENT, delay_s=0.03)
    case = case.but(prefetch=(0, 0, 5, 49)[draw(seed, 32) % 4])
    case = case.but(host_pattern=HOST_PATTERNS[draw(seed, 21) % len(HOST_PATTERNS)])
    if case.job.schedule == "1f1b" and case.sync in SYNCS and not unequal and draw(seed, 22) % 2:
        case = case.but(schedule="2bw", microbatches=4)  # whole batches run during a blocking round
    if case.job.checkpoint_every is not None:
        case = case.but(interruptible=True)
        faults += tuple(_interrupt(case.job, number) for number in range(draw(seed, 12) % 4))
    if draw(seed, 9) % 6 == 0:
        stuck = (_worker_fault(case.job, "stuck", number) for number in range(1 + draw(seed, 10) % 2))
        return case.but(faults=(*faults, *stuck), timeout_s=STUCK_TIMEOUT_S)
    if draw(seed, 9) % 6 == 1 and case.job.pipelines > case.job.team and case.sync != "dist-sync":
        return case.but(faults=(*faults, _worker_fault(case.job, "diverged", 0)))
    if draw(seed, 9) % 12 == 2:
        harmless = [fault for fault in faults if fault.pipeline == COORDINATOR or fault.kind == "checkpoint"]
        return case.but(faults=(*harmless, *_stall(case.job)), timeout_s=STALL_TIMEOUT_S)
    return case.but(faults=faults)


def with_ending(case: Case) -> Case:
    """Return a variant of the job that has checkpoints and is ended from outside."""
    return case.but(faults=ending_faults(case.job), interruptible=True, timeout_s=CheckedJob.timeout_s)


def _stall(job: CheckedJob) -> Iterator[Fault]:
    """Yield a freeze of every pipeline, as when their file server stalls; they begin and end at different times."""
    at, lasts, spread = (draw(job.seed, 30, what) for what in range(3))
    spread_s = (0.0, 0.01, 1.0)[spread % 3]
    for pipeline in range(job.pipelines):
        later_s, longer_s = (draw(job.seed, 31, pipeline, what) % 100 / 100 * spread_s for what in range(2))
        seconds = (0.1, 0.5, 0.7)[lasts % 3] * STALL_TIMEOUT_S + longer_s
        yield Fault(at % 100 / 2000 + later_s, "frozen", pipeline, 0, seconds)


def _with_partitions(case: Case) -> Case:
    """Give each pipeline a random depth and partition; the first two differ."""
    seed = case.job.seed
    partitions = list[tuple[int, ...]]()
    for number in range(1000):
        cuts = sorted(shuffled(range(1, BLOCKS), seed, 15, number)[: draw(seed, 16, number) % 4])
        counts = tuple(stop - start for start, stop in pairwise([0, *cuts, BLOCKS]))
        if partitions != [counts] and len(partitions) < case.job.pipelines:
            partitions.append(counts)
        if len(partitions) == case.job.pipelines:
            break
    return case.but(partitions=tuple(partitions), stages=max(map(len, partitions)))


def _worker_fault(job: CheckedJob, kind: Literal["stuck", "diverged"], number: int) -> Fault:
    at, pipeline, stage, lasts = (draw(job.seed, 11, number, what) for what in range(4))
    seconds = (0.5, 1.5 * STUCK_TIMEOUT_S, inf, inf)[lasts % 4]
    return Fault(at % 100 / 2000, kind, pipeline % job.pipelines, stage % job.stages, seconds)


def _interrupt(job: CheckedJob, number: int) -> Fault:
    at, span, kind, pipeline, stage, lasts = (draw(job.seed, 13, number, what) for what in range(6))
    within_s = (0.02, 0.05, 0.2, 1.5)[span % 4] + 20 * job.delay_s
    place = (pipeline % job.pipelines, stage % job.stages)
    seconds = (0.0, 0.01, 0.1, 1.2)[lasts % 4]
    return Fault(at % 1000 / 1000 * within_s, "checkpoint" if kind % 3 else "signalled", *place, seconds)


def _coordinator_fault(job: CheckedJob, number: int) -> Fault:
    at, span, kind, lasts = (draw(job.seed, 8, number, what) for what in range(4))
    kinds: tuple[Literal["killed", "frozen"], ...] = ("killed", "killed", "frozen")
    within_s = (0.02, 0.1, 0.4, 2.0)[span % 4] + 20 * job.delay_s  # jobs last from hundredths of a second to seconds
    return Fault(at % 1000 / 1000 * within_s, kinds[kind % 3], COORDINATOR, 0, (0.0, 0.01, 0.1, 0.6, 1.2)[lasts % 5])


def _random_job(seed: int, *, unequal: bool) -> Case:
    """Return a random job with faults of its pipelines and servers."""
    rng = iter(range(10_000))

    def pick(*choices: Any) -> Any:
        return choices[draw(seed, next(rng)) % len(choices)]

    pipelines = pick(1, 2, 2, 3, 3, 4, 5)
    stages = pick(1, 1, 2, 2, 3)
    sync = pick("preduce", "preduce", *SYNCS)
    if unequal:
        sync = SECTIONED_SYNCS[draw(seed, 1) % len(SECTIONED_SYNCS)]
        if draw(seed, 71) % 8 == 0:  # a separate draw, as below
            sync = PAIRING_SYNCS[draw(seed, 72) % len(PAIRING_SYNCS)]
        pipelines = max(2, pipelines)
        stages = 4
    elif draw(seed) % 4 == 0:  # a separate draw, so that adding an algorithm leaves other seeds' jobs unchanged
        sync = list(GOSSIPS)[draw(seed, 1) % len(GOSSIPS)]
    elif draw(seed) % 4 == 1:
        sync = list(GRADIENT_SYNCS)[draw(seed, 1) % len(GRADIENT_SYNCS)]
    elif draw(seed, 20) % 5 == 0:
        sync = list(STREAMING_SYNCS)[draw(seed, 1) % len(STREAMING_SYNCS)]
    team_draw = draw(seed, 43 if sync in SYNCS else 2)  # draw 2 has picked one of SYNCS
    team = 2 if sync in HIERARCHICAL_SYNCS and team_draw % 3 == 0 and not unequal else 1  # `pipelines` counts teams
    schedule = "pipedream" if sync.startswith("hetpipe") else pick("pipedream", "pipedream", "1f1b", "gpipe")
    if sync == "allreduce" and schedule == "pipedream":  # unequal depths need a flush
        schedule = "zb-h1"
    faults = tuple(
        Fault(
            pick(*range(0, 400)) / 2000,
            pick("killed", "killed", "frozen", "cut", "cut"),
            pick(*range(pipelines)) * team + draw(seed, 3) % team,
            pick(*range(stages)),
            pick(0.0, 0.001, 0.01, 0.1, 0.6, 1.2, inf),
        )
        for _ in range(pick(0, 0, 1, 2, 3, 5))
    )
    copies = 1 + (sync.startswith("hetpipe") or sync == "dist-sync") * draw(seed, 2) % 2
    return Case.of(
        seed=seed,
        sync=sync,
        stages=stages,
        pipelines=pipelines * team,
        team=team,
        schedule=schedule,
        microbatches=1 if schedule == "pipedream" else pick(1, 2, 4),
        samples=pick(20, 40, 90, 130),
        epochs=pick(1, 2, 3),
        accumulate=1 + draw(seed, 24) % 3 if sync in HETPIPES else pick(1, 1, 2),
        checkpoint_every=pick(None, None, 0, 1, 3),
        hetero=pick(
            "0", "0", "slow:pipeline=0,factor=5", "random:probability=0.1,seconds=0.02", "slow:factor=2,stage=0"
        ),
        delay_s=pick(0.0, 0.0, 0.0005, 0.005, 0.03),
        rules=pick({}, {}, {"max_group": 2}, {"connect_within": 1}, {"connect_within": 3, "max_group": 2}),
        servers=SERVERS if copies > 1 else 1,
        server_replicas=copies,
        ordered=draw(seed, 5) % 3 == 0,
        replica_transport="nccl" if draw(seed, 5) % 3 == 0 and draw(seed, 6) % 3 > 0 else "tcp",
        faults=tuple(
            fault._replace(seconds=1.0) if fault.kind != "killed" and fault.seconds == inf else fault
            for fault in (*faults, *(_server_fault(seed, number) for number in range(copies > 1 and draw(seed, 3) % 6)))
        ),
    )


def _server_fault(seed: int, number: int) -> Fault:
    at, kind, victim, lasts = (draw(seed, 4, number, what) for what in range(4))
    kinds: tuple[Literal["killed", "frozen"], ...] = ("killed", "frozen")
    return Fault(at % 1000 / 1000, kinds[kind % 2], server(victim % SERVERS), 0, (0.01, 0.6, 2.0)[lasts % 3])


# --- invariants


def first_violation(case: Case) -> str:
    """Run a case, and describe the first violated invariant, or return ""."""
    run = CheckedRun(case.job)
    try:
        run.run(LONGEST_S)
    except Exception as error:
        if isinstance(error, UserError) and "not finite" in str(error) and _may_stay_diverged(case.job):
            return ""  # a compressor ends such a job
        return f"an error: {type(error).__name__}: {error}"
    violation = next(_violations(case, run), "")
    if (
        not violation
        and case.job.seed % RERUN_EVERY == 0
        and CheckedRun(case.job).run(LONGEST_S).footprint() != run.footprint()
    ):
        return "a second run differs from the first"
    return violation


def _harmful_faults(job: CheckedJob) -> list[Fault]:
    """Return the faults that may cost a pipeline or a server."""
    return [fault for fault in job.faults if fault.pipeline != COORDINATOR and fault.kind != "checkpoint"]


def _may_stay_diverged(job: CheckedJob) -> bool:
    """Return whether other faults may leave a pipeline that has diverged without a healthy pipeline to copy."""
    return job.has_fault("diverged") and len(_harmful_faults(job)) > 1


def _violations(case: Case, run: CheckedRun) -> Iterator[str]:
    yield from _lockstep_violations(run)
    if run.ending is not None:
        yield from ending_violations(run)
        return
    if run.unfinished():
        yield f"stuck: {'; '.join(run.unfinished())}"
        return
    workers = run.workers.values()
    faults = _harmful_faults(case.job)
    lost = any(worker.elastic_group.lost for worker in workers)
    losses = lost or any(fault.kind != "cut" for fault in faults)
    if lost and not faults:
        yield "a pipeline was declared lost, although none had a fault"
    yield from _hang_violations(case, run)
    if run.coordinator.state_machine.stopped:
        if all(fault.kind == "frozen" and fault.seconds < case.job.timeout_s for fault in faults):
            yield f"a freeze has ended the job: {run.coordinator.state_machine.stopped}"
        return  # all pipelines were lost at once, so there is no state to copy
    for worker in workers:
        if worker.machine.alive and worker.ended not in ("finished", "the job was over"):
            yield f"{worker.machine.name} ended with {worker.ended}"
    batch_indices = run.segments.batch_indices(len(run.segments.sync_points) - 1)[1]
    trained = run.done - run.discarded
    missing = sorted(set(range(batch_indices)) - trained.keys() - run.coordinator.state_machine.skipped_batches)
    if missing and any(worker.ended for worker in workers):  # else all workers were killed for good
        yield f"batches were not trained: {missing}"
    twice = [batch_index for batch_index, times in run.done.items() if times > case.job.team]
    if twice and not losses:
        yield f"batches {twice} were trained twice, although no pipeline was lost"
    yield from _replica_violations(case, run, losses=losses)
    yield from _part_violations(case, run, losses=losses)
    yield from _checkpoint_violations(run)
    for worker in workers:
        if worker.ended == "finished":
            for section in worker.sections:
                yield from _server_violations(run, worker, section)


def _lockstep_violations(run: CheckedRun) -> Iterator[str]:
    """Report replicas that all apply the same update, and that a fault has left apart."""
    for stage in range(run.job.stages):
        rounds = sorted(number for of_stage, number in run.after_rounds if of_stage == stage)
        updates_apart = 0
        for number in rounds:
            states = run.after_rounds[stage, number]
            updates_apart = updates_apart + 1 if len(states) > 1 else 0
            if updates_apart > FEW_UPDATES:
                yield f"replicas of stage {stage} have been apart for {updates_apart} updates: {sorted(states)}"
    for (section, segment), states in run.after_segments.items():
        if len(states) > 1:
            yield f"replicas of stage {section} are apart after segment {segment}: {sorted(states)}"


def _checkpoint_violations(run: CheckedRun) -> Iterator[str]:
    for segment, ends in run.sync_points.items():
        if len(ends) > 1:
            yield f"workers disagree on the end of segment {segment}: after {sorted(ends)} batches"
    schedule = run.segments.step_schedule
    trained = any(worker.ended == "finished" for worker in run.workers.values())
    last = schedule.total_batches
    if run.job.interruptible and trained and schedule.checkpoints(last) and last not in run.written:
        yield "the last checkpoint was not written"


def _may_hide_who_hangs(case: Case) -> bool:
    """Return whether hangs can close a cycle of waits in which the coordinator cannot tell who hangs.

    That takes gossip, whose replicas wait for single neighbours, and long hangs in different stages of two pipelines.
    """
    job = case.job
    hangs = [fault for fault in job.faults if fault.kind == "stuck" and fault.seconds > PATIENCE * job.timeout_s]
    stages = {fault.stage for fault in hangs}
    pipelines = {fault.pipeline for fault in hangs}
    return case.sync in GOSSIPS and len(stages) > 1 and len(pipelines) > 1


def _hang_violations(case: Case, run: CheckedRun) -> Iterator[str]:
    """Report healthy teams that timed out, or that were lost although the only faults were hangs and divergence."""
    job = case.job
    at_fault = {fault.pipeline // job.team for fault in job.faults if fault.kind in ("stuck", "diverged")}
    for worker, live in run.timeouts:
        if worker.place.pipeline in live and worker.place.pipeline // job.team not in at_fault:
            yield f"{worker.machine.name} timed out, although it was healthy"
    if not _may_hide_who_hangs(case) and all(fault.kind in ("stuck", "diverged") for fault in _harmful_faults(job)):
        for worker in run.workers.values():
            if worker.place.pipeline // job.team not in at_fault and worker.client.generation:
                yield f"{worker.machine.name} was declared lost, although it was healthy"


def _replica_violations(case: Case, run: CheckedRun, *, losses: bool) -> Iterator[str]:
    for (segment, stage), means in run.means.items():
        if any(x.isnan().any() for x in means):
            if not _may_stay_diverged(case.job):
                yield f"the average of stage {stage} in segment {segment} is NaN"
        elif any(not torch.equal(x, means[0]) for x in means):
            yield f"replicas of stage {stage} differ after the average of segment {segment}"
    for pipeline in range(case.job.pipelines):
        of_stages = [run.workers[pipeline, stage].ends for stage in range(case.job.depth(pipeline))]
        for segment in set.intersection(*(set(ends) for ends in of_stages)):
            ends = {end[segment] for end in of_stages}
            if len(ends) > 1:
                yield f"the stages of pipeline {pipeline} ended segment {segment} at batches {sorted(map(str, ends))}"
    if losses or case.sync in ("diloco", *STREAMING_SYNCS) or "by hosts" in case.sync:
        return  # an outer step, or copying the first replica's weights, does not preserve the mean
    for stage in range(len(case.job.sections) or case.job.stages):
        workers = [worker for worker in run.workers.values() if stage in worker.sections]
        replicas = [worker.sections[stage] for worker in workers]
        moved = torch.stack([numbers.moved for numbers in replicas]).mean(0)
        expected = replicas[0].initial + moved
        if not torch.allclose(replicas[0].x, expected, atol=1e-9):
            yield f"the mean of stage {stage} is {replicas[0].x.tolist()}, all updates make {expected.tolist()}"
        apart = max(cast(ElasticReplicas, worker.replicas).distance for worker in workers)
        if (
            case.sync in (*GRADIENT_SYNCS, "allreduce")
            and all(worker.ends == workers[0].ends for worker in workers)
            and apart > 1e-9
        ):
            yield f"replicas of stage {stage} made the same updates, and were {apart} apart at the last sync point"


def _part_violations(case: Case, run: CheckedRun, *, losses: bool) -> Iterator[str]:
    """Report what rounds in the background have done wrong to the parts of a replica's weights."""
    for worker in run.workers.values():
        for weights, endpoint in zip(worker.sections.values(), worker.elastic_group.endpoints, strict=True):
            p2p = cast(CheckedCommunicator, endpoint.p2p)
            if p2p.has_sent_nan and not _may_stay_diverged(case.job):
                yield f"{worker.machine.name} has sent a part that is not finite"
            if worker.ended == "finished" and not torch.allclose(weights.corrected, p2p.owed, atol=1e-9):
                yield f"{worker.machine.name} has not added the correction of every part exactly once"
            if not losses and len(set(p2p.times_averaged.tolist())) > 1:
                yield f"{worker.machine.name} has averaged some weights more often than others"


def _server_violations(run: CheckedRun, worker: CheckedWorker, section: int) -> Iterator[str]:
    """Report servers whose count of applied changes differs from this worker's."""
    changes = worker.syncs[section].notes().get("changes", 0) + worker.replica_state.earlier_changes[section]
    ring = worker.elastic_group.comm_context.ring
    whose = worker.place.pipeline
    for piece in worker.syncs[section].slices:
        for number in ring.live_copies(piece.server):
            store = run.servers.alive.get(worker.elastic_group.live_servers[server(number)])
            if store is not None:  # otherwise the server was killed after the last request
                ledger = store.shards[section, piece.start].made
                generation = worker.client.generation
                made = {ledger.get((whose, generation), LedgerEntry()).changes}
                if (whose, generation) not in ledger:  # the pipeline may have been lost after its last change
                    made.add(ledger.get((whose, generation - 1), LedgerEntry()).changes)
                if changes not in made:
                    yield f"server {number} made {max(made)} changes for {worker.machine.name}, not {changes}"


# --- shrinking


def smaller(case: Case) -> Iterator[Case]:
    """Yield the cases that are simpler than this one in one respect."""
    job = case.job
    overrides = case.overrides()
    for at in range(len(job.faults)):
        yield case.but(faults=job.faults[:at] + job.faults[at + 1 :])
    if job.partitions and all(fault.pipeline != job.pipelines - 1 for fault in job.faults) and job.pipelines > 2:
        fewer = job.partitions[:-1]
        yield case.but(pipelines=len(fewer), partitions=fewer, stages=max(map(len, fewer)))
    usual = Case.of()
    options = ("rules", "hetero", "delay_s", "accumulate", "checkpoint_every", "microbatches", "schedule", "sync")
    mechanisms = ("replica_transport", "ordered", "interruptible", "min_slice_bytes", "host_pattern", "prefetch")
    for name in (*options, *mechanisms):
        if name in overrides:
            yield case.but(**{name: DEFAULTS.get(name, getattr(usual.job, name))})
    for name, least in (("epochs", 1), ("stages", 1), ("pipelines", 1), ("samples", 20)):
        value = getattr(job, name)
        if value > least and not (job.partitions and name in ("stages", "pipelines")):
            less = {"samples": value // 2, "pipelines": value - job.team}.get(name, value - 1)
            fits = less > 0
            fits = fits and (all(fault.pipeline < less for fault in job.faults) if name == "pipelines" else True)
            fits = fits and (all(fault.stage < job.stages - 1 for fault in job.faults) if name == "stages" else True)
            if fits:
                yield case.but(**{name: less})


def shrink(case: Case, fails: Callable[[Case], object] = first_violation) -> Case:
    """Shrink a failing case greedily, and return the smallest one that still fails."""
    has_shrunk = True
    while has_shrunk:
        has_shrunk = False
        for less in smaller(case):
            try:
                has_shrunk = bool(fails(less))
            except ValueError:  # not a valid job
                has_shrunk = False
            if has_shrunk:
                case = less
                break
    return case


MAX_FAILURES = 10  # further failures probably have the same cause


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=300, metavar="N", help="number of jobs (default: %(default)s)")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed (default: %(default)s)")
    parser.add_argument("--unequal", action="store_true", help="generate only jobs with unequal pipelines")
    parser.add_argument("--job", metavar="JSON", help="re-run a single job from the JSON printed when it failed")
    parser.add_argument("--trace", metavar="DIR", help="write a trace of --job to DIR, for use with `heturun trace`")
    options = parser.parse_args(arguments)
    if options.job and options.trace:
        record_job(Case.read(options.job).job, options.trace, until=LONGEST_S)
    if options.job:
        violation = first_violation(Case.read(options.job))
        print(violation or "all invariants hold")
        sys.exit(1 if violation else 0)
    failures = 0
    for seed in range(options.first, options.first + options.jobs):
        case = random_case(seed, unequal=options.unequal or draw(seed, 17) % 4 == 0)
        if case.sync in GRADIENT_SYNCS and draw(seed, 42) % 4 == 0:  # far more than a few updates
            case = case.but(samples=100 * case.job.pipelines)
        if draw(seed, 41) % 6 == 0:
            case = with_ending(case)
        violation = first_violation(case)
        if violation:
            failures += 1
            case = shrink(case)
            print(f"seed {seed}: {violation}\n  smallest: {first_violation(case)}")
            print(f"  python -m tests.fuzz.jobs --job '{case.text()}'", flush=True)
        if failures == MAX_FAILURES:
            break
    print(f"{seed + 1 - options.first} jobs, {failures} violated an invariant")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
