"""The loader of an evaluation, which gives several ranks the same batches even if their own data differ."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator
from typing import Any

from accelerate.data_loader import DataLoaderStateMixin
from accelerate.state import GradientState
from transformers.trainer_pt_utils import find_batch_size
from transformers.trainer_utils import has_length

from pipeline.hf_trainer.exchange import digest
from pipeline.stepped.batch_group import BatchGroup


class EvaluationBatches(DataLoaderStateMixin):  # type: ignore[misc]
    """Stands for a loader, and yields the batches of the group's source. Only batches that differ are sent.

    Attributes:
        checksum: of all batches that this rank has loaded itself.
    """

    def __init__(self, loader: Any, group: BatchGroup) -> None:
        self.checksum = 0
        self.gradient_state = GradientState()
        self._loader = loader
        self._group = group

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        own_batches = iter(self._loader)
        batch = None
        while True:
            own_batch = next(own_batches, None)
            reports = self._group.gather(self._report_on(own_batch))
            report = reports[self._group.source]
            if report is None:
                break
            if own_batch is not None:  # else the previous batch has the classes for `share`
                batch = own_batch
            if any(other != report for other in reports.values()):
                batch = self._group.share(batch)

            # Accelerate trims the results of the last batch by what the innermost loader says of it.
            self.begin()
            self.end_of_dataloader = report["is_last"]
            self.remainder = report["remainder"]
            try:
                yield batch
            finally:
                self.end()
        deque(own_batches, maxlen=0)  # a longer loader must end too

    def _report_on(self, batch: Any) -> dict[str, Any] | None:
        if batch is None:
            return None
        batch_digest = digest(batch) if self._group.world.size > 1 else 0
        self.checksum = zlib.crc32(str(batch_digest).encode(), self.checksum)
        remainder = self.gradient_state.remainder
        if hasattr(self._loader, "remainder") and not has_length(self._loader):
            # The loss of a stream's last batch counts by its samples, as with the loader that dispatches batches.
            remainder = find_batch_size(batch) or -1  # type: ignore[no-untyped-call]
        return {"digest": batch_digest, "is_last": self.gradient_state.end_of_dataloader, "remainder": remainder}
