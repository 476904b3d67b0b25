"""Warns of matrices whose small gradients int8 rounds to zero in update after update.

Such a weight never moves, although Adam would move it as fast as any other. One replica samples each matrix before
and after the exchange. Over a window of updates, a sampled weight is

    active     if its local gradient was not zero in at least a quarter of the updates
    frozen     if it is active, and the mean was zero in all of the updates

A bucket costs two kernels per update. On a GPU the counts are read once they have arrived, so the host never waits.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from pipeline.core.log import get_logger

logger = get_logger(__name__)

SAMPLES = 256  # weights sampled from each matrix
WINDOW = 16  # updates per window
MIN_FROZEN = 16  # fewer frozen samples say too little about a matrix
MAX_FROZEN_SHARE = 0.2  # warn above this share of frozen among active samples; healthy models: docs/benchmarks.md
MAX_NAMES = 3  # most matrices named in one warning


class Matrix(NamedTuple):
    """A parameter's name, and the position of its gradient in a bucket."""

    name: str
    offset: int
    numel: int


class RoundingWatch:
    """Watches the matrices of one bucket. Call `before` and `after` once per update, on one stream.

    Attributes:
        frozen_shares: matrix name -> frozen samples / active samples, in the last window that was read.
    """

    def __init__(self, matrices: Sequence[Matrix], dtype: torch.dtype, device: torch.device) -> None:
        generator = torch.Generator().manual_seed(0)
        positions = []
        for matrix in matrices:
            positions.append(matrix.offset + torch.randint(matrix.numel, (SAMPLES,), generator=generator, device="cpu"))
        on_gpu = device.type == "cuda"
        on_host = torch.cat(positions)
        if on_gpu:
            on_host = on_host.pin_memory()
        self._positions = on_host.to(device, non_blocking=on_gpu)
        self._names = [matrix.name for matrix in matrices]
        self._own, self._means = torch.empty(2, WINDOW, len(on_host), dtype=dtype, device=device)
        self._counts = torch.empty(2, len(matrices), dtype=torch.int64, device="cpu", pin_memory=on_gpu)
        self._copied: torch.cuda.Event | None = None
        self._update = 0  # index of the current update within the window
        self._reported: set[str] = set()
        self.frozen_shares: dict[str, float] = {}

    def before(self, bucket: Tensor) -> None:
        """Sample this replica's gradients."""
        torch.index_select(bucket, 0, self._positions, out=self._own[self._update])

    def after(self, bucket: Tensor) -> None:
        """Sample the averaged gradients, and warn if a finished window has too many frozen weights."""
        torch.index_select(bucket, 0, self._positions, out=self._means[self._update])
        self._update = (self._update + 1) % WINDOW
        if self._copied is not None:
            if self._copied.query():  # type: ignore[no-untyped-call]
                self._copied = None
                self._report()
        elif self._update == 0:
            self._counts.copy_(self._count(), non_blocking=bucket.is_cuda)
            if bucket.is_cuda:
                self._copied = torch.cuda.current_stream(bucket.device).record_event()
            else:
                self._report()

    def _count(self) -> Tensor:
        """Return the active and the frozen samples of each matrix."""
        is_active = self._own.ne(0).sum(dim=0) >= WINDOW // 4
        is_frozen = is_active & self._means.eq(0).all(dim=0)
        return torch.stack([is_active, is_frozen]).view(2, -1, SAMPLES).sum(dim=2)

    def _report(self) -> None:
        harmed = []
        for name, active, frozen in zip(self._names, *self._counts.tolist(), strict=True):
            self.frozen_shares[name] = frozen / max(active, 1)
            is_harmed = frozen >= MIN_FROZEN and self.frozen_shares[name] > MAX_FROZEN_SHARE
            if is_harmed and name not in self._reported:
                harmed.append(name)
        if not harmed:
            return
        self._reported.update(harmed)
        harmed.sort(key=self.frozen_shares.__getitem__, reverse=True)
        places = ", ".join(f"{self.frozen_shares[name]:.0%} of {name}" for name in harmed[:MAX_NAMES])
        if len(harmed) > MAX_NAMES:
            places += f", and parts of {len(harmed) - MAX_NAMES} more"
        logger.warning(
            f"warning: int8 has rounded the gradients of {places} to zero for {WINDOW} updates in a row, so these "
            "weights are not learning: they share a quantisation scale with far larger gradients; rescale the layer's "
            "inputs and the loss terms to similar magnitudes, or train without int8"
        )
