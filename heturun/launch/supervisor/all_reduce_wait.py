"""Explain why a job waits for its all-reduce, and which flag helps. The module is pure.

replica 0   [ compute ][ waits for replica 1 ][ link ]       The replica that arrives last waits only for the link.
replica 1   [ compute                        ][ link ]       If that is always the same one, it is slow.

The exchange of a loss's counts, before the first forward, is part of the wait.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import Enum
from statistics import fmean, median_high, median_low
from typing import NamedTuple

from heturun.launch.process_plan import Process
from heturun.launch.supervisor.job_view import WorkerReport
from pipeline.core.all_reduce_codecs import BF16, INT8
from pipeline.core.attempt import AllReduceOptions
from pipeline.core.loading_time import Loading, slowest_loading

LONG_WAIT = 0.25  # share of an update's time above which a wait is reported
LEAST_UPDATES = 3


class Cause(Enum):
    """Why replicas wait. The value is the subject of the advice, which a job gets once."""

    LINK = "--compressor"
    SLOW_REPLICA = "--replan"
    LATE_REPLICA = "--workers"
    STALLS = "--preduce"


class _Replica(NamedTuple):
    """A pipeline's timings: the recent waits of the stage that waits most, and the times of the busiest stage.

    Attributes:
        compute_s, own_s: the busiest stage's seconds per update, without and with data loading.
    """

    waits_s: Sequence[float]
    waiting: Process
    compute_s: float
    own_s: float
    busiest: Process
    update_s: float

    @property
    def wait_s(self) -> float:
        return fmean(self.waits_s)


def explain_wait(
    processes: Sequence[Process], rows: Mapping[int, WorkerReport], options: AllReduceOptions
) -> dict[Cause, str]:
    """Return a line for each cause of a long wait, given the workers' status by rank."""
    replicas = _replicas(processes, rows)
    if not replicas:
        return {}
    update_s = median_high(replica.update_s for replica in replicas)
    wait_s = median_high(replica.wait_s for replica in replicas)
    if wait_s <= LONG_WAIT * update_s:
        return {}

    # In each update the last replica waits only for the link. The lower quartile of those waits excludes stalls too.
    all_waits_s = sorted(seconds for replica in replicas for seconds in replica.waits_s)
    link_s = all_waits_s[len(all_waits_s) // len(replicas) // 4]
    last = min(replicas, key=lambda replica: replica.wait_s)
    lateness_s = wait_s - last.wait_s
    stalls_s = last.wait_s - link_s
    worth_saying_s = min(LONG_WAIT * update_s, max(link_s, lateness_s, stalls_s))

    reasons = {}
    if stalls_s > max(link_s, lateness_s):
        reasons[Cause.STALLS] = _stalls(options)
    elif lateness_s >= worth_saying_s:
        usual_compute_s = median_low(replica.compute_s for replica in replicas)
        usual_own_s = median_low(replica.own_s for replica in replicas)
        computes_no_longer = last.compute_s - usual_compute_s < lateness_s / 2
        if computes_no_longer and last.own_s - usual_own_s >= lateness_s / 2:
            reasons[Cause.LATE_REPLICA] = _slow_loader(last, usual_own_s, options)
        elif computes_no_longer:
            late = (
                f"pipeline {last.busiest.pipeline} on {last.busiest.host} is late, although its compute time is no "
                "longer than the others'"
            )
            reasons[Cause.LATE_REPLICA] = f"a slow replica is the cause: {late}; check its data loading (--workers)"
        elif not options.replans:
            reasons[Cause.SLOW_REPLICA] = _slow_replica(last, usual_compute_s, options)
    if link_s >= worth_saying_s:
        hosts = {process.host for process in processes if process.stage == last.waiting.stage}
        on_gpus = rows[last.waiting.rank]["device"].startswith("cuda")
        reasons[Cause.LINK] = _link(options.codec, spans_hosts=len(hosts) > 1, on_gpus=on_gpus)
    waits = f"the job waits for its all-reduce {min(1.0, wait_s / update_s):.0%} of the time"
    return {cause: f"{waits}; {reason}" for cause, reason in reasons.items()}


def _replicas(processes: Sequence[Process], rows: Mapping[int, WorkerReport]) -> list[_Replica]:
    """Return all pipelines, or none unless every worker has been measured."""
    by_pipeline = defaultdict[int, list[Process]](list)
    for process in processes:
        row = rows.get(process.rank)
        if row is None or not row["pace"] or not row["pace"]["busy"] or len(row["reduce_waits"]) < LEAST_UPDATES:
            return []
        by_pipeline[process.pipeline].append(process)
    replicas = []
    for stages in by_pipeline.values():
        waiting = max(stages, key=lambda process: fmean(rows[process.rank]["reduce_waits"]))
        busiest = max(stages, key=lambda process: rows[process.rank]["pace"]["own_s"])
        pace = rows[busiest.rank]["pace"]
        waits_s = rows[waiting.rank]["reduce_waits"]
        update_s = pace["own_s"] / pace["busy"]
        loading = slowest_loading(rows[process.rank].get("loading") for process in stages) or Loading()
        own_s = loading.with_compute(pace["own_s"], samples=pace["samples_per_s"] * update_s)
        replicas.append(_Replica(waits_s, waiting, pace["own_s"], own_s, busiest, update_s))
    return replicas


def _slow_replica(replica: _Replica, usual_compute_s: float, options: AllReduceOptions) -> str:
    slow = f"{replica.busiest} takes {replica.compute_s / usual_compute_s:.1f} times as long to compute as the others"
    remedy = "--replan would move work away from it"
    if not options.could_replan:
        remedy = "assign it smaller batches, or exclude it from --placement"
    return f"a slow replica is the cause: {slow}; {remedy}"


def _slow_loader(replica: _Replica, usual_own_s: float, options: AllReduceOptions) -> str:
    name = f"pipeline {replica.busiest.pipeline} on {replica.busiest.host}"
    slow = f"{name} loads its data slowly, and takes {replica.own_s / usual_own_s:.1f} times as long as the others"
    remedy = "check its data loading: use more loader processes (--workers), or use faster storage"
    if options.could_replan and not options.replans:
        remedy += "; --replan would assign it fewer samples"
    return f"a slow replica is the cause: {slow}; {remedy}"


def _stalls(options: AllReduceOptions) -> str:
    remedy = "more batches per update would average out the delays"
    if not options.is_trainer:
        remedy = f"under partial reduce (--preduce) no replica waits for them, and {remedy}"
    return f"slow replicas are the cause, and the slowest one changes between updates; {remedy}"


def _link(codec: str | None, *, spans_hosts: bool, on_gpus: bool) -> str:
    if spans_hosts and codec != INT8:
        remedy = f"--compressor int8 would send {'half' if codec == BF16 else 'a quarter of'} the bytes"
    elif on_gpus and not spans_hosts and codec != BF16:
        remedy = "--compressor bf16 would send half the bytes"
    else:
        remedy = "more batches per update, or --local-sgd, would use the link less often"
    return f"the link between the {'hosts' if spans_hosts else 'devices'} is the cause; {remedy}"
