"""The fuzzer's jobs that are ended from outside, and the invariant that a whole replica then saves its work."""

from collections.abc import Iterator

from pipeline.core.stateless_rng import draw
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import COORDINATOR, CheckedJob, Fault

GRACE_S = 6.0
POWER_CUT_S = 15.0  # time to abandon the coordinator and to save; less than the timeout of a round


def ending_faults(job: CheckedJob) -> tuple[Fault, ...]:
    """Return this job's earlier kills, brief freezes, divergences and checkpoints, then a random end of the job."""
    at, span, kind = (draw(job.seed, 40, what) for what in range(3))
    within_s = (0.03, 0.1, 0.8)[span % 3] + 40 * job.delay_s
    ending = Fault(at % 1000 / 1000 * within_s, "terminated", 0, 0, GRACE_S)
    if kind % 2:
        ending = ending._replace(kind="power cut", seconds=POWER_CUT_S)
    earlier = [fault for fault in job.faults if fault.at < ending.at and fault.pipeline != COORDINATOR]
    brief_freezes = [fault for fault in earlier if fault.kind == "frozen" and fault.seconds < GRACE_S / 2]
    others = [fault for fault in earlier if fault.kind in ("killed", "diverged", "checkpoint")]
    return (*brief_freezes, *others, ending)


def ending_violations(run: CheckedRun) -> Iterator[str]:
    """Report an ended job that has a whole replica and no checkpoint, or whose checkpoint would be wrong."""
    trained = run.done.keys() | run.coordinator.state_machine.skipped_batches
    whole = []
    savers = []
    for pipeline in range(run.job.pipelines):
        stages = [run.workers[pipeline, stage] for stage in range(run.job.depth(pipeline))]
        if all(worker.ended == "finished" for worker in stages):
            return
        if any(worker.has_diverged for worker in stages):  # its save is refused, so another pipeline has to save
            continue
        if all(worker.machine.alive and worker.has_trained and not worker.client.fenced for worker in stages):
            whole.append(pipeline)
        offers = [worker.emergency_offer for worker in stages if worker.emergency_offer is not None]
        if len(offers) < len(stages) or len({offer.version for offer in offers}) > 1:
            continue
        savers.append(pipeline)
        if len({worker.counted for worker in stages}) > 1:
            yield f"pipeline {pipeline} saves its stages at different updates"
        position = run.segments.batch_index(max(offer.batches for offer in offers))
        skipped = sorted(set(range(position)) - trained)
        if skipped:
            yield f"a resume from pipeline {pipeline} would skip the batches {skipped}"
    if whole and not savers:
        yield f"nobody has saved, although pipelines {whole} were whole: {'; '.join(run.unfinished())}"
