"""`GroupAverage`: its deadline, its sends under way, its precision, and the place of a slice in the vector."""

import sys
from concurrent.futures import Future
from functools import partial
from threading import Timer

import pytest
import torch

from pipeline.errors import GroupBroken
from pipeline.replicas.p2p.allreduce import GroupAverage
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.transport.buffer_pool import BufferPool
from tests.unit.replicas.test_p2p import run_concurrently
from tests.unit.replicas.test_rounded_averages import FAINT, SIZE, contexts_of, one_round, rounding_of, weights
from tests.unit.replicas.test_shared_memory_rounds import all_equal, exact_mean, members_on

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")


class LateSend(Future):
    """A send that reads its payload only when somebody waits for it."""

    def __init__(self, payload, sent):
        super().__init__()
        self._payload = payload
        self._sent = sent

    def result(self, timeout=None):
        self._sent.extend(b"".join(map(bytes, self._payload)))


class SlowLink:
    """Pipeline 0's end of a round with one partner, whose slices are four zeros and take a second each."""

    def __init__(self):
        self.pipeline = 0
        self.generations = {0: 0, 1: 0}
        self.sent = bytearray()
        self.waits_s = [0]  # after each start of the deadline's clock

    def restart_clock(self):
        self.waits_s.append(0)

    def start_sending(self, payloads, part):
        return [LateSend(payloads[1], self.sent)]

    def collect_bytes(self, senders, part):
        self.waits_s[-1] += 1
        return [torch.zeros(16, dtype=torch.uint8)]

    def as_values(self, memory, sender, like, numel):
        return memory.view(like.dtype)


def average_over_slow_link(x):
    link = SlowLink()
    vector = SlicedVector(x, BufferPool(), count=len(x) // 4, overwrites=True)
    GroupAverage(vector, ((0,), (1,)), link, link, 0).run()
    return link


def test_a_slice_is_overwritten_by_its_mean_only_after_it_has_been_sent():
    x = torch.arange(12.0)
    link = average_over_slow_link(x)
    assert link.sent == torch.arange(12.0).numpy().tobytes()
    assert torch.equal(x, torch.arange(12.0) / 2)


def test_the_deadline_bounds_the_wait_for_one_slice_and_not_for_the_whole_vector():
    waits_s = average_over_slow_link(torch.arange(12.0)).waits_s
    assert (sum(waits_s), max(waits_s)) == (3, 1)


def test_a_lone_member_sends_its_16_bit_values_as_wide_as_the_sums_of_other_hosts():
    xs = {member: torch.randn(100).bfloat16() for member in range(3)}
    with members_on("aab") as members:
        means = run_concurrently(
            {member: partial(members.p2ps[member].average, xs[member], [0, 1, 2], 1) for member in xs}
        )
    assert all_equal(means, exact_mean(xs, "aab"))


def test_a_bias_in_a_shorter_last_slice_is_not_rounded_like_the_matrix_before_it():
    xs = weights(2, size=SIZE + 1)
    with members_on("ab") as members:
        means = one_round(contexts_of(members, rounding_of("int8"), slice_bytes=1 << 14), xs)
    for mean in means.values():
        assert torch.equal(mean[FAINT.stop :], exact_mean(xs)[FAINT.stop :])


def test_a_broken_round_returns_only_when_its_sends_have_stopped_reading_the_vector():
    sends = []

    class BreakingLink(SlowLink):
        def start_sending(self, payloads, part):
            send = Future()
            send.set_running_or_notify_cancel()
            sends.append(send)
            return [send]

        def collect_bytes(self, senders, part):
            for send in sends:
                Timer(0.05, send.set_result, [None]).start()
            raise GroupBroken(1)

    link = BreakingLink()
    with pytest.raises(GroupBroken):
        GroupAverage(SlicedVector(torch.arange(12.0), BufferPool(), count=3), ((0,), (1,)), link, link, 0).run()
    assert sends and all(send.done() for send in sends)
