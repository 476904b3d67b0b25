"""--model-ema: an exponential moving average of a stage's weights and running statistics, as in torchvision's script.

    update        0 1 2 3 4 5 6 7 8 9      every 2 updates, after a warm-up of 3
    average       . . . . = . + . + .      =  a copy of the newest weights      +  lerp(average, newest, rate)

Updates are numbered as in the whole job. A replica that takes fewer batches than the others skips some numbers, and
then moves its average by as much as those updates together would have. So all averages span the same part of the run,
and their mean is the average of the mean weights.

So no round of the replicas has to carry the average; it is combined only at sync points.
"""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.stage.sections import StageSection
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import buffer_names, find_homes

AVERAGE = "ema."  # prefix of the average's tensors in a checkpoint, in place of "model."


def average_rate(decay: float, *, global_batch: int, every: int, epochs: int) -> float:
    """Return the weight of the newest values in an update, scaled so that the span is independent of the other options.

    >>> round(average_rate(0.99998, global_batch=1024, every=32, epochs=600), 6)
    0.001092
    """
    return min(1.0, (1 - decay) * global_batch * every / epochs)


class WeightAverage:
    """The average of a stage's trained parameters and running statistics, in float32 or wider; a `Stateful`.

    Until averaging begins, the weights stand in for the average. Other floating-point buffers are copied, since a mean
    of unit vectors, such as spectral norm's, is no unit vector. Non-finite buffers, such as masks, are left out.

    Args:
        rate: the weight of the newest values.
        every: the number of optimiser updates between two updates of the average.
        warmup: the number of optimiser updates before averaging may begin.
        guard: a lock that is held while the average or the weights change.
    """

    name = "weight average"
    shared = True
    kinds = frozenset({"ema"})

    def __init__(
        self, stage: Stage, *, rate: float, every: int, warmup: int, guard: AbstractContextManager[Any]
    ) -> None:
        self._stage = stage
        self._rate = rate
        self._every = every
        self._warmup = warmup
        self._guard = guard
        self._last_update: int | None = None  # last update that the average covers; None before averaging begins
        parameters = {f"model.{name}" for name in stage.weights.slot_of}
        buffers = buffer_names(stage.modules)
        statistics = {f"model.{name}" for name, home in find_homes(stage.modules).items() if home.is_statistic}
        self._averages: dict[str, Tensor] = {}
        self._buffer_names: set[str] = set()  # the buffers that are averaged
        self._copied_names: set[str] = set()
        for model_name, tensor in sorted(stage.state.model_state().items()):
            is_buffer = model_name in buffers and tensor.is_floating_point() and bool(tensor.isfinite().all())
            if is_buffer or model_name in parameters:
                name = AVERAGE + model_name.removeprefix("model.")
                dtype = torch.promote_types(tensor.dtype, torch.float32)
                self._averages[name] = tensor.to(dtype, copy=True, memory_format=torch.contiguous_format)
                if is_buffer and model_name in statistics:
                    self._buffer_names.add(name)
                elif is_buffer:
                    self._copied_names.add(name)

    @property
    def has_begun(self) -> bool:
        return self._last_update is not None

    def _live(self) -> dict[str, Tensor]:
        """Return the newest version of each tensor, whatever versions the micro-batches in flight hold."""
        state = self._stage.state.model_state()
        live = {}
        for name, average in self._averages.items():
            tensor = state.get("model." + name.removeprefix(AVERAGE))
            if tensor is None or tensor.shape != average.shape:
                raise UserError(
                    f"--model-ema cannot average {name.removeprefix(AVERAGE)}, which has changed shape; "
                    "remove --model-ema"
                )
            live[name] = tensor.data  # autograd has saved the running statistics, but never reads them
        return live

    def _may_begin(self, update: int) -> bool:
        return update - update % self._every >= self._warmup

    def _copy_weights(self) -> None:
        for name, tensor in self._live().items():
            self._averages[name].copy_(tensor)

    def after_update(self, update: int) -> None:
        """Update the average, if that is due, after the optimiser update with this number (counted from 0)."""
        if self._last_update is None:
            if self._may_begin(update):
                with self._guard:
                    self._copy_weights()
                    self._last_update = update
            return
        due = update // self._every - self._last_update // self._every
        if due > 0:
            rate = 1 - (1 - self._rate) ** due
            with self._guard:
                for name, tensor in self._live().items():
                    average = self._averages[name]
                    if name in self._copied_names:
                        average.copy_(tensor)
                    else:
                        average.lerp_(tensor.to(average.dtype), rate)
                self._last_update = update

    # --- at a sync point

    def before_mean(self) -> None:
        """Prepare for the mean over the replicas; other replicas may have begun averaging before this one."""
        if not self.has_begun:
            with self._guard:
                self._copy_weights()

    def after_mean(self, update: int) -> None:
        """Continue from the replicas' mean; all replicas then count from `update`, the job's last update."""
        if self.has_begun or self._may_begin(update):
            self._last_update = update
        if self._copied_names:  # the replicas have just agreed on these buffers
            with self._guard:
                live = self._live()
                for name in self._copied_names:
                    self._averages[name].copy_(live[name])

    def of_section(self, section: StageSection | None, *, only_buffers: bool = False) -> list[Tensor]:
        """Return the live averages of a section or the whole stage, in an order that all replicas share."""
        names = [name for name in self._averages if not only_buffers or name in self._buffer_names]
        names = [name for name in names if name not in self._copied_names]
        if section is not None:
            names = section.select(names)
        return [self._averages[name] for name in names]

    @contextmanager
    def swapped_in(self) -> Iterator[None]:
        """Give the stage the average in place of its weights. Copies of tied weights elsewhere stay as they are."""
        if not self.has_begun:
            yield
            return
        with self._guard:
            self._stage.updater.make_writable()
            live = self._live()
            weights = {name: tensor.clone() for name, tensor in live.items()}
            for name, tensor in live.items():
                tensor.copy_(self._averages[name])
        try:
            yield
        finally:
            with self._guard:
                for name, tensor in self._live().items():
                    tensor.copy_(weights[name])

    # --- as a part of the state

    def tensors(self) -> dict[str, Tensor]:
        return dict(self._averages) if self.has_begun else {}

    def values(self) -> dict[str, Any]:
        return {"update": self._last_update} if self.has_begun else {}

    def accepts(self, kind: str) -> bool:
        return kind in self.kinds

    def load_targets(self, shapes: Mapping[str, torch.Size]) -> dict[str, Tensor]:
        return {name: average for name, average in self._averages.items() if name in shapes}

    def load(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any]) -> None:
        """Continue from the filled `load_targets`; a missing average starts from the weights, loaded before."""
        for name, tensor in self._live().items():
            if name not in tensors:
                self._averages[name].copy_(tensor)
        self._last_update = values.get("update")
