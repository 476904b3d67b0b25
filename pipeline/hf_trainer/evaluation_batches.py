"""The loader of an evaluation, which gives several ranks the same batches even if their own data differ."""

import zlib
from collections import deque
from collections.abc import Iterator
from typing import Any

from accelerate.data_loader import DataLoaderStateMixin
from accelerate.state import GradientState
from transformers.trainer_pt_utils import find_batch_size

from pipeline.hf_trainer.exchange import digest
from pipeline.hf_trainer.loader_processes import until_the_vote
from pipeline.hf_trainer.row_reading import has_stream
from pipeline.stepped.batch_group import BatchGroup


def remainder_of_stream(remainder: int, size: int | None, args: Any) -> int:
    """Return the rows to which Accelerate is to trim the results of a stream's last batch; -1 or 0 keeps them all.

    That number is also the weight of the batch's loss. The stock class dispatches a stream's batches by default, and
    then uses the real `size`. Without dispatching it uses the `remainder` of the stream's length. This function does
    the same, unless the remainder would cut off samples.
    """
    is_dispatched = args.accelerator_config.dispatch_batches is not False  # TRL turns it off
    if is_dispatched or not size or 0 < remainder < size:
        return size or -1
    return remainder


class EvaluationBatches(DataLoaderStateMixin):  # type: ignore[misc]
    """A proxy for a loader that yields the batches of the group's source rank. Only batches that differ are sent.

    Args:
        args: the trainer's `TrainingArguments`.

    Attributes:
        checksum: a checksum of all batches that this rank has loaded itself.
    """

    def __init__(self, loader: Any, group: BatchGroup, args: Any) -> None:
        self.checksum = 0
        self.gradient_state = GradientState()
        self._loader = loader
        self._group = group
        self._args = args

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        own_batches = until_the_vote(self._loader)
        batch = None
        while True:
            own_batch = next(own_batches, None)
            reports = self._group.gather(self._report_on(own_batch))
            report = reports[self._group.source]
            if report is None:
                break
            if own_batch is not None:  # else `share` looks up the objects' classes in the previous batch
                batch = own_batch
            if any(other != report for other in reports.values()):
                batch = self._group.share(batch)

            # Accelerate trims the last batch's results by the innermost loader's `remainder`.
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
        if has_stream(self._loader):
            size = find_batch_size(batch)  # type: ignore[no-untyped-call]
            remainder = remainder_of_stream(remainder, size, self._args)
        return {"digest": batch_digest, "is_last": self.gradient_state.end_of_dataloader, "remainder": remainder}
