"""Runs AD-PSGD's swaps on a side stream of the GPU, where they do not wait for the passes that training has queued.

compute stream    U5 publish ── F6 B6 U6 ── add the correction, publish
side stream            '── swap, correction ──^

Each stream waits only for the tensor that it takes over from the other. A plug-in's own state may be shared between
its rounds and the training thread, so plug-ins keep the compute stream.

torch's allocator keeps a pool for each stream, so activations cannot reuse the memory of a swap's temporaries.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from pipeline.core.peers import Peer
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.mixers import Mixer
from pipeline.replicas.sync_driver import CommContext
from pipeline.sync.comm_ops import Payload
from pipeline.sync.protocol import BaseSynchroniser


class SideStreamMixer(Mixer):
    """Mixer for a stateless synchroniser whose background rounds read only the published weights."""

    def __init__(self, weights: StageVector, sync: BaseSynchroniser, comm_context: CommContext, **options: Any) -> None:
        self._copier = comm_context.communicator.copier
        self._side = self._copier.stream(weights.device, "swaps")
        self._corrected: Any = None  # the side stream's event after the pending correction
        super().__init__(weights, sync, comm_context, **options)  # peers are served from here on
        self._x = self._x.new_empty(0)

    # --- on the threads of the swaps

    @override
    def _run_round(self, *arguments: Any) -> None:
        with torch.cuda.stream(self._side):
            super()._run_round(*arguments)

    @override
    def _answer(self, peer: Peer, payload: Payload, stream: str) -> Payload | None:
        with torch.cuda.stream(self._side):
            reply = super()._answer(peer, payload, stream)
            return None if reply is None else tuple(self._copier.to_host(reply))

    @override
    def _add_locked(self, delta: Tensor, step: int) -> None:
        super()._add_locked(delta, step)
        self._corrected = self._side.record_event()

    # --- on the training thread

    @override
    def _read_weights(self) -> Tensor:
        """Keep no buffer between sync points, since rounds never use it."""
        return self._weights.read() if self._published is None else self._published

    @override
    def _pending_correction(self) -> Tensor | None:
        if self._correction is not None:
            compute = torch.cuda.current_stream(self._side.device)
            compute.wait_event(self._corrected)
            self._correction.record_stream(compute)
        return self._correction

    @override
    def _publish(self, x: Tensor) -> None:
        self._side.wait_stream(torch.cuda.current_stream(self._side.device))
        x.record_stream(self._side)
        super()._publish(x)
