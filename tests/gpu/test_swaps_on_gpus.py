"""AD-PSGD's swaps on the simulated GPU, which fails on a race between its streams and on memory that is freed early."""

from contextlib import nullcontext
from threading import RLock
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from pipeline.replicas.background import InlineRunner
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.mixers import Mixer
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.replicas.round_devices import RoundDevice, SideStream
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.sync.comm_ops import SWAP
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.sync.model_averaging.adpsgd import ROUNDED_SWAP, AdPsgd, RoundedAdPsgd
from pipeline.transport.device_wait import DEFAULT_WAITER
from tests import simulated_gpu
from tests.unit.replicas.test_background_mixer import zeros

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


class Endpoint:
    """A replica's communicator, which calls the other replica's handler at once."""

    def __init__(self, handlers, pipeline):
        self.copier = HostCopier(DEFAULT_WAITER)
        self._handlers = handlers
        self._pipeline = pipeline

    def serve(self, stream, handler):
        self._handlers[self._pipeline, stream] = handler

    def exchange(self, payloads, stream, number, *, generations):
        ((peer, payload),) = payloads.items()
        sent = self.copier.to_host(payload)
        with torch.cuda.stream(torch.cuda.default_stream()):  # as on a reader thread
            reply = self._handlers[peer, stream](self._pipeline, sent)
        return {peer: reply}


def _swap_while_training(stream, without=None):
    """Return each replica's distinct weights after three updates that add 2 to the first and 6 to the second."""
    sync = AdPsgd()
    if stream == ROUNDED_SWAP:
        sync = RoundedAdPsgd(rounding=WeightRounding("int8", [slice(0, 64)]), is_remote=lambda peer: True)
    groups = SimpleNamespace(live=(0, 1), fenced=False, generations={})
    handlers = {}
    replicas = []
    for pipeline in (1, 0):
        vector = StageVector(zeros("cuda"))
        context = CommContext(groups, Endpoint(handlers, pipeline), MixStats(), 0, pipeline)
        device = SideStream(vector.device, context.communicator.copier)
        replicas.append((vector, Mixer(vector, sync, context, guard=RLock(), background=InlineRunner(), device=device)))
    with mock.patch.object(SideStream, without, getattr(RoundDevice, without)) if without else nullcontext():
        for _ in range(3):
            for change, (vector, mixer) in zip((6.0, 2.0), replicas, strict=True):
                vector.add(torch.full((64,), change, device="cuda"))
                mixer.updated()
                mixer.mix()
    for _, mixer in replicas:
        mixer.drain()
    return [vector.read().tolist() for vector, _ in replicas]


@pytest.mark.parametrize("stream", [SWAP, ROUNDED_SWAP])
def test_swaps_on_a_side_stream_average_the_weights_without_a_race(stream):
    for weights in simulated_gpu.run(_swap_while_training, stream):
        assert weights == pytest.approx([12.0] * 64)


@pytest.mark.parametrize("without", ["publish", "take_correction"])
def test_a_stream_that_did_not_wait_for_the_other_would_be_found(without):
    with pytest.raises(simulated_gpu.RankFailed, match=r"RACE|FREED"):
        simulated_gpu.run(_swap_while_training, SWAP, without)
