"""No depth of the stack makes the calls below a decorated function map memory."""

import resource
import sys

import pytest

from pipeline.core.frame_stack import with_room_for_callees

CALLS = 200


def leaf():
    return None


def faults_of_calls_at(depth):
    if depth:
        return faults_of_calls_at(depth - 1)
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    for _ in range(CALLS):
        leaf()
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before


@pytest.mark.skipif(sys.platform != "linux", reason="counts the page faults of a thread")
def test_a_loop_of_calls_has_no_page_fault_per_call_at_any_depth():
    @with_room_for_callees
    def faults_by_depth():
        return [faults_of_calls_at(depth) for depth in range(600)]

    assert max(faults_by_depth()) < CALLS / 2
