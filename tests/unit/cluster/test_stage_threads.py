"""The stages of a pipeline as threads of one process."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from pipeline.cluster.stage_threads import StageThreads
from pipeline.errors import PeerLost, UserError, attempt


def test_every_stage_gets_all_values_of_a_call_or_one_stages_error():
    threads = StageThreads(3, timeout_s=60)

    def work(stage):
        rounds = [threads.gather(stage, (number, stage)) for number in range(20)]
        failure = attempt(lambda: threads.gather(stage, UserError("full disk") if stage == 1 else None))
        return rounds, str(failure)

    expected = [[(number, stage) for stage in range(3)] for number in range(20)]
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(work, range(3))) == [(expected, "full disk")] * 3


def test_a_stage_does_not_wait_for_ever():
    with pytest.raises(PeerLost, match=r"stage 1 waited 0\.01 s"):
        StageThreads(2, timeout_s=0.01).gather(1, None)
