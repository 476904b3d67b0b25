"""Reserved transfers: both ends launch the same sizes, every message arrives, and a stalled peer holds up less."""

import math
import random
import time

import pytest
import torch

from pipeline.errors import PeerOverdue
from pipeline.hetero.emulator.device import EmulatedHost
from pipeline.hetero.emulator.nccl import EmulatedNccl
from pipeline.models.boundary import to_host_data
from pipeline.transport.local import local_transports
from pipeline.transport.protocol import WorkerId, layout_of
from pipeline.transport.reservations import MIN_REPEATS, MIN_REPEATS_AFTER_MISFIT, ReservationPolicy

AHEAD = 3


class End(EmulatedNccl):
    """An endpoint that raises where it would wait for its peer, and notes the sizes that it launches."""

    def __init__(self, worker, inner, bytes_per_s):
        self.host = EmulatedHost()
        self.sizes = []
        peer = 1 - worker
        links = {"bytes_per_s": {peer: bytes_per_s}, "reserved": {peer: AHEAD}, "duplex": True}
        super().__init__(inner, self.host, who=WorkerId(worker), device=torch.device("cpu"), timeout_s=0, **links)

    def _launch_batch(self, peer, outgoing, incoming, *, is_forward):
        if is_forward:
            self.sizes.append([tensor.nbytes for tensor in (*outgoing, *incoming)])
        return super()._launch_batch(peer, outgoing, incoming, is_forward=is_forward)

    def launch_send(self, tensors):
        self.send(1, "A", len(self.sizes), tensors)
        self.exchange(1, sends=True, receives=False)

    def tries_to_launch_receive(self):
        try:
            self.exchange(0, sends=False, receives=True)
        except PeerOverdue:
            return False
        return True


def ends(bytes_per_s=math.inf):
    return [End(worker, inner, bytes_per_s) for worker, inner in enumerate(local_transports(2, timeout_s=0))]


def test_a_receiver_launches_ahead_of_a_stalled_sender_once_the_shapes_repeat():
    sender, receiver = ends()
    launched = []
    for _ in range(6):
        sender.launch_send((torch.ones(2),))
        while receiver.tries_to_launch_receive():
            pass
        launched.append(len(receiver.sizes))
    assert launched == [1, 2, 3, 4 + AHEAD, 5 + AHEAD, 6 + AHEAD]


@pytest.mark.parametrize("seed", range(12))
def test_any_shapes_arrive_however_far_either_end_is_ahead(seed, monkeypatch):
    monkeypatch.setattr("pipeline.transport.reservations.MIN_REPEATS_AFTER_MISFIT", MIN_REPEATS)
    rng = random.Random(seed)
    messages = []
    for _ in range(20):
        shapes = rng.choice([[], [(0,)], [(2, 3)], [(3, 2)], [(9,)], [(2, 3), (1,)]])
        for _ in range(rng.randint(1, 8)):
            host_data = [to_host_data(len(messages))] * rng.randint(0, 1)
            messages.append((*host_data, *map(torch.randn, shapes)))
    sender, receiver = ends()
    received = []
    while len(received) < len(messages):
        step = rng.choice(["send", "launch", "use"])
        if step == "send" and len(sender.sizes) < len(messages):
            sender.launch_send(messages[len(sender.sizes)])
        elif step == "launch" and len(receiver.sizes) < len(messages):
            assert receiver.tries_to_launch_receive() or len(receiver.sizes) >= len(sender.sizes)
        elif len(received) < min(len(sender.sizes), len(receiver.sizes)):
            received.append(receiver.recv(0, "A", len(received)))
    assert sender.sizes == receiver.sizes
    for found, sent in zip(received, messages, strict=True):
        assert [tensor.tolist() for tensor in found] == [tensor.tolist() for tensor in sent]


@pytest.mark.parametrize("run_length", [1, MIN_REPEATS, 20, MIN_REPEATS_AFTER_MISFIT + AHEAD])
def test_changing_shapes_rarely_travel_through_the_host(run_length):
    policy = ReservationPolicy(AHEAD)
    terms = [policy.next_terms((layout_of(torch.empty(1 + number // run_length)),)) for number in range(1000)]
    assert sum(not fits for fits, _ in terms) <= 4 * AHEAD


def test_an_emulated_transfer_stands_still_while_its_receiver_is_stalled():
    sender, receiver = ends(bytes_per_s=100)
    sender.launch_send((torch.ones(1),))
    time.sleep(0.05)
    receiver.host.stalled_until = time.perf_counter()
    receiver.tries_to_launch_receive()
    receiver.recv(0, "A", 0)
    assert time.perf_counter() - receiver.host.stalled_until >= 0.04
