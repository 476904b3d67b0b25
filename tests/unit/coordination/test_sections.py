"""The coordinator of unequal pipelines, here 1+2: membership by worker, groups and addresses by section."""

import pytest

from pipeline.coordination.rpc.codec import Malformed
from tests.unit.coordination.test_state_machine import Job, record

WORKERS = [[0, 0], [0, 1]]
ENDPOINTS = {(0, 0): ["a:0", "a:1"], (1, 0): ["b:0"], (1, 1): ["c:1"]}


def declare(job, place, workers=WORKERS):
    return job.send("sections", *place, workers=workers, endpoints=ENDPOINTS[place])


def started():
    job = Job(stages=2, depths=(1, 2))
    for ask in (lambda place: job.hello(*place), lambda place: declare(job, place)):
        for place in ENDPOINTS:
            ask(place)
    return job


def test_a_worker_learns_the_endpoints_of_its_own_sections():
    job = started()
    assert job.reply(declare(job, (0, 0)))["peers"] == [[0, "a:0 a:1"], [1, "b:0 c:1"]]
    assert job.reply(declare(job, (1, 1)))["peers"] == [[0, "a:1"], [1, "c:1"]]


def test_groups_form_by_section_and_the_last_stages_gather_together():
    job = started()
    first, second = (job.send("ready", 0, step=1, scope="", section=section) for section in range(2))
    job.send("ready", 1, 1, step=1, scope="", section=1)
    assert job.members(first) is None and job.members(second) == [0, 1]
    sums = [job.gather(*place, scope="stage", fold="record", value=record("sum", 1.5)) for place in ((0, 0), (1, 1))]
    assert [job.reply(each)["value"] for each in sums] == [[3.0]] * 2


def test_other_sections_than_the_jobs_are_refused():
    job = started()
    assert job.error(declare(job, (1, 0), [[0, 1], [0, 0]])) == "refused"
    assert job.error(job.hello(0, 1)) == "refused"
    with pytest.raises(Malformed, match="does not match"):
        declare(job, (1, 0), [[0, 0], [0, 2]])
    with pytest.raises(Malformed, match="does not hold section 1"):
        job.send("ready", 1, 0, step=1, scope="", section=1)
