"""Which pipelines the coordinator takes out when some hang or diverge. The timeout is 100 s."""

from typing import Any

from tests.unit.coordination.test_state_machine import Job


def started(**rules: Any) -> Job:
    return Job(heartbeat_timeout_s=1e6, **rules).start().begin(0, stop=100_000)


def beat(job: Job, until: int, rounds: dict[tuple[int, int], list[int]] | None = None) -> None:
    """Send heartbeats; `rounds` has the members of the round that (pipeline, stage) has been in since time 0."""
    for now in range(int(job.now) + 1, until + 1):
        job.tick(now)
        for pipeline in job.state_machine.live:
            for stage in range(job.rules.stages):
                job.send("ping", pipeline, stage, partners=(rounds or {}).get((pipeline, stage), []), waited_s=now)


def test_pipelines_that_keep_another_waiting_are_dropped_before_it_times_out() -> None:
    job = started(pipelines=3)
    waiting = job.final(0)
    beat(job, 79)
    assert job.state_machine.live == (0, 1, 2)
    beat(job, 80)
    assert job.state_machine.live == (0,) and job.members(waiting) == [0]


def test_only_the_end_of_a_chain_of_waits_is_dropped() -> None:
    job = started(pipelines=3, stages=2)
    job.final(0, 0), job.final(0, 1)
    beat(job, 80, {(1, 0): [1, 2]})  # stage 1 of pipeline 1 waits for its stage 0, which the coordinator cannot see
    assert job.state_machine.live == (0, 1)


def test_stage_that_has_drained_does_not_excuse_its_hung_neighbour() -> None:
    job = started(stages=2)
    job.final(1, 1)
    job.now = 1.0
    job.ready(0, 0)
    beat(job, 80)
    assert job.state_machine.live == (0,)


def test_pipeline_that_still_takes_batches_is_not_dropped() -> None:
    job = started()
    job.final(0)
    for k in range(18):
        job.send("batch", 1, segment=0, k=k)
        beat(job, 5 * k + 5)
    assert job.state_machine.live == (0, 1)


def test_probe_that_nobody_waits_for_drops_no_pipeline() -> None:
    job = started()
    job.gather(0, key="consensus/8", value=[], fold="rows to speaker")
    beat(job, 110)
    assert job.state_machine.live == (0, 1)


def test_job_that_needs_the_hung_pipeline_times_out() -> None:
    job = started(min_replicas=2)
    waiting = job.final(0)
    beat(job, 100)
    assert job.error(waiting) == "timeout"


def test_pipeline_that_hangs_at_the_start_does_not_outlive_those_that_time_out() -> None:
    job = Job(heartbeat_timeout_s=1e6).start()
    waiting = job.gather(0, value=True)
    job.tick(100.0)
    job.lose(0)
    assert job.error(waiting) == "timeout" and job.state_machine.stopped


def test_diverged_pipeline_is_fenced_but_not_the_last_one_and_the_job_does_not_stop() -> None:
    job = started(min_replicas=2)
    assert job.error(job.send("diverged", 0)) == "fenced"
    assert job.error(job.send("diverged", 1)) is None
    assert job.state_machine.live == (1,) and not job.state_machine.stopped


def test_batch_on_which_a_pipeline_diverged_goes_to_no_other() -> None:
    job = started()
    assert job.batch_index(0, 0)["batch_index"] == 0
    job.send("diverged", 0)
    assert job.batch_index(1, 0)["batch_index"] == 1


def test_pipeline_recovers_three_times_within_a_thousand_batches() -> None:
    def recovers() -> bool:
        fenced = job.error(job.send("diverged", 0)) == "fenced"
        job.send("refreshed", 0)
        job.begin(0, stop=100_000)
        return fenced

    job = started()
    assert [recovers() for _ in range(3)] == [True] * 3
    for k in range(1000):
        job.send("batch", 0, segment=0, k=k)
    assert [recovers() for _ in range(4)] == [True, True, True, False]
