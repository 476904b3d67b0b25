"""What a Trainer's collator has shown of itself, in the training process or in any loader process."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from pipeline.core.log import get_logger
from pipeline.hf_trainer.kept_samples import copies_of, sealed
from pipeline.loading.collator_traits import CollatorTraits, lacks_one_row
from pipeline.models.global_rng import seeded
from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.replay.rows import Rows
from pipeline.stage.rng import host_generator_states

logger = get_logger(__name__)

_PROBED, _NEEDS_BATCH, _LACKS_ROWS = range(3)


class CollatorFindings:
    """Flags that are set once, and then hold for the rest of the run.

    Args:
        is_shared: whether loader processes see each other's flags.
    """

    def __init__(self, *, is_shared: bool) -> None:
        self._flags = torch.zeros(3, dtype=torch.bool, device="cpu")
        if is_shared:
            self._flags.share_memory_()  # type: ignore[no-untyped-call]

    @property
    def traits(self) -> CollatorTraits:
        flags = self._flags.tolist()
        return CollatorTraits(needs_batch=flags[_NEEDS_BATCH], has_rows=not flags[_LACKS_ROWS])

    def note_batch_without_rows(self) -> None:
        self._flags[_LACKS_ROWS] = True

    def samples_to_probe(self, collator: Any, samples: Sequence[Any]) -> list[Any] | None:
        """Return deep copies of the first batch's samples, unless transformers' collators treat each by itself."""
        is_known = str(getattr(collator, "__module__", None)).startswith("transformers.")
        if is_known or len(samples) < 2 or self._flags[_PROBED]:
            return None
        kept = sealed(samples)
        self._flags[_PROBED] = kept is None
        return kept

    def probe(self, collator: Any, samples: Sequence[Any], batch: Mapping[str, Any]) -> None:
        """Collate each sample of a batch alone, without a trace in the collator or in the global generators."""
        has_rows = Rows(dict(batch)).samples(len(samples)) is not None
        state = PythonState(Reachable(None, {"collator": collator}).holders)
        try:
            with seeded(0):
                before = host_generator_states()
                for sample in samples if has_rows else samples[:1]:
                    if lacks_one_row(dict(collator(copies_of([sample]))), dict(batch)):
                        self.note_batch_without_rows()
                collator(copies_of(samples[:2]))  # it may mix only if there is a pair
                needs_batch = host_generator_states() != before
        except Exception as error:
            logger.debug("the collator rejects a single sample: %r", error)
            needs_batch = True
        finally:
            state.restore()
        self._flags[_NEEDS_BATCH] |= needs_batch
        self._flags[_PROBED] = True
