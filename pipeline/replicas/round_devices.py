"""What a `Mixer`'s rounds need from the device that holds the weights. A CPU needs nothing.

The host runs ahead of a GPU. The members of a first-come group wait for each other, so a replica on a GPU asks for such
a group only when the GPU has caught up.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any, override

import torch
from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.replicas.health import Measures, ReplicaHealth
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.replicas.sync_driver import CommContext
from pipeline.sync.comm_ops import Payload
from pipeline.transport.device_wait import DeviceWaiter

Round = Callable[[CommContext, Measures | None], None]  # gets the health check's measures, if they are known already
Answer = Callable[[Peer, Payload], "Payload | None"]


class RoundDevice:
    """The device of weights on a CPU, and the base class of the others.

    Attributes:
        waits_in_round: a round begins by waiting until the device has completed the update.
        keeps_copy: the mixer keeps its copy of the weights from one round to the next.
    """

    waits_in_round = False
    keeps_copy = True

    def prepare_request(self, *, first_come: bool) -> bool:
        """Wait for what must precede a request for a group; return False if only the round itself may make it."""
        return True

    def prepare_round(self, run: Round, x: Tensor, context: CommContext) -> Callable[[], None]:
        """Return the job that runs a round on the weights x, (n,). Called on the training thread."""
        return partial(run, context, None)

    def serving(self, answer: Answer) -> Answer:
        """Return the function that answers peers on the transport's threads."""
        return answer

    def publish(self, x: Tensor) -> None:
        """Hand x from the training thread to the threads of rounds and answers."""

    def note_correction(self) -> None:
        """Note that the calling thread has changed the pending correction."""

    def take_correction(self, correction: Tensor) -> None:
        """Hand the pending correction to the training thread."""


class ComputeStream(RoundDevice):
    """A GPU whose rounds run on the stream of the training.

    Plug-ins get no side stream, since their rounds may share state with the training thread.
    """

    def __init__(self, device: torch.device, waiter: DeviceWaiter) -> None:
        self._device = device
        self._waiter = waiter

    @override
    def prepare_request(self, *, first_come: bool) -> bool:
        if first_come:
            self._waiter.wait_stream(torch.cuda.current_stream(self._device), "a backward pass")
        return True


class Prefetch(RoundDevice):
    """A GPU whose rounds average the weights as they are, through the host.

    The copy to the host is queued behind the update. One wait then tells a round that the update is complete, that the
    weights are finite, and that their first slices can be sent.
    """

    waits_in_round = True

    def __init__(self, health: ReplicaHealth) -> None:
        self._health = health

    @override
    def prepare_request(self, *, first_come: bool) -> bool:
        return not first_come

    @override
    def prepare_round(self, run: Round, x: Tensor, context: CommContext) -> Callable[[], None]:
        measures = self._health.measure(x)
        download = None if measures is None else context.communicator.copier.download([measures.values])
        vector = context.sliced(x)
        vector.prefetch()

        def run_prefetched() -> None:
            with closing(vector):
                vector.wait_for_head()
                on_host = None
                if measures is not None and download is not None:
                    (values,) = download.wait()
                    on_host = measures._replace(values=values)
                run(replace(context, prefetched=vector), on_host)

        return run_prefetched


class SideStream(RoundDevice):
    """A GPU on which AD-PSGD's swaps have a stream of their own, where they do not wait for the queued passes.

        compute stream    U5 publish ── F6 B6 U6 ── add the correction, publish
        side stream            '── swap, correction ──^

    Each stream waits only for the tensor that it takes over from the other. torch's allocator keeps a pool for each
    stream, so activations cannot reuse the memory of a swap's temporaries.
    """

    keeps_copy = False  # swaps read only the published weights

    def __init__(self, device: torch.device, copier: HostCopier) -> None:
        self._copier = copier
        self._side = copier.stream(device, "swaps")
        self._corrected: Any = None  # the side stream's event after the pending correction

    @override
    def prepare_round(self, run: Round, x: Tensor, context: CommContext) -> Callable[[], None]:
        def run_on_side() -> None:
            with torch.cuda.stream(self._side):
                run(context, None)

        return run_on_side

    @override
    def serving(self, answer: Answer) -> Answer:
        def answer_on_side(peer: Peer, payload: Payload) -> Payload | None:
            with torch.cuda.stream(self._side):
                reply = answer(peer, payload)
                return None if reply is None else tuple(self._copier.to_host(reply))

        return answer_on_side

    @override
    def publish(self, x: Tensor) -> None:
        self._side.wait_stream(torch.cuda.current_stream(self._side.device))
        x.record_stream(self._side)

    @override
    def note_correction(self) -> None:
        self._corrected = self._side.record_event()

    @override
    def take_correction(self, correction: Tensor) -> None:
        compute = torch.cuda.current_stream(self._side.device)
        compute.wait_event(self._corrected)
        correction.record_stream(compute)


class OverNccl(RoundDevice):
    """A `device` whose rounds NCCL carries. Such a round would queue behind a transfer of its pipeline.

    Args:
        settle: waits until the pipeline's launched transfers are complete.
        in_turn: the worker's sections take turns (`sections.py`), so each asks for its group when its turn has come.
    """

    def __init__(self, device: RoundDevice, settle: Callable[[], object], *, in_turn: bool = False) -> None:
        self._device = device
        self._settle = settle
        self._in_turn = in_turn

    @override
    def prepare_request(self, *, first_come: bool) -> bool:
        self._settle()
        return not self._in_turn and self._device.prepare_request(first_come=first_come)
